"""A site answers one run of one validator, and only with gradients, counts and losses."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from fedgpt2.api.settings import from_python
from fedgpt2.config import Limits, MinerConfig, ValidatorConfig
from fedgpt2.data.dataset import RemoteData
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import PeerError, Reason
from fedgpt2.event_loop import Stop
from fedgpt2.miner.program import run_miner
from fedgpt2.miner.site.consent import Consent
from fedgpt2.model.chat.template import plain_template
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.messages import MANIFEST_CODEC, STRATEGY, Contribution, Failure, decode
from fedgpt2.protocol.sites import Size, Terms
from fedgpt2.validator.sites.manifest import manifest_for
from tests.support.waiting import TIMEOUT

from .conftest import SHAPE, Validator

HEX = "cd" * 32


class Host(Validator):
    """Writes the orders of a run with sites."""

    def request(self, ask, round=1, ext=None, sequences=(), **entry):
        order = self.order(round, ext={"site": {"ask": ask, "terms": {}, **entry}} | (ext or {}))
        assignment = replace(order.assignment, sequences=sequences)
        return replace(order, assignment=assignment, answer_codecs=("fp32" if sequences else MANIFEST_CODEC,))

    def gradient(self, size, ext=None):
        return self.request("gradient", 2, ext, (Range(0, 0, 2),), fingerprint=size.fingerprint)

    async def outcome(self, order):
        return await self.answer(await self.ask(order))

    async def size(self, round=1):
        answer = await self.outcome(self.request("size", round))
        incoming = Incoming(answer.blob, header_limit=0, open_data=lambda _header: _buffer(answer.blob.length))
        return decode(bytes((await self.client.get_blob(incoming)).data), Size)


def _buffer(length):
    return memoryview(bytearray(length))


@pytest.fixture
def site(tmp_path, signers):
    """`async with site() as host`: starts a site, again in the same folder; `await host()` connects a validator."""
    rows = [{"prompt": f"Is {number} odd?", "completion": str(number % 2 == 1)} for number in range(30)]
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
    settings = {
        "wallet": {"path": str(tmp_path / "keys")},
        "axon": {"port": 0, "validators": [signers[1].hotkey, signers[2].hotkey]},
        "data": {"own": str(file), "cache": str(tmp_path / "cache")},
        "run": {"dir": str(tmp_path / "miner"), "threads": 1},
        "device": "cpu",
        "privacy": {"epsilon": "off"},
    }
    tokenizer = GPT2Tokenizer()
    corpus = RemoteData(manifest_for(ValidatorConfig(), tokenizer, plain_template(), SHAPE.block_size), tokenizer)
    code = RunTerms(SHAPE, corpus.manifest, Terms(), tokenizer).code
    config = from_python(MinerConfig(), None, settings | {"terms": {"code": code}})

    @asynccontextmanager
    async def start():
        stop = Stop()
        ready = asyncio.get_running_loop().create_future()
        serving = asyncio.create_task(run_miner(config, stop, print, ready=ready.set_result))
        await asyncio.wait([serving, ready], return_when=asyncio.FIRST_COMPLETED)
        address = parse(ready.result() if ready.done() else await serving)

        async def host(number=1, encrypt="remote", **settings):
            client = AxonClient(session, signers[number], address, Limits(encrypt=encrypt))
            info = await client.introduce()
            return Host(signers[number], info, corpus, client, **settings)

        try:
            async with open_session(config.limits) as session:
                yield host
        finally:
            stop.set()
            assert await asyncio.wait_for(serving, TIMEOUT) == 0

    return start


def sent(folder):
    return [line for log in folder.glob("miner/*/sent.log") for line in log.read_text().splitlines()]


async def is_refused(host, order):
    """Return whether the site declines an order, at once or in place of its answer."""
    try:
        return isinstance(await host.outcome(order), Failure)
    except PeerError:
        return True


async def test_its_consent_is_for_the_first_key_and_run_also_after_a_restart(site, tmp_path):
    sizes = []
    for start in (1, 2):
        async with site() as host:
            first = await host()
            sizes.append(await first.size(start))
            for other in (await host(2), await host(run_id=HEX)):
                assert await is_refused(other, other.request("size", 5))
    assert sizes[0] == sizes[1]
    assert len(sent(tmp_path)) == 2


@pytest.mark.slow
async def test_a_new_consent_gives_the_same_file_another_fingerprint(site, tmp_path):
    async with site() as host:
        first = await (await host()).size()
    (consent,) = tmp_path.glob("miner/*/consent.json")
    consent.unlink()
    async with site() as host:
        second = await (await host(2, run_id=HEX)).size()
    assert first.fingerprint != second.fingerprint
    assert first == replace(second, fingerprint=first.fingerprint)


async def test_each_link_is_a_consent_of_its_own(site, tmp_path):
    async with site() as host:
        order = (await host()).request("size")
    other_run = replace(order, run_id=HEX)
    Consent(tmp_path, "first link").bind(order)
    Consent(tmp_path, "second link").bind(other_run)
    with pytest.raises(PeerError):
        Consent(tmp_path, "first link").bind(other_run)


async def test_only_a_site_that_has_turned_protection_off_takes_an_order_without_it(site, tmp_path):
    async with site() as host:
        order = (await host()).request("size")
    Consent(tmp_path, needs_protection=False).check_order(order)
    with pytest.raises(PeerError, match=r"--privacy\.epsilon off"):
        Consent(tmp_path).check_order(order)


async def test_it_sends_a_gradient_but_no_work_log_no_states_and_no_local_steps(site, tmp_path):
    log = {"seed": HEX, "windows": 1}
    further = [
        {"log": log},
        {"log": log | {"states": True}},
        {"ahead": {"pages": [], "windows": [], "sequences": [[0, 2, 3]]}},
        {"pages": [[HEX, 100]]},
    ]
    async with site() as connect:
        host = await connect()
        assert host.miner.is_site
        assert not host.miner.writes_log
        assert host.miner.strategies == (STRATEGY,)
        size = await host.size()
        orders = [host.gradient(size, ext) for ext in further] + [replace(host.gradient(size), strategy="streaming")]
        for order in orders:
            with pytest.raises(PeerError) as refusal:
                await host.post(order)
            assert refusal.value.reason is Reason.UNSUPPORTED_STRATEGY
        assert len(sent(tmp_path)) == 1

        answer = await host.outcome(host.gradient(size))
        assert isinstance(answer, Contribution)
        assert len(sent(tmp_path)) == 2
        with pytest.raises(PeerError):
            await host.client.read_state(host.gradient(size).parent, 0, 100)


@pytest.mark.slow
async def test_it_refuses_orders_that_do_not_fit_its_data_and_those_of_a_run_without_sites(site, tmp_path):
    async with site() as connect:
        host = await connect()
        size = await host.size()
        known = {"fingerprint": size.fingerprint}
        too_many = {"ask": "losses", "terms": {}, "sequences": size.held_out + 1, **known}
        for order in (
            host.request("gradient", 2, sequences=(Range(0, 0, 1),), fingerprint=HEX),
            host.request("gradient", 3, sequences=(Range(0, 0, size.sequences + 1),), **known),
            replace(host.request("size", 4), ext={"site": too_many}),
            replace(host.gradient(size), round=5, ext={}),
            replace(host.request("size", 6), ext={"site": {"ask": "size"}}),
            host.request("size", 7, terms={"epsilon": 8}),
        ):
            assert await is_refused(host, order)
    assert len(sent(tmp_path)) == 1


async def test_it_answers_another_machine_only_over_tls(site, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgpt2.network.link.http_server.is_loopback", lambda _host: False)
    async with site() as host:
        plain = await host(encrypt="never")
        with pytest.raises(PeerError, match="unencrypted"):
            await plain.size()
        assert not sent(tmp_path)
        assert (await (await host(encrypt="always")).size()).sequences > 0


async def test_a_new_link_to_the_same_run_keeps_the_fingerprint(site, tmp_path):
    async with site() as host:
        order = (await host()).request("size")
    first = Consent(tmp_path, "first link").bind(order)
    assert Consent(tmp_path, "second link").bind(order) == first
    assert Consent(tmp_path, "third link").bind(replace(order, run_id=HEX)) != first
