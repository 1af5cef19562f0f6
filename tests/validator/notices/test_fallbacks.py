"""A setting that turns off a feature is named once, and only where the feature would help."""

import pytest

from fedgpt2.cli.parsing import parse
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.notices.rounds import Watch
from tests.support.records import miner_record, round_record
from tests.validator.notices.test_rounds import Listener

LORA = '--model.preset nano+lora{"rank":4}'


def notices(flags, **record):
    config = resolve(parse(ValidatorConfig(), flags.split(), prog="test"))
    listener = Listener()
    watch = Watch(config, listener)
    for number in (1, 2):
        watch.round_done(round_record(number, [miner_record()], rule=config.aggregation.rule, **record))
    return listener.lines


@pytest.mark.parametrize("typed", ["--rounds 5", "--data.windows 4", "--optimizer.name sgd"])
def test_what_rules_out_streaming_is_named_if_other_machines_may_take_part(typed):
    (line,) = notices(f"--validator.port 8089 {typed}")
    assert line.startswith(f"{typed.split()[0]} rules out Streaming DiLoCo")
    assert typed.split()[0] in line.partition("to allow it, ")[2]
    assert not notices(f"--axons 8091 {typed}")
    assert not notices(f"--validator.port 8089 --round.streaming off {typed}")


def test_what_adapters_turn_off_is_named():
    screen, memory = notices(f"--axons 8091 --device cuda {LORA}")
    assert "backdoors" in screen
    assert "shared memory" in memory


def test_defaults_and_direct_rounds_get_no_notice():
    assert not notices("--axons 8091 --device cuda --validator.port 8089")
    assert not notices(f"--validator.port 8089 --rounds 5 {LORA}", kind="direct")
