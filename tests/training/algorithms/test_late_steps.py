"""The local steps of a late streaming answer arrive with later ones, and their sequences are trained and paid once."""

import random
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from msgspec import structs

from fedgpt2.data.dealing import deal
from fedgpt2.data.sampler import within
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.training_core import HeadStart
from fedgpt2.protocol.deal import Deck, Range
from fedgpt2.protocol.round_record import PlanRecord, decode_record, encode_record
from fedgpt2.training.codec.fragments import blocks_of, rounded
from fedgpt2.validator.followers.deal_check import check_deal
from fedgpt2.validator.plan.workload import Workload
from tests.miner.conftest import corpus, signers, source  # noqa: F401
from tests.support.records import miner_record, round_record
from tests.training.algorithms.test_streaming_miner import GO, STREAM, TEXT, core, order, plain_loop, start  # noqa: F401

SEQUENCES = TEXT.reshape(-1, 17)


def test_the_steps_of_a_late_answer_arrive_once(core, order):  # noqa: F811
    def dealt(number, first, stop):
        stated = order(number, windows=stop - first)
        text = structs.replace(stated.assignment, pages=(), windows=(), sequences=(Range(0, first, stop),))
        return structs.replace(stated, assignment=text)

    def answer(number, first, stop):
        core.answer(
            dealt(number, first, stop), "0" * 64, nullcontext(start()), SEQUENCES[first:stop], HonestEncoder(), GO
        )
        return rounded(blocks_of(core.out.flat, STREAM.answers), STREAM.answer_bits)

    answer(1, 0, 4)  # too late
    core.work_ahead(HeadStart(dealt(2, 4, 6)), start(), SEQUENCES[4:6], GO)
    arrived = answer(2, 0, 2) + answer(3, 2, 5) + answer(4, 5, 8)

    expected = plain_loop(SEQUENCES[:8])
    torch.testing.assert_close(core.own.optimizer.weights.flat, expected)
    steps = blocks_of(start().flat - expected, STREAM.answers)
    assert (arrived - steps).norm() < 0.1 * steps.norm()


@pytest.mark.parametrize(("fault", "keeper"), [("NETWORK", 1), ("MINER", 0)])
def test_a_late_miner_keeps_its_sequences_while_it_is_away(fault, keeper):
    epoch = {"buffers": 1, "size": lambda buffer: 100}
    first = deal(Deck(), {0: 4, 1: 4}, {}, **epoch)
    miners = [miner_record("host", slot=0), miner_record("friend", slot=1, status="failed", fault=fault)]
    workload = Workload()
    workload.add_round(round_record(1, miners, deal=first, plan=PlanRecord(limit="time", streaming=STREAM)))
    alone = deal(workload.deck, {0: 4}, {}, **epoch)
    back = deal(alone.deck_after({0}), {0: 4, 1: 4}, {}, **epoch)
    assert [alone.orders[0], back.orders[1]].index(first.orders[1]) == keeper


@pytest.mark.slow
@pytest.mark.parametrize("buffers", [1, 3])
@pytest.mark.parametrize("seed", range(10))
def test_each_sequence_of_an_epoch_is_admitted_once_whoever_is_late_or_never_returns(seed, buffers):
    rng = random.Random(seed)  # noqa: S311
    every = [(buffer, place) for buffer in range(buffers) for place in range(90)]
    admitted = []
    deck = Deck()
    ledger = SimpleNamespace(newest=lambda: iter(()))
    manifest = SimpleNamespace(shuffled=True, buffers=buffers)
    data_set = SimpleNamespace(manifest=manifest, size=lambda buffer: 90, prefetch_buffers=len)
    while (left := len(every) - len(admitted)) > 0:
        slots = rng.sample(range(4 if len(admitted) < 40 else 3), 3)
        wanted = within({slot: rng.randint(1, 8) for slot in slots}, left)
        ahead = within({slot: rng.randint(1, 8) for slot in slots}, left - sum(wanted.values()))
        dealt = deal(deck, wanted, ahead, buffers=buffers, size=lambda buffer: 90)
        record = round_record(1, deal=dealt)
        assert check_deal(decode_record(encode_record(record)), deck, data_set, ledger) == []  # as a follower does
        late = {slot for slot in dealt.orders if slot == 3 or rng.random() < 0.3}
        trained = dealt.orders.keys() - late
        ranges = [each for slot in trained for each in dealt.orders[slot]]
        admitted += [(buffer, place) for buffer, first, stop in ranges for place in range(first, stop)]
        deck = dealt.deck_after(trained, late)
    assert sorted(admitted) == every
