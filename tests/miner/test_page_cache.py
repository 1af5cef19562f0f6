"""A miner gets its text from the validator: the real order book and links against a miner behind a socket."""

import asyncio
import json
import struct
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import msgspec
import numpy as np
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Axons, Data, DataSource, Limits, MinerLimits, Model, ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import PeerError, ProtocolError, Reason
from fedgpt2.miner.corpus import RecentData, default_source
from fedgpt2.miner.page_cache import PageCache
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_link import DialLink
from fedgpt2.network.link.interface import Traffic
from fedgpt2.protocol.deal import Deal, Deck, Range
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import NO_RUN, Accepted, BlobRef, Contribution, Envelope, Lack, Order, decode, encode
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.tools.simulate.memory_link import Answer, MemoryLink
from fedgpt2.validator.miners.orders import OrderBook
from tests.data.writers import config_of, lines, save

from .conftest import SHAPE, Validator

NO_TEXT = default_source(DataSource(), pytest.fail)
SIZE = f"{SHAPE.n_layer}x{SHAPE.n_head}x{SHAPE.n_embd}x{SHAPE.block_size}"


def page(tokens):
    return Blob.of("u16", b"", memoryview(np.array(tokens, dtype="<u2").tobytes()))


def issue(validator, round=0, *, slot=0, share=True, takes_pages=True, own=()):
    """The order that a validator with these settings writes."""
    plain = validator.order(round)
    config = ValidatorConfig(model=Model(preset=SIZE), data=Data(windows=4, share=share), axons=Axons(own=own))
    book = OrderBook(config, validator.corpus, validator.signer, validator.run_id)
    miner = ConnectedMiner(validator.miner.hotkey, "127.0.0.1:1", takes_pages=takes_pages)
    deal = validator.corpus.deal(Deck(round), {slot: 4}) if validator.corpus.manifest.shuffled else None
    return book.write(round, 0, plain.parent, plain.state, [(miner, slot)], deal=deal)[0]


def lease(size):
    return memoryview(bytearray(size))


async def offer(validator, round=0, **settings):
    """Send an order over a link; returns the digest of the gradient, and those of the pages that were sent."""
    issued, sent = issue(validator, round, **settings), []

    def watched(digest, read):
        return lambda: (sent.append(digest), read())[1]

    issued = replace(issued, pages={digest: watched(digest, read) for digest, read in issued.pages.items()})
    received = await DialLink(validator.client, issued.miner, Limits()).offer(issued, validator.blobs, Traffic(), lease)
    return received.contribution.blob.digest, sent


def offering(validator, *pages, round=0, **changes):
    """An order that offers any blobs as its pages."""
    validator.blobs |= {blob.ref.digest: blob for blob in pages}
    return validator.order(round, ext={"pages": [[blob.ref.digest, blob.ref.length] for blob in pages]}, **changes)


@pytest.mark.slow
async def test_the_gradient_is_that_of_a_miner_with_the_text_which_is_sent_nothing(rig):
    async with rig() as miner:
        own, sent = await offer(miner.validator())
        assert sent == []
    async with rig(text=NO_TEXT) as miner:
        gradient, sent = await offer(miner.validator())
    assert gradient == own
    assert len(sent) == 1


@pytest.fixture(scope="module")
def shuffled(corpus):
    return Corpus(corpus.source, replace(corpus.manifest, scheme=4, version=2, suits_slots=True, buffers=40))


def leading(miner, corpus):
    usual = miner.validator()
    return Validator(usual.signer, usual.miner, corpus, usual.client)


@pytest.mark.slow
async def test_in_shuffled_epochs_a_friend_is_sent_only_the_tokens_on_which_it_trains(rig, shuffled):
    async with rig() as miner:
        own, _ = await offer(leading(miner, shuffled))
    async with rig(text=NO_TEXT) as miner:
        validator = leading(miner, shuffled)
        gradient, sent = await offer(validator)
    (ref,) = issue(validator).order.pages
    assert (gradient, sent) == (own, [ref.digest])
    assert ref.length == 2 * 4 * (shuffled.manifest.seq_len + 1)


@pytest.mark.parametrize("wrong", [Range(0, 3, 3), Range(0, 0, 1 << 40), Range(0, 1 << 40, 1 + (1 << 40))])
async def test_sequences_that_do_not_exist_are_refused(rig, shuffled, monkeypatch, wrong):
    monkeypatch.setattr(shuffled, "deal", lambda deck, wanted: Deal({0: (Range(0, 0, 1), wrong)}, deck))
    async with rig() as miner:
        with pytest.raises(PeerError) as refusal:
            await offer(leading(miner, shuffled), share=False)
    assert refusal.value.reason in (Reason.WRONG_ASSIGNMENT, Reason.TOO_LARGE)


@pytest.mark.slow
async def test_a_page_is_sent_once_also_across_a_restart_unless_its_copy_is_damaged(rig, tmp_path, corpus):
    async with rig(text=NO_TEXT) as miner:
        gradient, sent = await offer(miner.validator())
        assert (await offer(miner.validator(), corpus.manifest.span))[1] not in ([], sent)
    async with rig(text=NO_TEXT) as miner:
        assert await offer(miner.validator(run_id="1" * 64)) == (gradient, [])
    (file,) = (tmp_path / "cache").rglob(f"*{sent[0]}")
    file.write_bytes(file.read_bytes()[::-1])
    async with rig(text=NO_TEXT) as miner:
        assert await offer(miner.validator(run_id="2" * 64)) == (gradient, sent)


async def test_another_validator_cannot_use_a_page_by_naming_its_digest(rig):
    async with rig(text=NO_TEXT) as miner:
        first = miner.validator()
        _, sent = await offer(first)
        await first.client.cancel(issue(first).work_id)
        assert (await offer(miner.validator(2)))[1] == sent


async def test_without_the_operators_leave_the_miner_gets_one_line_with_both_ways_out(rig):
    async with rig(text=NO_TEXT) as miner:
        assert issue(miner.validator(), share=False).order.ext is msgspec.UNSET
        with pytest.raises(PeerError) as failure:
            await offer(miner.validator(), share=False)
    (line,) = [line for line in miner.said if "wrong_manifest" in line]
    assert all("--data.source" in text and "--data.share" in text for text in (line, str(failure.value)))


@pytest.mark.slow
async def test_no_miner_runs_a_chat_template_so_the_operators_own_get_its_pages(rig, tmp_path):
    path = save(tmp_path / "a.jsonl", lines({"question": f"Who is {i}?", "answer": "A goat."} for i in range(300)))
    template = ChatTemplate("{% for message in messages %}{{ message.content }}<|endoftext|>{% endfor %}")
    corpus = open_corpus(config_of(path, tmp_path), SHAPE.block_size, seed=1, template=template)
    async with rig(text=partial(pytest.fail, "the miner reads the files")) as miner:
        validator = miner.validator()
        validator = Validator(validator.signer, validator.miner, corpus, validator.client)
        with pytest.raises(PeerError, match=r"--data\.share"):
            await offer(validator, share=False)
        assert (await offer(validator, 1, share=False, own=("127.0.0.1:1",)))[1]


def test_a_miner_that_does_not_announce_pages_gets_the_order_of_a_run_that_shares_nothing(signers, corpus):
    validator = Validator(signers[1], signers[0], corpus, client=None)
    issued = issue(validator, takes_pages=False)
    assert (issued.work_id, issued.pages) == (issue(validator, share=False).work_id, {})


async def test_a_miner_prints_why_it_gets_no_orders_and_keeps_no_receipt(rig, tmp_path):
    async with rig() as miner:
        validator = miner.validator()
        notice = validator.receipt("1" * 64, validator.order(), run_id=NO_RUN, detail="update that miner")
        await validator.client.deliver_receipt(notice)
    assert sum("no orders for this miner: update that miner" in line for line in miner.said) == 1
    assert not list(tmp_path.rglob("receipts.jsonl"))


def test_a_miner_without_a_named_text_opens_the_default_one_for_a_run_on_it(signers, corpus):
    said, order = [], Validator(signers[1], signers[0], corpus, client=None).order()
    text = RecentData(default_source(DataSource(source="sample"), said.append))
    assert text.check(order, corpus.manifest.to_bytes(), offered=True)
    assert said == [corpus.source.attribution]


class Greedy:
    """The client of a miner that asks for a blob of its choice."""

    bytes_sent = bytes_received = 0

    def __init__(self, digest):
        self.digest = digest

    async def post_order(self, _order):
        return Accepted(work_id="0" * 64, lacks=(Lack(digest=self.digest, have=0),))


@pytest.mark.parametrize("pool", Pool)
async def test_a_miner_gets_neither_held_out_text_nor_the_pages_of_others(signers, corpus, pool, monkeypatch):
    monkeypatch.setattr("fedgpt2.network.link.http_link._BACK_OFF", ())
    validator = Validator(signers[1], signers[0], corpus, client=None)
    issued, other = issue(validator), issue(validator, slot=1)
    wanted = page(corpus.tokens(pool, other.order.assignment.pages[0] if pool is Pool.ASSIGN else 0))
    with pytest.raises(ProtocolError, match="does not name"):
        await DialLink(Greedy(wanted.ref.digest), issued.miner, Limits()).offer(
            issued, validator.blobs, Traffic(), lease
        )


async def test_a_changed_page_is_refused_and_a_broken_transfer_goes_on(rig, corpus):
    async with rig(text=NO_TEXT) as miner:
        validator = miner.validator()
        true = page(corpus.tokens(Pool.ASSIGN, validator.order().assignment.pages[0]))
        order = offering(validator, true)
        await validator.post(order)
        with pytest.raises(PeerError) as refusal:
            await validator.client.put_blob(replace(true, data=memoryview(bytes(true.ref.length))), 0)
        assert refusal.value.reason is Reason.DIGEST_MISMATCH
        target = f"/v1/blobs/{true.ref.digest}"
        headers = validator.signer.headers("PUT", target, receiver=validator.miner.hotkey)
        head = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
        reader, writer = await asyncio.open_connection(miner.address.host, miner.address.port)
        writer.write(f"PUT {target} HTTP/1.1\r\nHost: a\r\nContent-Length: {true.ref.length}\r\n{head}".encode())
        writer.write(b"Expect: 100-continue\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        writer.write(true.data[:100])
        await validator.client.introduce()  # by now, the miner has read the bytes
        writer.close()
        work, accepted = await validator.post(order)
        assert Lack(digest=true.ref.digest, have=100) in accepted.lacks
        await validator.send(accepted)
        assert (await validator.answer(work)).tokens == 4 * SHAPE.block_size


async def test_tokens_beyond_the_vocabulary_fail_the_order(rig, corpus):
    async with rig(text=NO_TEXT) as miner:
        validator = miner.validator()
        length = len(corpus.tokens(Pool.ASSIGN, validator.order().assignment.pages[0]))
        work, accepted = await validator.post(offering(validator, page([SHAPE.vocab_size] * length)))
        await validator.send(msgspec.structs.replace(accepted, lacks=accepted.lacks[:2]))
        failure = await validator.answer(work)
    assert failure.reason == "wrong_assignment"
    assert "vocabulary" in failure.detail


async def test_pages_that_do_not_fit_the_assignment_are_refused(rig):
    async with rig(text=NO_TEXT) as miner:
        validator = miner.validator()
        for listed, reason in (
            ([["a" * 64, 3]], Reason.WRONG_ASSIGNMENT),
            ([["a" * 64, 2]] * 2, Reason.WRONG_ASSIGNMENT),
            ([["../a", 2]], Reason.BAD_MESSAGE),
        ):
            with pytest.raises(PeerError) as refusal:
                await validator.post(validator.order(ext={"pages": listed}))
            assert refusal.value.reason is reason


@pytest.mark.parametrize("limit", [0, 100])
async def test_a_miner_takes_no_pages_beyond_its_limit(rig, limit):
    async with rig(text=NO_TEXT, limits=MinerLimits(page_bytes=limit)) as miner:
        assert (await miner.validator().client.introduce()).takes_pages == bool(limit)
        with pytest.raises(PeerError, match="wrong_manifest"):
            await offer(miner.validator())
    assert any("--limits.page_bytes" in line for line in miner.said) == bool(limit)


async def receive(cache, validator, *pages):
    """Give the cache an order with these pages; returns how many it lacked."""
    order = offering(validator, *pages)
    assignment = msgspec.structs.replace(order.assignment, pages=tuple(range(len(pages))))
    expected = await cache.expect(msgspec.structs.replace(order, assignment=assignment))
    lacked = len(expected.incoming)
    for ref, incoming in expected.incoming.items():
        incoming.feed(validator.blobs[ref.digest].data)
        await incoming.finish()
    assert [tokens.tobytes() for tokens in (await cache.receive(expected)).values()] == [each.data for each in pages]
    return lacked


async def test_the_disk_holds_no_more_than_its_limit_however_small_the_pages(tmp_path, signers, corpus):
    cache = PageCache(DataSource(cache=str(tmp_path), cache_gb=40e-6), 1 << 20, lambda _line: None)
    validator = Validator(signers[1], signers[0], corpus, client=None)
    assert await receive(cache, validator, page([]), page([0]), *(page([token]) for token in range(30))) == 30
    assert 0 < len(list(tmp_path.glob("text/received/*"))) <= 10


async def test_without_a_usable_cache_the_pages_of_the_last_order_stay(tmp_path, signers, corpus):
    (tmp_path / "file").touch()
    said, validator = [], Validator(signers[1], signers[0], corpus, client=None)
    cache = PageCache(DataSource(cache=str(tmp_path / "file")), 1 << 20, said.append)
    assert [await receive(cache, validator, page([1]), page([token])) for token in (2, 3, 2)] == [2, 1, 1]
    assert sum("--data.cache" in line for line in said) == 1


def test_a_miner_may_lack_every_page_of_the_largest_order():
    accepted = Accepted(work_id="0" * 64, lacks=(Lack(digest="1" * 64, have=0),) * (4096 + 65))
    assert decode(encode(accepted), Accepted) == accepted


JSON = st.recursive(st.none() | st.integers() | st.text(max_size=3) | st.just("a" * 64), st.lists, max_leaves=6)
GOLDEN = Path(__file__).parents[1] / "golden" / "pages.json"


@pytest.mark.slow
@given(JSON)
def test_any_entry_for_pages_is_read_exactly_or_refused(listed):
    order = msgspec.structs.replace(decode(json.loads(GOLDEN.read_text())["order"], Order), ext={"pages": listed})
    try:
        assert [[ref.digest, ref.length] for ref in order.pages] == listed
    except ProtocolError:
        assert listed != []


class Relay:
    """A miner in memory that passes each order on to a real one, with the blobs that it was given."""

    def __init__(self, validator):
        self.validator = validator

    @asynccontextmanager
    async def work(self, order, blobs):
        client = self.validator.client
        accepted = await client.post_order(decode(order, Envelope))
        for lack in accepted.lacks:
            await client.put_blob(blobs[lack.digest], lack.have)
        answer = (await client.wait(accepted.work_id, 20)).answer
        ref = open_envelope(answer, "contribution", Contribution, signer=None).blob
        body = Incoming(ref, header_limit=1 << 20, open_data=lambda header: lease(ref.length - PREFIX - len(header)))
        yield Answer(encode(answer), lambda: client.get_blob(body))


async def test_a_link_in_memory_carries_the_pages_and_counts_each_once(rig):
    async with rig(text=NO_TEXT) as miner:
        validator = miner.validator()
        issued, traffic = issue(validator), [Traffic(), Traffic()]
        link = MemoryLink(Relay(validator), issued.miner, 1 << 20)
        answers = [await link.offer(issued, validator.blobs, each, lease) for each in traffic]
    assert answers[0].contribution.tokens == issued.tokens
    assert [each.bytes_down for each in traffic] == [issued.order.state[0].length + issued.order.pages[0].length, 0]


async def test_golden_pages(rig, corpus, golden):
    blobs = []
    for tokens in ([], [50256, 15496, 995, 0]):
        raw = struct.pack(f"<{len(tokens)}H", *tokens)
        blobs.append({"tokens": tokens, "bytes": raw.hex(), "digest": blake3(raw).hexdigest()})
        assert page(tokens).ref.digest == blobs[-1]["digest"]
    async with rig(text=NO_TEXT) as miner:
        validator = miner.validator()
        state = BlobRef(digest="5" * 64, length=validator.order().state[0].length, codec="fp32")
        order = msgspec.structs.replace(issue(validator).order, parent="6" * 64, state=(state,))
        _, accepted = await validator.post(order)
        await validator.client.put_blob(validator.blobs[order.assignment.manifest], 0)
        _, again = await validator.post(order)
    assert order.pages == tuple(page(corpus.tokens(Pool.ASSIGN, number)).ref for number in order.assignment.pages)
    messages = {"order": order, "accepted": accepted, "accepted_again": again}
    vectors = {"blobs": blobs, "manifest": corpus.manifest.to_bytes().decode()}
    vectors |= {name: encode(message).decode() for name, message in messages.items()}
    golden("pages.json", vectors | {"windows": corpus.batch(corpus.assign(0, 0, 4)).tokens.tolist()})
