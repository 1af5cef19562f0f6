"""Replays from a ledger: equal to the bit, and every difference is named."""

import contextlib
import dataclasses
import math
from pathlib import Path

import msgspec

from fedgpt2.cli.ranking import Replayed, difference_lines
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.replay import Difference, differences, replay, stored_differences
from fedgpt2.validator.ranking.table import ranks
from tests.validator.ranking.runs import write_run
from tests.validator.ranking.worlds import changed, checked_rounds, fold, refused, rule

WORK = {"a": 1.0, "b": 0.9, "c": 0.7}


def stored(folder: Path) -> list[RoundRecord]:
    with contextlib.closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        return list(ledger.records())


def test_a_replay_from_the_ledger_is_the_live_table_to_the_bit(tmp_path: Path) -> None:
    rounds = checked_rounds(WORK, 12, rule(period=4))
    rounds[3] = msgspec.structs.replace(rounds[3], miners=(*rounds[3].miners, refused("mallory")))
    live = write_run(tmp_path, rounds)
    records = stored(tmp_path)
    table = fold(records).table
    assert table == live
    assert repr(ranks(table)) == repr(ranks(live))
    assert replayed_differences(records) == []
    with contextlib.closing(Ledger(tmp_path / "ledger.sqlite")) as ledger:
        lines = msgspec.json.decode(ledger.meta("ranking") or "", type=list[Rank])
    assert stored_differences(12, lines, ranks(live)) == []
    assert lines == ranks(live)


def replayed_differences(records: list[RoundRecord], changes: dict[str, object] | None = None) -> list[Difference]:
    """Where a replay of the rounds gives other numbers than the records hold."""
    return differences(records, [ranked for _, ranked in replay(records, changes)])


def test_every_number_that_differs_is_named(tmp_path: Path) -> None:
    write_run(tmp_path, checked_rounds(WORK, 4))
    records = stored(tmp_path)
    score = records[2].miners[1].score
    assert score is not None
    records[1] = changed(records[1], "a", rating=None)
    records[2] = changed(records[2], "b", score=score + 1e-17 + abs(score) * 3e-16)
    found = replayed_differences(records)
    assert [(each.round, each.hotkey, each.what) for each in found] == [(2, "a", "rating"), (3, "b", "score")]
    assert found[0].recorded is None


def test_another_librarys_last_bit_is_told_from_an_edited_rating(tmp_path: Path) -> None:
    write_run(tmp_path, checked_rounds(WORK, 4))
    records = stored(tmp_path)
    rating, score = records[1].miners[0].rating, records[1].miners[0].score
    assert rating is not None
    assert score is not None
    for field, value, rounding in (
        ("rating", math.nextafter(rating, 99), True),
        ("rating", rating + 1e-6, False),
        ("score", math.nextafter(score, 99), False),  # follows from the evidence by exact arithmetic
        ("verdict", "fault", False),
    ):
        (found,) = replayed_differences([records[0], changed(records[1], "a", **{field: value}), *records[2:]])
        assert (found.what, found.rounding) == (field, rounding)
    assert difference_lines(Replayed(4, 0, {}, [], rounding=7))[0].endswith("1e-09: another mathematics library")


def test_a_stored_table_with_other_numbers_differs(tmp_path: Path) -> None:
    lines = ranks(write_run(tmp_path, checked_rounds(WORK, 4)))
    forged = [dataclasses.replace(lines[0], rating=99.0), *lines[1:-1]]
    found = stored_differences(4, forged, lines)
    assert [(each.hotkey, each.what) for each in found if each.hotkey == lines[0].hotkey] == [
        (lines[0].hotkey, "stored rating")
    ]
    assert {each.hotkey for each in found} == {lines[0].hotkey, lines[-1].hotkey}


def test_other_settings_rank_otherwise(tmp_path: Path) -> None:
    write_run(tmp_path, checked_rounds(WORK, 6))
    records = stored(tmp_path)
    *_, (table, _) = replay(records, {"period": 2})
    assert table.rule.period == 2
    assert replayed_differences(records, {"period": 2})
