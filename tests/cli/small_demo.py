"""`fedgpt2 demo` with a smaller model and seeded keys. The clock neither sizes its orders nor ends its rounds."""

from dataclasses import replace
from unittest import mock

from fedgpt2.cli import demo
from fedgpt2.cli.main import main as run_command
from fedgpt2.config import Model
from tests.released.archives import write_hotkey
from tests.support.waiting import TIMEOUT


def main(argv):
    shipped = demo._validator
    start_miner = demo.start_miner

    def smaller(*arguments):
        config = shipped(*arguments)
        data = replace(config.data, windows=4)
        patient = replace(config.round, deadline=TIMEOUT)
        return replace(config, model=Model("1x2x16x32"), data=data, round=patient)

    def start_with_key(processes, folder, number, *flags, **how):
        write_hotkey(folder / "wallets", "miners", f"M{number}")
        start_miner(processes, folder, number, *flags, **how)

    with mock.patch.multiple(demo, _validator=smaller, start_miner=start_with_key):
        return run_command(argv)
