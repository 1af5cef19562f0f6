"""Settings that take several values."""

from fedgpt2.cli.parsing import parse
from fedgpt2.config import BaseConsent, MinerConfig, ValidatorConfig
from fedgpt2.config.flags import changed_flags


def test_folders_reach_a_child_process_whole():
    config = MinerConfig(base=BaseConsent(allow=("My runs/first, second", "owner/name")))
    assert parse(MinerConfig(), changed_flags(config), prog="").base == config.base


def test_one_word_may_list_several_ports():
    config = parse(ValidatorConfig(), ["--axons", "8091,8092", "8093 8094"], prog="")
    assert config.axons.addresses == ("8091", "8092", "8093", "8094")
