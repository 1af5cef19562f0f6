"""Ranges of sequences in orders and records."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Ranking
from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.deal import Deal, Deck, Range, count_sequences, joined, split
from fedgpt2.protocol.messages import Assignment, BlobRef, Caps, Info, Order, decode, encode
from fedgpt2.protocol.round_record import (
    Bytes,
    PhaseSeconds,
    PlanRecord,
    RoundRecord,
    StreamRecord,
    decode_record,
    encode_record,
)
from fedgpt2.types import ModelShape
from fedgpt2.validator.ranking.table import no_evidence

HEX = "a" * 64
SMALL = st.integers(0, 2)
RANGES = st.lists(st.builds(lambda buffer, start, more: Range(buffer, start, start + 1 + more), SMALL, SMALL, SMALL))


def positions(ranges):
    return [(buffer, place) for buffer, start, stop in ranges for place in range(start, stop)]


def assignment(*ranges, slot=0):
    return Assignment(manifest=HEX, manifest_length=2, slot=slot, pages=(), windows=(), sequences=ranges)


def order(**ext):
    written = Order(
        run_id=HEX,
        round=1,
        attempt=0,
        sender="v",
        receiver="m",
        parent=HEX,
        model=ModelShape(1, 1, 8, 8),
        state=(BlobRef(digest=HEX, length=1, codec="fp32"),),
        assignment=assignment(Range(0, 5, 8), Range(1, 0, 2)),
        answer_codecs=("fp32",),
        caps=Caps(answer_bytes=1),
        budget_seconds=1.0,
        ext=ext,
    )
    return decode(encode(written), Order)


@given(RANGES, st.integers(0, 12))
def test_splitting_and_joining_keep_the_sequences_and_their_order(ranges, count):
    first, rest = split(ranges, count)
    assert positions(first) == positions(ranges)[:count]
    assert joined(first + rest) == joined(ranges)
    assert positions(joined(ranges)) == positions(ranges)
    assert count_sequences(ranges) == len(positions(ranges))


def test_an_order_names_its_sequences_those_of_the_next_and_buffers_to_fetch():
    found = order(ahead={"pages": [], "windows": [], "sequences": [[1, 2, 6]]}, prefetch=[2])
    assert (found.n_windows, found.ahead.n_windows, found.prefetch) == (5, 4, (2,))
    assert found.ahead.assignment.pieces == (Range(1, 2, 6),)
    with pytest.raises(ProtocolError, match="prefetch"):
        _ = order(prefetch=[-1]).prefetch


def test_an_assignment_begins_like_another_only_with_the_same_first_sequences():
    named = assignment(Range(0, 5, 9))
    assert named.begins_like(assignment(Range(0, 5, 7), Range(0, 7, 20)))
    assert not named.begins_like(assignment(Range(0, 5, 7), Range(0, 8, 20)))
    assert not named.begins_like(assignment(Range(0, 5, 9), slot=1))


def test_lost_orders_go_back_into_the_deck():
    deal = Deal({0: (Range(0, 0, 2),), 1: (Range(0, 2, 4),)}, Deck(1, free=(Range(0, 4, 9),)))
    assert deal.deck_after({0}) == Deck(1, free=(Range(0, 2, 9),))


@pytest.mark.parametrize(("reason", "progress"), [(None, 64), ("loss_gate", 64), ("too_few", 0)])
def test_a_round_with_too_few_answers_does_not_advance_an_epoch(reason, progress):
    record = RoundRecord(
        round=1,
        attempt=0,
        parent=HEX,
        model=HEX,
        applied=reason is None,
        reason=reason,
        train_loss=1.0,
        lr=0.1,
        rule="mean",
        f=0,
        tokens=64,
        deal=Deal({3: (Range(0, 0, 2),)}, Deck(1)),
        seconds=PhaseSeconds(),
        bytes=Bytes(),
        miners=(),
        evidence=no_evidence(Ranking()),
    )
    assert decode_record(encode_record(record)).progress == progress
    assert msgspec.structs.replace(record, deal=msgspec.UNSET).progress == 64


def test_a_plan_names_the_next_tokens_of_its_way_of_training():
    stream = StreamRecord(
        fragment=0, fragments=2, answer_bits=2, update_bits=4, steps=1, momentum=0.5, seconds=1.0, next_tokens={"m": 16}
    )
    assert PlanRecord(limit="time").next_tokens == {}
    assert PlanRecord(limit="time", streaming=stream).next_tokens == {"m": 16}


@pytest.mark.parametrize(("ext", "takes"), [({"masks": True}, True), ({"masks": "yes"}, False), (msgspec.UNSET, False)])
def test_a_miner_takes_masks_only_if_it_says_so(ext, takes):
    offers = {"versions": (1,), "state_codecs": (), "gradient_codecs": (), "strategies": ()}
    info = Info(hotkey="m", package="p", message_bytes=1 << 20, challenge=HEX, ext=ext, **offers)
    assert info.takes_masks is takes
    assert not info.takes_long_sequences
    assert msgspec.structs.replace(info, ext={"long_sequences": True}).takes_long_sequences
    assert not info.splits_by_draw
    assert msgspec.structs.replace(info, ext={"split_by_draw": True}).splits_by_draw


def test_a_late_miner_keeps_its_order_and_what_it_has_begun_after_it():
    deal = Deal({0: (Range(0, 0, 2),)}, Deck(1, reserved={0: (Range(0, 2, 4),)}))
    assert deal.deck_after((), late={0}) == Deck(1, held={0: (Range(0, 0, 4),)})


@pytest.mark.parametrize(("ext", "machine"), [({"machine": "ab"}, "ab"), ({"machine": 1}, None), (msgspec.UNSET, None)])
def test_a_miner_names_its_machine_only_by_a_string(ext, machine):
    offers = {"versions": (1,), "state_codecs": (), "gradient_codecs": (), "strategies": ()}
    info = Info(hotkey="m", package="p", message_bytes=1 << 20, challenge=HEX, ext=ext, **offers)
    assert info.machine == machine
