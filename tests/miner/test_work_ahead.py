"""A streaming miner takes the steps of its next order while it waits for that."""

import asyncio
import threading

import msgspec
import pytest
import torch

from fedgpt2.errors import PeerError, Reason
from fedgpt2.model.gpt2 import initialise
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import STRATEGY
from fedgpt2.protocol.streaming import STREAMING, StreamRequest
from fedgpt2.training import codec
from fedgpt2.training.gradient.strategy import check_stop
from fedgpt2.training.weights.versions import WeightVersions
from tests.support.waiting import TIMEOUT

from .conftest import EXACT, SHAPE

WINDOWS, AHEAD = 6, 4
# a step for each sequence
STREAM = StreamRequest(
    steps=WINDOWS, next_steps=AHEAD, lr=0.01, optimizer="adamw", momentum=0.9, beta2=0.9, weight_decay=0.0
)
GRADIENT = {"strategy": STRATEGY, "answer_codecs": ("fp32",), "ext": msgspec.UNSET}


class Watched:
    """The exact gradient; notes the windows of each call, and holds call number `held` until `go` is set."""

    def __init__(self, held=0):
        self.calls, self.go, self.held = [], threading.Event(), held

    def __call__(self, model, windows, *, out, stop):
        self.calls.append(len(windows))
        while len(self.calls) == self.held and not self.go.wait(0.005):
            check_stop(stop)
        return EXACT(model, windows, out=out, stop=stop)

    async def called(self, times):
        async with asyncio.timeout(TIMEOUT):
            while len(self.calls) < times:  # noqa: ASYNC110
                await asyncio.sleep(0.005)


class Run:
    """Streaming orders with updates of the weights, which name the first windows of the next round."""

    def __init__(self, validator):
        self.validator, self.weights = validator, initialise(SHAPE, 1)
        self.versions = WeightVersions(self.weights, codec.get("fp32", "state"), codec.get("int8", "update"))

    def step(self):
        self.weights.flat.add_(torch.randn(self.weights.flat.shape, generator=torch.Generator().manual_seed(0)) / 10)
        self.versions.advance()

    def order(self, number, windows=WINDOWS, *, ahead=None, **changes):
        """`ahead`: in place of the first windows of the next round."""
        blobs, first = self.versions.blobs(), self.validator.corpus.assign(number + 1, 0, AHEAD)
        self.validator.blobs |= {each.ref.digest: Blob(each.ref, *each.parts) for each in blobs}
        ahead = ahead or {"pages": first.pages, "windows": first.windows}
        usual = {
            "parent": self.versions.digest(),
            "state": tuple(each.ref for each in blobs),
            "strategy": STREAMING,
            "answer_codecs": ("fragment0of6x1",),
            "ext": {"ahead": ahead, "stream": msgspec.to_builtins(STREAM)},
        }
        return self.validator.order(number, n=windows, **usual | changes)

    def last_order(self, number, **changes):
        """An order that names nothing of the next round."""
        return self.order(number, **{"ext": {"stream": msgspec.to_builtins(STREAM)}} | changes)

    async def answer(self, order):
        contribution = await self.validator.answer(await self.validator.ask(order))
        return contribution, await self.validator.fetch(contribution)


@pytest.mark.slow
@pytest.mark.parametrize("done", [AHEAD, 2])
async def test_the_answer_has_the_steps_before_and_after_the_update_once_each(rig, done, monkeypatch):
    strategy, finishing = Watched(held=WINDOWS + done), asyncio.Event()
    wait = asyncio.wait

    async def waiting(tasks, **options):
        if any(getattr(task, "get_name", str)() == "ahead" for task in tasks):
            finishing.set()
        return await wait(tasks, **options)

    monkeypatch.setattr(asyncio, "wait", waiting)
    async with rig(strategy) as running:
        run = Run(running.validator())
        assert (await running.validator().client.introduce()).computes_ahead
        await run.answer(run.order(1))
        run.step()
        await strategy.called(WINDOWS + done)
        answering = asyncio.create_task(run.answer(run.last_order(2)))
        await asyncio.wait_for(finishing.wait(), TIMEOUT)
        strategy.go.set()
        contribution, _ = await answering
    assert strategy.calls == [1] * 2 * WINDOWS
    assert contribution.tokens == WINDOWS * SHAPE.block_size


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "steps", "changes"),
    [(3, 1, {}), (2, 2, {}), (1, 0, {"attempt": 1}), (2, 1, {"slot": 1}), (2, 1, GRADIENT)],
    ids=["later round", "two updates", "repeated round", "other slot", "a gradient"],
)
async def test_any_other_order_is_computed_in_full(rig, number, steps, changes):
    strategy = Watched()
    async with rig(strategy) as running:
        run = Run(running.validator())
        await run.answer(run.order(1))
        await strategy.called(WINDOWS + AHEAD)
        for _ in range(steps):
            run.step()
        order = run.last_order(number, **changes)
        await run.answer(order)
    assert sum(strategy.calls[WINDOWS + AHEAD :]) == order.n_windows


async def test_the_order_of_another_validator_does_not_wait(rig):
    strategy = Watched(held=WINDOWS + 1)  # it would never end by itself
    async with rig(strategy) as running:
        running_for, other = Run(running.validator()), running.validator(2)
        await running_for.answer(running_for.order(1))
        await strategy.called(WINDOWS + 1)
        assert (await other.answer(await other.ask(other.order(n=3)))).tokens == 3 * SHAPE.block_size
    assert strategy.calls == [1] * (WINDOWS + 1) + [3]


@pytest.mark.slow
async def test_nothing_is_computed_ahead_on_text_of_another_slot(rig):
    strategy = Watched()
    async with rig(strategy) as running:
        run = Run(running.validator())
        await run.answer(run.order(1, ahead={"pages": [10**6], "windows": [[0]]}))
        await run.answer(run.last_order(2))
    assert strategy.calls == [1] * 2 * WINDOWS


@pytest.mark.parametrize(
    ("ahead", "reason"),
    [
        (3, Reason.BAD_MESSAGE),
        ({"pages": [-1], "windows": [[0]]}, Reason.BAD_MESSAGE),
        ({"pages": [1], "windows": []}, Reason.WRONG_ASSIGNMENT),
        ({"pages": [1], "windows": [[0]], "blobs": [["a" * 64, 3]]}, Reason.WRONG_ASSIGNMENT),
    ],
)
async def test_a_malformed_entry_is_refused(rig, ahead, reason):
    async with rig() as running:
        validator = running.validator()
        with pytest.raises(PeerError) as refusal:
            await validator.post(validator.order(ext={"ahead": ahead}))
    assert refusal.value.reason is reason
