"""Run the validator without speculation. `--round.overlap false` would also make the miners wait for its audits."""

import sys
from unittest import mock

from fedgpt2.cli.main import main

if __name__ == "__main__":
    with mock.patch("fedgpt2.validator.leader_role.is_predictable", return_value=False):
        sys.exit(main(["validator", *sys.argv[1:]]))
