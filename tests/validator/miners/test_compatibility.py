"""Who is given no work although it answers: by what it says of itself, or because every slot is taken."""

from dataclasses import replace

import msgspec
import pytest

from fedgpt2.config import Codec, Data
from fedgpt2.protocol.messages import Info
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.miners.discovery import check_miner
from tests.validator.conftest import MINERS

INFO = Info(
    hotkey=MINERS[0],
    versions=(1, 2),
    package="x",
    state_codecs=("fp32", "bf16"),
    gradient_codecs=("fp32",),
    strategies=("mean_gradient",),
    message_bytes=1 << 20,
    challenge="0" * 64,
)

pytestmark = pytest.mark.gpt2_vocabulary


@pytest.fixture
def ledger(tmp_path):
    ledger = Ledger(tmp_path / "ledger.sqlite")
    yield ledger
    ledger.close()


@pytest.mark.parametrize(
    ("says", "why"),
    [
        ({"versions": (2,)}, "runs x, which does not support protocol version 1 (it offers 2): update that miner"),
        ({"strategies": ()}, "strategy mean_gradient (it offers none)"),
        ({"state_codecs": ("int8",)}, "weights in bf16 or fp32 (it offers int8)"),
        ({"strategies": ("\x1b[2Jx",)}, "(it offers \ufffd[2Jx)"),
        ({"gradient_codecs": ("bf16", "int8")}, "gradients in fp32 (it offers bf16, int8)"),
        ({"ext": {"parameters": 9999}}, "models of up to 9,999 parameters; this one has 811,728"),
    ],
)
def test_a_miner_is_not_asked_for_what_it_does_not_offer(config, ledger, says, why):
    config = replace(config, codec=Codec(state="bf16"))
    assert why in check_miner(config, ledger, msgspec.structs.replace(INFO, **says), [])


@pytest.mark.parametrize("says", [{}, {"state_codecs": ("fp32",)}, {"ext": {"parameters": 811_728}}, {"package": "0"}])
def test_a_miner_that_can_do_the_work_takes_part(config, ledger, says):
    config = replace(config, codec=Codec(state="bf16"))
    assert check_miner(config, ledger, msgspec.structs.replace(INFO, **says), []) is None


def test_a_miner_without_a_slot_is_told_apart_from_one_that_has_one(config, ledger):
    config = replace(config, data=Data(max_slots=2))
    ledger.lease_slots(MINERS[:2], 1, 2, 100)
    assert check_miner(config, ledger, INFO, []) is None
    why = check_miner(config, ledger, msgspec.structs.replace(INFO, hotkey=MINERS[2]), [])
    assert why.startswith("all 2 slots are leased to other miners; one is free again after 100 rounds without use")
    assert "--data.trial_share" in why
    config = replace(config, data=Data(max_slots=2, trial_share=0.25))
    assert check_miner(config, ledger, msgspec.structs.replace(INFO, hotkey=MINERS[2]), []) is None


def test_of_two_newcomers_to_the_last_slot_one_is_told(config, ledger):
    config = replace(config, data=Data(max_slots=2))
    ledger.lease_slots(MINERS[:1], 1, 2, 100)
    assert check_miner(config, ledger, msgspec.structs.replace(INFO, hotkey=MINERS[1]), [MINERS[0]]) is None
    second = msgspec.structs.replace(INFO, hotkey=MINERS[2])
    assert check_miner(config, ledger, second, [MINERS[0], MINERS[1]]) is not None
    assert check_miner(config, ledger, second, [MINERS[0]]) is None  # the other one has left
