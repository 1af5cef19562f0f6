"""The table: a pure function of the records, prefix by prefix."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.protocol.round_record import decode_record, encode_record
from fedgpt2.validator.ranking.table import Table, advance, ranks
from tests.validator.ranking.worlds import checked_rounds, failed, fold, refused, rule

WORK = {"a": 1.0, "b": 0.9, "c": 0.8, "d": 0.7, "e": 0.6}


def test_miners_that_work_more_rank_higher() -> None:
    lines = ranks(fold(checked_rounds(WORK, 40)).table)
    assert [line.hotkey for line in lines] == list(WORK)
    assert [line.rank for line in lines] == [1, 2, 3, 4, 5]
    assert math.fsum(line.weight for line in lines) == pytest.approx(1.0)
    assert lines[0].weight_u16 == 65535
    assert [line.weight for line in lines] == sorted((line.weight for line in lines), reverse=True)
    assert all(line.tier == "paid" and line.refusals == 0 for line in lines)


@pytest.mark.slow
@given(st.integers(1, 7))
def test_the_ranking_of_a_beginning_is_the_beginning_of_the_ranking(cut: int) -> None:
    rounds = checked_rounds(WORK, 8)
    whole, part = fold(rounds), fold(rounds[:cut])
    assert part.records == whole.records[:cut]
    table = part.table
    for each in rounds[cut:]:
        table, _ = advance(table, each)
    assert table == whole.table


def test_records_that_were_encoded_and_decoded_rank_the_same_to_the_bit() -> None:
    rounds = checked_rounds(WORK, 20)
    again = [decode_record(encode_record(each)) for each in rounds]
    assert fold(again) == fold(rounds)
    assert repr(ranks(fold(again).table)) == repr(ranks(fold(rounds).table))


def test_rounds_come_in_order() -> None:
    rounds = checked_rounds(WORK, 2)
    with pytest.raises(ValueError, match="round 1 after round 2"):
        fold([rounds[1], rounds[0]])
    with pytest.raises(ValueError, match="round 1 after round 1"):
        fold([rounds[0], rounds[0]])


def test_other_settings_replace_those_the_rounds_name() -> None:
    rounds = checked_rounds(WORK, 5, rule(period=2))
    assert fold(rounds) == fold(rounds, period=2)
    assert fold(rounds) != fold(rounds, period=3)
    mixed = [*rounds, *checked_rounds(WORK, 6, rule(memory=5))[5:]]
    table, _ = advance(fold(rounds).table, mixed[5])
    assert fold(mixed).table == table


def test_a_miner_that_is_refused_ends_last_and_one_cut_off_is_not_blamed() -> None:
    rounds = checked_rounds(WORK, 25, others=[refused("mallory"), failed("cut")])
    history = fold(rounds)
    lines = {line.hotkey: line for line in ranks(history.table)}
    assert list(lines)[-2:] == ["cut", "mallory"]
    assert lines["mallory"].refusals == 25
    assert lines["mallory"].weight == lines["cut"].weight == 0.0
    assert (lines["cut"].reliability, lines["cut"].refusals) == (1.0, 0)
    assert [miner.verdict for miner in history.records[0].miners[-2:]] == ["fault", "unheard"]


def test_the_record_holds_what_the_round_did_to_each_miner() -> None:
    rounds = checked_rounds(WORK, 6, others=[refused("mallory")])
    table = Table()
    for record in rounds:
        before = table
        table, made = advance(table, record)
    lines = {line.hotkey: line for line in ranks(table)}
    assert decode_record(encode_record(made)) == made
    for miner in made.miners:
        line = lines[miner.hotkey]
        assert (miner.rank, miner.rating, miner.sigma, miner.pay) == (line.rank, line.rating, line.sigma, line.weight)
        assert miner.verdict == ("fault" if miner.hotkey == "mallory" else "own")
        assert miner.ranking is not None
        assert miner.ranking.rating_before == 100 * before.accounts[miner.hotkey].estimate.share
    assert advance(before, made) == (table, made)  # a ranked record ranks as one that is not


def test_no_rounds_make_an_empty_table() -> None:
    assert ranks(fold([]).table) == []
    assert fold([]).table.accounts == Table().accounts
