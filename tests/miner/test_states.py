"""A real miner serves the states of its steps: before and after the receipt, in pieces, and after a restart."""

import pytest
from blake3 import blake3

from fedgpt2.config import Limits
from fedgpt2.errors import Reason
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.trainer import Trainer
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.protocol.messages import Failure
from fedgpt2.protocol.step_log import STATE_PIECE_BYTES, read_steps
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import read_log
from fedgpt2.training.codec.distance import state_bytes
from tests.network.link.orders import issue

from .conftest import CPU, EXACT, SHAPE
from .test_axon import refused

pytestmark = pytest.mark.usefixtures("virtual_clock")

LOG = {"seed": "0" * 64, "windows": 2, "states": True}
STREAM = {"steps": 2, "next_steps": 2, "lr": 0.01, "optimizer": "adamw", "momentum": 0.9, "beta2": 0.9}
LENGTH = state_bytes(SHAPE.schema())


@pytest.fixture
def trainer(tmp_path):
    return lambda: Trainer(CPU, EXACT, writes_log=True, states=KeptStates(tmp_path / "states"))


async def answered(validator):
    """Order two local steps; return the order, its id, and the digests of the states that the answer names."""
    ext = {"stream": STREAM | {"weight_decay": 0.0}, "log": LOG}
    order = validator.order(1, strategy=STREAMING, answer_codecs=("fragment0of6x2",), ext=ext)
    work = await validator.ask(order)
    ref = (await validator.answer(work)).blob
    incoming = Incoming(
        ref, header_limit=1 << 20, open_data=lambda header: memoryview(bytearray(ref.length - PREFIX - len(header)))
    )
    header = (await validator.client.get_blob(incoming)).header
    return order, work, [step.state for step in read_steps(order, header, read_log(order, header)).steps]


async def is_served(validator, digest):
    link = DialLink(validator.client, ConnectedMiner(validator.miner.hotkey, "here"), Limits())
    pieces = [await link.read_state(digest, start, 100_000) for start in range(0, LENGTH, 100_000)]
    return blake3(b"".join(pieces)).hexdigest() == digest


async def test_after_the_receipt_only_the_opened_state_is_served(rig, trainer):
    async with rig(trainer=trainer()) as running:
        validator = running.validator()
        assert (await validator.client.introduce()).logs_states
        order, work, (first, second) = await answered(validator)
        assert await is_served(validator, first)
        await validator.client.deliver_receipt(validator.receipt(work, order, opens=second))
        assert await is_served(validator, second)
        await refused(validator.client.read_state(first, 0, 1), Reason.UNKNOWN_BLOB)
        assert sum("drawn for an exact check" in line for line in running.said) == 1


async def test_a_miner_that_stops_before_the_receipt_serves_the_state_after_its_restart(rig, trainer):
    async with rig(trainer=trainer()) as running:
        order, work, (_, second) = await answered(running.validator())
    async with rig(trainer=trainer()) as running:
        validator = running.validator()
        await validator.client.deliver_receipt(validator.receipt(work, order, opens=second))
        assert await is_served(validator, second)


async def test_a_response_has_a_limit_and_only_the_miners_validators_get_one(rig, trainer, signers):
    own = trainer()
    own.states.keep(issue().order, {"ab" * 32: bytes(STATE_PIECE_BYTES + 1)})
    async with rig(trainer=own, validators=(signers[1].hotkey,)) as running:
        assert len(await running.validator().client.read_state("ab" * 32, 0, 10**14)) == STATE_PIECE_BYTES
        await refused(running.validator(2).client.read_state("ab" * 32, 0, 1), Reason.UNKNOWN_CALLER)


async def test_an_order_for_a_gradient_that_asks_for_states_fails(rig):
    async with rig() as running:
        validator = running.validator()
        failure = await validator.answer(await validator.ask(validator.order(1, ext={"log": LOG})))
    assert isinstance(failure, Failure)
    assert failure.reason == Reason.UNSUPPORTED_STRATEGY


async def test_a_miner_without_a_log_announces_no_states(rig):
    async with rig(trainer=Trainer(CPU, EXACT)) as running:
        assert not (await running.validator().client.introduce()).logs_states
