"""Orders are a function of the round: a restarted validator writes the same bytes."""

import asyncio

import pytest
from bittensor_core import Keypair
from obstore.store import MemoryStore

from fedgpt2.network.link.connected_miner import ConnectedMiner, Substitutes
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import BlobRef, Order
from tests.validator.conftest import MINERS, order_book, with_settings

PARENT = "2" * 64
STATE = (BlobRef(digest="4" * 64, length=1000, codec="fp32"),)
CHOSEN = [(ConnectedMiner(hotkey, f"127.0.0.1:{9000 + slot}"), slot) for slot, hotkey in enumerate(MINERS[:3])]


def names(book, number=3, attempt=0, parent=PARENT, state=STATE, chosen=CHOSEN):
    return [issued.work_id for issued in book.write(number, attempt, parent, state, chosen)]


def test_the_same_round_is_the_same_orders(corpus, config):
    first, again = (order_book(corpus, config).write(3, 0, PARENT, STATE, CHOSEN) for _ in range(2))
    assert [t.envelope.payload for t in first] == [t.envelope.payload for t in again]
    assert [t.work_id for t in first] == [t.work_id for t in again]
    assert [t.envelope.signature for t in first] != [t.envelope.signature for t in again]  # sr25519 draws; names do not


def test_an_order_does_not_depend_on_the_other_miners(corpus, config):
    book = order_book(corpus, config)
    alone = [names(book, chosen=[pair])[0] for pair in CHOSEN[::-1]]
    assert alone[::-1] == names(book)


CHANGES = {
    "round": {"number": 4},
    "attempt": {"attempt": 1},
    "parent": {"parent": "3" * 64},
    "state": {"state": (BlobRef(digest="5" * 64, length=1000, codec="fp32"),)},
    "slot": {"chosen": [(CHOSEN[0][0], 3)]},
    "miner": {"chosen": [(CHOSEN[1][0], 0)]},
}


@pytest.mark.parametrize("case", CHANGES)
def test_another_round_is_another_order(corpus, config, case):
    book = order_book(corpus, config)
    assert names(book)[0] not in names(book, **CHANGES[case])


def test_other_settings_are_other_orders(corpus, config):
    book = order_book(corpus, config)
    others = [
        order_book(corpus, config, run_id="cd" * 32),
        order_book(corpus, config, signer=Signer(Keypair.create_from_uri("//Other"))),
        order_book(corpus, with_settings(config, data={"windows": 2})),
        order_book(corpus, with_settings(config, round={"deadline": 5.0})),
    ]
    found = {names(other)[0] for other in [book, *others]}
    assert len(found) == 5


def test_an_order_says_what_its_miner_needs(corpus, config):
    (issued, *_) = order_book(corpus, config).write(3, 2, PARENT, STATE, CHOSEN)
    order = open_envelope(issued.envelope, "order", Order, signer=issued.order.sender)
    assert order == issued.order
    assert (order.round, order.attempt, order.parent, order.state) == (3, 2, PARENT, STATE)
    assert (order.receiver, order.model, order.answer_codecs) == (MINERS[0], config.model.shape, ("fp32",))
    assert order.assignment.manifest == corpus.slot_manifest.digest()
    assert order.budget_seconds == config.round.deadline
    assert issued.tokens == order.n_windows * 16 == 4 * 16
    share = corpus.assign(3, 0, 4)
    assert (order.assignment.pages, order.assignment.windows) == (share.pages, share.windows)


def test_each_miner_gets_the_windows_of_the_plan(corpus, config):
    windows = dict(zip(MINERS, [4, 2, 4], strict=False))
    orders = order_book(corpus, config).write(3, 0, PARENT, STATE, CHOSEN, windows=windows)
    assert [issued.order.n_windows for issued in orders] == [4, 2, 4]
    assert [issued.tokens for issued in orders] == [64, 32, 64]


@pytest.mark.gpt2_vocabulary
def test_an_order_names_only_what_its_miner_reads(corpus, config):
    config = with_settings(config, codec={"gradient": "int4", "update": "int4"})
    state = (*STATE, BlobRef(digest="5" * 64, length=200, codec="int4", base="1" * 64))
    complete = BlobRef(digest="6" * 64, length=1000, codec="fp32")
    miners = [
        ConnectedMiner(MINERS[0], "a"),
        ConnectedMiner(MINERS[1], "b", reads_ext=False),
        ConnectedMiner(MINERS[2], "c", Substitutes("fp32", "bf16")),
    ]
    chosen = [(miner, slot) for slot, miner in enumerate(miners)]
    mirrors = dict.fromkeys(MINERS, mirror_at("http://m"))
    issued = order_book(corpus, config).write(3, 0, PARENT, state, chosen, mirrors=mirrors, substitutes=[complete])
    assert [(each.order.state, each.order.answer_codecs, '"ext"' in each.envelope.payload) for each in issued] == [
        (state, ("int4",), True),
        (state, ("int4",), False),
        ((complete,), ("int4", "bf16"), False),
    ]


def mirror_at(address):
    return Mirror(MemoryStore(), address, "run", 1.0, print, asyncio.create_task)


@pytest.mark.parametrize(("address", "downloads"), [("", True), ("", False), ("http://m", True)])
def test_a_mirror_changes_an_order_only_if_it_is_public_and_the_miner_takes_no_urls(corpus, config, address, downloads):
    chosen = [(ConnectedMiner(MINERS[0], "a", downloads=downloads), 0)]
    (plain,) = order_book(corpus, config).write(3, 0, PARENT, STATE, chosen)
    (mirrored,) = order_book(corpus, config).write(3, 0, PARENT, STATE, chosen, mirrors={MINERS[0]: mirror_at(address)})
    assert mirrored.work_id == plain.work_id
