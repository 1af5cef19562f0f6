"""Which miners are found at the axons, by which key, and what is said of the others; with scripted axons."""

import asyncio
import threading

import pytest

from fedgpt2.config import Axons, Codec, Limits
from fedgpt2.errors import Culprit, DiskFullError, NetworkError, NoMinersError, Reason, Refused
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.interface import SOFTWARE
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.messages import NO_RUN, Info, Receipt, decode
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.miners import discovery
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.time_limit import WaitLimit
from tests.support.waiting import TIMEOUT
from tests.validator.conftest import MINERS, SIGNER, order_book, receipt_for

pytestmark = pytest.mark.usefixtures("virtual_clock")

REFUSED = NetworkError(Reason.UNREACHABLE, "connection refused")


class ScriptedClient:
    """An axon's client: the hotkey it shows (or an error to raise, or None for no answer), and how it was called."""

    def __init__(self, shows):
        self.shows = shows
        self.receiver = None
        self.introductions, self.receipts = 0, []
        self.bytes_sent = self.bytes_received = 0
        self.package = SOFTWARE
        self.failure = None  # raised for an order
        self.is_readable = False

    def __copy__(self):
        return self  # so that a test can change it later

    async def introduce(self):
        self.introductions += 1
        if isinstance(self.shows, Exception):
            raise self.shows
        if self.shows is None:
            await asyncio.sleep(60)
        self.receiver = self.shows
        words = ("fp32",)
        return Info(
            hotkey=self.shows,
            versions=(1,),
            package=self.package,
            state_codecs=words,
            gradient_codecs=words,
            strategies=("mean_gradient",),
            message_bytes=1 << 20,
            challenge="0" * 64,
            ext={"log": True},
        )

    async def post_order(self, envelope):
        raise self.failure

    async def deliver_receipt(self, receipt):
        self.receipts.append(receipt)


class Found:
    """A discovery over scripted axons, and what it noticed and recorded."""

    def __init__(
        self, shown, monkeypatch, *, recorded=(), record=None, check_miner=lambda *_: None, outbox=None, **axons
    ):
        self.clients = [ScriptedClient(shows) for shows in shown]
        self.made = iter(self.clients)
        monkeypatch.setattr(discovery, "AxonClient", lambda *_: next(self.made))
        monkeypatch.setattr(discovery, "_PROBE_SECONDS", 0.01)
        monkeypatch.setattr("fedgpt2.network.link.http_link._BACK_OFF", ())
        self.notices, self.records = [], {}
        settings = Axons(**{"wait_seconds": 0.3, **axons})
        self.collector = Collector(
            SIGNER, outbox or Outbox(), MemoryPool().lease, self.notices.append, wait_seconds=settings.wait_seconds
        )
        self.discovery = Discovery(
            None,
            SIGNER,
            settings,
            Limits(),
            KeyBook(dict(recorded)),
            self.collector,
            codecs=Codec(),
            notice=self.notices.append,
            record=record or self.records.__setitem__,
            check_miner=check_miner,
        )

    async def __aenter__(self):
        self.follow(*(str(9000 + number) for number in range(len(self.clients))))
        return self

    async def __aexit__(self, *_):
        await self.collector.close()
        assert [t for t in asyncio.all_tasks() if t is not asyncio.current_task()] == []

    def follow(self, *addresses):
        """Each new address gets the next client."""
        self.discovery.follow(map(parse, addresses))

    async def hotkeys(self, at_least=1):
        return [miner.hotkey for miner in await self.collector.present(at_least)]


async def test_an_unusable_miner_is_noticed_once_and_does_not_reserve_its_key(monkeypatch):
    unfit = [MINERS[1]]

    def check_miner(info, connected):
        return "it knows no fp32" if info.hotkey in unfit else None

    async with Found([MINERS[0], MINERS[1], MINERS[1]], monkeypatch, check_miner=check_miner) as found:
        assert await found.hotkeys() == [MINERS[0]]
        await asyncio.sleep(0.05)
        lines = [f"127.0.0.1:900{place}: it knows no fp32; going on without it" for place in (1, 2)]
        assert sorted(found.notices) == lines
        (told,) = (decode(each.payload, Receipt) for each in found.clients[1].receipts)
        assert (told.run_id, told.receiver, told.detail) == (NO_RUN, MINERS[1], "it knows no fp32")
        unfit.clear()
        assert sorted(await found.hotkeys(2)) == sorted([MINERS[0], MINERS[1]])


async def test_miners_connected_count_when_the_last_slot_is_asked_for(monkeypatch, orders):
    def check_miner(info, connected):
        return "no slot is left" if connected else None

    async with Found(MINERS[:2], monkeypatch, check_miner=check_miner) as found:
        assert await found.hotkeys() == [MINERS[0]]
        assert found.notices == ["127.0.0.1:9001: no slot is left; going on without it"]
        found.clients[0].shows = found.clients[0].failure = REFUSED
        written = orders(await found.collector.present(1))
        await found.collector.collect(written, {}, WaitLimit(1.0, 1))
        await asyncio.sleep(0.05)
        assert await found.hotkeys() == [MINERS[1]]


async def test_miners_that_answer_are_present_and_the_others_noticed_once(monkeypatch):
    async with Found([MINERS[0], REFUSED, MINERS[1]], monkeypatch) as found:
        assert await found.hotkeys() == [MINERS[0], MINERS[1]]
        await asyncio.sleep(0.1)
        assert await found.hotkeys() == [MINERS[0], MINERS[1]]
        assert found.clients[1].introductions > 3
        assert found.notices == ["127.0.0.1:9001: unreachable: connection refused; going on without it"]
        assert found.records == {"127.0.0.1:9000": MINERS[0], "127.0.0.1:9002": MINERS[1]}


async def test_a_miner_that_starts_later_is_present_from_then_on(monkeypatch):
    async with Found([REFUSED, MINERS[0]], monkeypatch) as found:
        assert await found.hotkeys() == [MINERS[0]]
        found.clients[0].shows = MINERS[1]
        assert await found.hotkeys(at_least=2) == [MINERS[1], MINERS[0]]  # in the order of --axons


async def test_no_miner_in_time_is_one_line_that_says_why(monkeypatch):
    async with Found([REFUSED, Refused(Reason.FORWARDED, "a proxy")], monkeypatch) as found:
        with pytest.raises(NoMinersError) as caught:
            await found.hotkeys()
    assert str(caught.value) == (
        "no miner answered within 0.3 s (127.0.0.1:9000: unreachable: connection refused; "
        "127.0.0.1:9001: forwarded: a proxy); start miners first"
    )


async def test_too_few_in_time(monkeypatch):
    async with Found([MINERS[0], None], monkeypatch) as found:
        with pytest.raises(NoMinersError, match=r"1 of 2 miners answered within 0\.3 s"):
            await found.hotkeys(at_least=2)
        assert await found.hotkeys() == [MINERS[0]]  # an axon that never answers delays no longer than that


async def test_one_hotkey_at_two_axons_is_one_miner(monkeypatch):
    async with Found([MINERS[0], MINERS[0]], monkeypatch) as found:
        assert await found.hotkeys() == [MINERS[0]]
        assert found.notices == [
            f"127.0.0.1:9001: duplicate_hotkey: {MINERS[0]} is already at 127.0.0.1:9000; going on without it"
        ]


@pytest.mark.parametrize("accept_new", [False, True])
async def test_another_key_than_the_recorded_one(monkeypatch, accept_new):
    recorded = {"127.0.0.1:9000": MINERS[0]}
    async with Found([MINERS[1], MINERS[2]], monkeypatch, recorded=recorded, accept_new=accept_new) as found:
        assert await found.hotkeys() == [MINERS[1]] * accept_new + [MINERS[2]]
        assert [("key_changed" in notice) for notice in found.notices] == [True] * (not accept_new)
        assert found.records.get("127.0.0.1:9000") == (MINERS[1] if accept_new else None)


async def test_an_error_in_the_background_ends_the_run(monkeypatch):
    def full(*_):
        raise DiskFullError("no space left")

    async with Found([MINERS[0]], monkeypatch, record=full) as found:
        with pytest.raises(DiskFullError):
            await found.hotkeys()


async def test_the_event_loop_does_not_wait_for_the_record_or_the_check(monkeypatch):
    go, threads = threading.Event(), []

    def slow(*_):
        threads.append(threading.current_thread())
        go.wait(TIMEOUT)

    async with Found(MINERS[:1], monkeypatch, record=slow, check_miner=slow) as found:
        with pytest.raises(NoMinersError):
            await found.hotkeys()
        go.set()
        assert await found.hotkeys() == MINERS[:1]
    assert threading.main_thread() not in threads
    assert len(threads) == 2


@pytest.fixture
def orders(corpus, config):
    """Orders to the miners, issued."""
    book = order_book(corpus, config)

    def issue(miners):
        return book.write(1, 0, "2" * 64, (book.manifest.ref,), [(miner, slot) for slot, miner in enumerate(miners)])

    return issue


LOSSES = [
    (REFUSED, True),
    (Refused(Reason.WRONG_RECEIVER, "request is for another"), True),
    (Refused(Reason.DATA_UNAVAILABLE), False),
    (NetworkError(Reason.CUT_OFF), False),
    (Refused(Reason.WRONG_MANIFEST, "", Culprit.MINER), False),
]


@pytest.mark.parametrize(("failure", "lost"), LOSSES)
async def test_a_miner_that_is_gone_or_another_is_introduced_again(monkeypatch, orders, failure, lost):
    async with Found(MINERS[:2], monkeypatch) as found:
        issued = orders(await found.collector.present(2))[:1]
        found.clients[0].shows, found.clients[0].failure = MINERS[2], failure  # another miner by now
        before = found.clients[0].introductions
        await found.collector.collect(issued, {}, WaitLimit(1.0, 1))
        await asyncio.sleep(0.05)
        assert (found.clients[0].introductions > before) == lost
        assert await found.hotkeys() == ([] if lost else [MINERS[0]]) + [MINERS[1]]
        assert any("key_changed" in notice for notice in found.notices) == lost


async def test_a_lost_miners_key_may_appear_at_another_axon(monkeypatch, orders):
    async with Found([MINERS[0], REFUSED], monkeypatch) as found:
        issued = orders(await found.collector.present(1))
        found.clients[0].failure = found.clients[0].shows = REFUSED
        await found.collector.collect(issued, {}, WaitLimit(1.0, 1))
        found.clients[1].shows = MINERS[0]
        (miner,) = await found.collector.present(1)
        assert miner.axon == "127.0.0.1:9001"


async def test_a_finished_run_waits_a_moment_for_receipts(monkeypatch):
    outbox = Outbox([receipt_for(MINERS[0]), receipt_for(MINERS[1])])
    async with Found([MINERS[0], REFUSED], monkeypatch, outbox=outbox) as found:
        pass  # nothing left to do: the run was finished before
    assert len(found.clients[0].receipts) == 1
    assert outbox.waiting(MINERS[1]) == [receipt_for(MINERS[1])]


def at(hotkey, port):
    """A pinned address."""
    return f"{hotkey}@127.0.0.1:{port}"


async def test_addresses_come_change_and_vanish_while_others_stay_connected(monkeypatch):
    async with Found([], monkeypatch) as found:
        found.made = iter([ScriptedClient(MINERS[i]) for i in (0, 1, 2, 1, 3)])
        stays, moves, leaves = at(MINERS[0], 1), at(MINERS[1], 2), at(MINERS[2], 3)
        found.follow(stays, moves, leaves)
        assert await found.hotkeys(3) == MINERS[:3]
        links = dict(found.collector._links)
        found.follow(stays, at(MINERS[1], 4), at(MINERS[3], 3))  # a new miner at the address of the one that left
        assert await found.hotkeys(3) == [MINERS[0], MINERS[1], MINERS[3]]
        assert found.collector._links["127.0.0.1:1"] is links["127.0.0.1:1"]
        assert found.notices == [f"127.0.0.1:{port}: no longer listed; going on without it" for port in (2, 3)]


async def test_rounds_do_not_wait_for_an_address_that_is_added_later(monkeypatch):
    async with Found([], monkeypatch) as found:
        found.made = iter([ScriptedClient(MINERS[0]), ScriptedClient(None)])
        found.follow(at(MINERS[0], 1))
        assert await found.hotkeys() == MINERS[:1]
        found.follow(at(MINERS[0], 1), at(MINERS[1], 2))
        await asyncio.wait_for(found.hotkeys(), 0.1)


async def test_nobody_displaces_a_miner_by_publishing_its_address(monkeypatch):
    async with Found([], monkeypatch) as found:
        found.made = iter([ScriptedClient(MINERS[1])])
        for others in ((0,), (), (2, 3)):
            found.follow(*(at(MINERS[i], 1) for i in (*others, 1)))
            assert await found.hotkeys() == [MINERS[1]]
        assert not found.notices


@pytest.mark.slow
async def test_a_miner_with_other_software_is_named_once(monkeypatch, orders):
    found = Found(MINERS[:2], monkeypatch)
    found.clients[0].package, found.clients[0].failure = "other 7", REFUSED
    async with found:
        issued = orders(await found.collector.present(2))[:1]
        await found.collector.collect(issued, {}, WaitLimit(0.2, 1))  # it is lost, and comes back
        assert found.clients[0].introductions > 1
    assert [line for line in found.notices if "runs" in line] == ["127.0.0.1:9000: runs other 7"]


async def test_a_miner_without_encryption_is_named(monkeypatch):
    found = Found(MINERS[:2], monkeypatch)
    found.clients[1].is_readable = True
    async with found:
        await found.hotkeys(2)
    assert [line.partition(": ")[0] for line in found.notices if "not encrypted" in line] == ["127.0.0.1:9001"]


async def test_an_own_miner_that_is_still_starting_is_no_news(monkeypatch):
    async with Found([REFUSED, REFUSED, MINERS[2]], monkeypatch, own=("9000",)) as found:
        assert await found.hotkeys() == [MINERS[2]]
    assert [line.partition(": ")[0] for line in found.notices] == ["127.0.0.1:9001"]
