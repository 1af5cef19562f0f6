"""A miner's files, folders and records appear on its own screen, and in nothing that a validator receives."""

import asyncio
import os
from contextlib import suppress
from functools import partial

import pytest

import fedgpt2
from fedgpt2.config import DataSource
from fedgpt2.data.sources import corpus_for
from fedgpt2.errors import (
    CorpusError,
    FedGPT2Error,
    PeerError,
    ProtocolError,
    Reason,
    Refused,
)
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.network.link import axon_client
from fedgpt2.protocol.messages import RefusalBody, decode, encode
from fedgpt2.protocol.public_detail import PublicDetail, public_detail
from fedgpt2.training.gradient.plugin import Plugin
from tests.api.test_join import Seen

MARKER = "marker-5e1f"
PLUGIN = f"""
from pathlib import Path

def gradient(weights, tokens, shape):
    called = Path(__file__).with_name("called")
    if not called.exists():
        called.touch()
        open("/home/{MARKER}/notes.txt")
    return weights, 1.0
"""
ERRORS = {
    "refusal": lambda: Refused(Reason.DATA_UNAVAILABLE, MARKER),
    "a sentence of its own": lambda: Refused(Reason.COMPUTE_FAILED, MARKER, public=MARKER),
    "protocol": lambda: ProtocolError(MARKER),
}


@pytest.fixture
def received(monkeypatch):
    """The bodies of all responses that validators read."""
    bodies = []
    read = axon_client._read

    async def noting(response, limit):
        bodies.append(await read(response, limit))
        return bodies[-1]

    monkeypatch.setattr(axon_client, "_read", noting)
    return bodies


async def failure_of(miner):
    """Send an order with all that it lacks, whatever is refused of that, and return the signed failure."""
    validator = miner.validator()
    work, accepted = await validator.post(validator.order())
    with suppress(PeerError):
        await validator.send(accepted)
    return await validator.answer(work)


def assert_stays_here(miner, received):
    assert any(MARKER in line for line in miner.said)
    assert received
    assert not any(MARKER.encode() in body for body in received)


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_has_a_fixed_sentence_that_fits_a_message(reason):
    detail = public_detail(PeerError(reason, MARKER))
    assert decode(encode(RefusalBody(reason=reason, detail=detail)), RefusalBody).detail in set(PublicDetail)


@pytest.mark.parametrize("error", [*ERRORS.values(), lambda: RuntimeError(MARKER), lambda: MemoryError(MARKER)])
async def test_a_failed_computation(rig, received, error):
    def strategy(model, windows, *, out, stop):
        raise error()

    async with rig(strategy) as miner:
        assert (await failure_of(miner)).detail in set(PublicDetail)
    assert_stays_here(miner, received)


@pytest.mark.parametrize("error", ERRORS.values(), ids=ERRORS)
async def test_a_refused_request(rig, received, monkeypatch, error):
    def check_age(*_arguments):
        raise error()

    monkeypatch.setattr(OrderJournal, "check_age", check_age)
    async with rig() as miner:
        validator = miner.validator()
        with pytest.raises(PeerError):
            await validator.post(validator.order())
    assert_stays_here(miner, received)


@pytest.mark.parametrize("error", [OSError, KeyError, FedGPT2Error])
async def test_an_unexpected_exception_even_in_asyncios_debug_mode(rig, received, monkeypatch, caplog, error):
    def check_age(*_arguments):
        raise error(MARKER)

    monkeypatch.setattr(OrderJournal, "check_age", check_age)
    asyncio.get_running_loop().set_debug(True)
    async with rig() as miner:
        validator = miner.validator()
        with pytest.raises(PeerError):
            await validator.post(validator.order())
    assert MARKER in caplog.text
    assert received
    assert not any(MARKER.encode() in body for body in received)


async def test_data_that_cannot_be_opened_also_when_the_weights_are_refused_for_it(rig, received):
    def unreadable(_manifest, _tokenizer):
        raise CorpusError(f"{MARKER}.jsonl, line 7: unknown role")

    async with rig(text=unreadable) as miner:
        failure = await failure_of(miner)
    assert failure.reason == Reason.DATA_UNAVAILABLE
    assert "--data.share" in failure.detail
    assert encode(RefusalBody(reason=failure.reason, detail=failure.detail)) in received
    assert_stays_here(miner, received)


@pytest.fixture
def own_text(tmp_path):
    path = tmp_path / f"{MARKER}.txt"
    path.write_text("".join(f"Private line {number}.\n\n" for number in range(2000)))
    return path


async def test_another_data_set_is_not_described(rig, own_text, tmp_path):
    source = DataSource(source=str(own_text), cache=str(tmp_path / "cache"))
    async with rig(text=partial(corpus_for, source)) as miner:
        failure = await failure_of(miner)
    assert (failure.reason, failure.detail) == (Reason.WRONG_MANIFEST, PublicDetail.OTHER_DATA)
    assert any("in the manifest" in line for line in miner.said)


@pytest.fixture
def plugin(tmp_path, monkeypatch):
    """The name of a gradient plugin that fails with a path, the first time that it is called."""
    (tmp_path / "failing.py").write_text(PLUGIN)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    return "failing:gradient"


@pytest.mark.slow
async def test_a_plugins_process(rig, received, plugin):
    async with rig(await asyncio.to_thread(Plugin, plugin)) as miner:
        assert "--gradient.plugin" in (await failure_of(miner)).detail
    assert_stays_here(miner, received)


@pytest.mark.slow
def test_the_operator_of_train_sees_why_its_own_miner_fails(tmp_path, own_text, plugin):
    seen = Seen()
    fedgpt2.train(
        data={"source": own_text},
        model={"preset": "1x1x4x16"},
        gradient={"strategy": "plugin", "plugin": plugin},
        run={"dir": tmp_path / "run", "threads": 1},
        validator={"invite": False},
        direct="off",
        rounds=1,
        observer=seen,
    )
    assert seen.said(MARKER)
