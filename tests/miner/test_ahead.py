"""A miner computes the first windows of its next order while it waits for that."""

import asyncio
import threading

import msgspec
import pytest
import torch

from fedgpt2.errors import PeerError, Reason
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.protocol.work_log import read_log
from fedgpt2.training import codec
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import check_stop
from fedgpt2.training.state.versions import WeightVersions
from fedgpt2.validator.audit.logs.compare import cosine
from tests.support.waiting import TIMEOUT

from .conftest import EXACT, SHAPE

WINDOWS, AHEAD = 6, 4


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
    """Orders with updates of the weights, which name the first windows of the next round."""

    def __init__(self, validator):
        self.validator, self.weights = validator, initialise(SHAPE, 1)
        self.versions = WeightVersions(self.weights, codec.get("fp32", "state"), codec.get("int8", "update"))

    def step(self):
        self.weights.flat.add_(torch.randn(self.weights.flat.shape, generator=torch.Generator().manual_seed(0)) / 10)
        self.versions.advance()

    def order(self, number, windows=WINDOWS, **changes):
        blobs, first = self.versions.blobs(), self.validator.corpus.assign(number + 1, 0, AHEAD)
        self.validator.blobs |= {each.ref.digest: Blob(each.ref, *each.parts) for each in blobs}
        own = {"parent": self.versions.digest(), "state": tuple(each.ref for each in blobs), "answer_codecs": ("bf16",)}
        ext = {"ahead": {"pages": first.pages, "windows": first.windows}}
        return self.validator.order(number, n=windows, **{**own, "ext": ext, **changes})

    async def answer(self, order):
        contribution = await self.validator.answer(await self.validator.ask(order))
        return contribution, await self.validator.fetch(contribution)

    def gradient(self, number, part):
        corpus, out = self.validator.corpus, FlatState(SHAPE.schema())
        windows = corpus.windows(corpus.assign(number, 0, WINDOWS))[part]
        EXACT(GPT2(SHAPE, self.versions.broadcast()), windows, out=out, stop=threading.Event())
        return out.flat * len(windows) / WINDOWS


@pytest.mark.slow
@pytest.mark.parametrize("done", [AHEAD, 2])
async def test_the_answer_is_the_mean_over_what_was_computed_before_and_after_the_update(rig, done, monkeypatch):
    strategy, finishing = Watched(held=1 + done), asyncio.Event()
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
        early = run.gradient(2, slice(done))
        run.step()
        await strategy.called(1 + done)
        answering = asyncio.create_task(run.answer(run.order(2, ext=msgspec.UNSET)))
        await asyncio.wait_for(finishing.wait(), TIMEOUT)
        strategy.go.set()
        contribution, values = await answering
    assert strategy.calls == [WINDOWS, *[1] * done, WINDOWS - done]
    assert contribution.tokens == WINDOWS * SHAPE.block_size
    torch.testing.assert_close(values, early + run.gradient(2, slice(done, None)), rtol=2**-7, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("number", "steps", "changes"),
    [(3, 1, {}), (2, 2, {}), (1, 0, {"attempt": 1}), (2, 1, {"slot": 1}), (2, 1, {"windows": 2})],
    ids=["later round", "two updates", "repeated round", "other slot", "fewer windows"],
)
async def test_any_other_order_is_computed_in_full(rig, number, steps, changes):
    strategy = Watched()
    async with rig(strategy) as running:
        run = Run(running.validator())
        await run.answer(run.order(1))
        await strategy.called(1 + AHEAD)
        for _ in range(steps):
            run.step()
        order = run.order(number, ext=msgspec.UNSET, **changes)
        await run.answer(order)
    assert strategy.calls[1 + AHEAD :] == [order.n_windows]


async def test_the_order_of_another_validator_does_not_wait(rig):
    strategy = Watched(held=2)  # it would never end by itself
    async with rig(strategy) as running:
        running_for, other = Run(running.validator()), running.validator(2)
        await running_for.answer(running_for.order(1))
        await strategy.called(2)
        assert (await other.answer(await other.ask(other.order(n=3)))).tokens == 3 * SHAPE.block_size
    assert strategy.calls == [WINDOWS, 1, 3]


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes", [{"answer_codecs": ("fp32",)}, {"ext": {"ahead": {"pages": [10**6], "windows": [[0]]}}}]
)
async def test_nothing_is_computed_over_a_lossless_answer_or_on_text_of_another_slot(rig, changes):
    strategy = Watched()
    async with rig(strategy) as running:
        run = Run(running.validator())
        await run.answer(run.order(1, **changes))
        await run.answer(run.order(2, ext=msgspec.UNSET))
    assert strategy.calls == [WINDOWS, WINDOWS]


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


@pytest.mark.slow
@pytest.mark.parametrize("early", [AHEAD, 0])
async def test_the_log_has_each_part_at_the_weights_that_the_order_allows(rig, early):
    strategy, seed = Watched(), "ab" * 32
    async with rig(strategy) as running:
        run = Run(running.validator())
        first = run.order(1)
        first.ext["ahead"]["log"] = {"seed": seed, "windows": 1}
        await run.answer(first)
        before = run.gradient(2, slice(4))
        await strategy.called(1 + AHEAD)
        run.step()
        order = run.order(2, ext={"log": {"seed": seed, "windows": 4, "early": early}})
        contribution, _ = await run.answer(order)
        room = memoryview(bytearray(2 * len(before)))
        incoming = Incoming(contribution.blob, header_limit=1 << 20, open_data=lambda _header: room)
        log = read_log(order, (await run.validator.client.get_blob(incoming)).header)
    parts = [before if early else run.gradient(2, slice(4)), run.gradient(2, slice(4, None))]
    for sent, gradient in zip(log, parts, strict=True):
        assert cosine(sent, Sketcher(seed, 2)(gradient).double().numpy()) > 0.999
