"""Pay and trust under the rule `verified`, from audits whose results the tests choose."""

from dataclasses import replace

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.protocol.round_record import Evidence, Trace, decode_record, encode_record
from fedgpt2.types import Trust
from fedgpt2.validator.ranking.replay import differences, replay
from fedgpt2.validator.ranking.table import Table, advance, ranks, trust_in, with_account_types
from tests.support.records import miner_record, round_record

RULE = resolve(ValidatorConfig()).ranking
MEMORY, TRIALS = RULE.memory, 16


def audited(number, shares, *, tokens=None, effects=None, refused=(), rule=RULE):
    """A round in which audits find these shares of the miners' work; None: not audited."""
    miners = [miner_record(name, tokens=(tokens or {}).get(name, 1024)) for name in shares]
    traces = tuple(
        Trace(hotkey=name, layer=0, spans=32, span=1, share=share, trials=TRIALS, sigmas=10.0 * share)
        for name, share in shares.items()
        if share is not None
    )
    weak = tuple(shares) if rule.audits else msgspec.UNSET
    evidence = Evidence(rule=rule, traces=traces, effects=effects or {}, weak=weak)
    return round_record(number, [*miners, *(miner_record(name, reason="late") for name in refused)], evidence=evidence)


def after(rounds, shares, table=None, **more):
    """The table after `rounds` further rounds, all alike."""
    table = table or Table()
    for _ in range(rounds):
        table, _ = advance(table, audited(table.round + 1, shares, **more))
    return table


def lines(table):
    return {line.hotkey: line for line in ranks(table)}


def pay(table):
    return {line.hotkey: line.weight for line in ranks(table)}


def trust(table, name="a"):
    return trust_in(table, [name])[name]


@pytest.mark.parametrize(("error", "paid"), [(0.0, 0.8), (0.2, 1.0)])
def test_the_error_of_a_weak_trace_does_not_lower_the_pay(error, paid):
    table = Table()
    for number in range(1, 5):
        record = audited(number, {"a": 0.8})
        traces = tuple(msgspec.structs.replace(trace, error=error) for trace in record.evidence.traces)
        evidence = msgspec.structs.replace(record.evidence, traces=traces)
        table, _ = advance(table, msgspec.structs.replace(record, evidence=evidence))
    assert table.accounts["a"].paid_share == pytest.approx(paid)


def test_a_miner_is_idle_after_five_audits_without_a_trace_until_it_shows_one():
    tables = [
        after(4, {"a": 0.0, "b": 1.0}, Table()),
        idle := after(5, {"a": 0.0, "b": 1.0}, Table()),
        after(1, {"a": 0.3}, idle),
    ]
    assert [table.accounts["a"].idle for table in tables] == [False, True, False]
    assert not idle.accounts["b"].idle


@pytest.mark.parametrize("noise", [-0.2, 0.09])
def test_a_miner_that_stops_is_paid_for_the_work_before_whatever_the_noise_of_later_audits(noise):
    worked = after(3, {"a": 1.0}, Table())
    stopped = after(3, {"a": noise}, worked)
    assert stopped.accounts["a"].paid_share == pytest.approx(0.5)


@pytest.mark.parametrize(("rounds", "share"), [(2, 0.09), (6, 0.15)], ids=["two blank audits", "a faint trace"])
def test_a_weak_trace_is_not_taken_for_stopping(rounds, share):
    table = after(rounds, {"a": share}, after(3, {"a": 1.0}, Table()))
    account = table.accounts["a"]
    mean = (3 + rounds * share) / (3 + rounds)
    assert account.confirmed == pytest.approx(mean)
    assert lines(table)["a"].total > 3 * 1024


def test_one_miner_is_paid_from_its_first_audit():
    assert pay(after(1, {"a": 1.0}, Table())) == {"a": 1.0}


@pytest.mark.parametrize("seed", range(3))
def test_honest_miners_do_not_pay_for_the_noise_of_audits_once_they_have_had_some(seed):
    rng, table = np.random.default_rng(seed), Table()
    for number in range(2 * MEMORY):
        before = {name: account.total for name, account in table.accounts.items()}
        table = after(1, {name: float(rng.normal(1.0, 0.1)) for name in "abcdefgh"}, table)
        if number >= MEMORY:
            assert [each.total - before[name] for name, each in table.accounts.items()] == pytest.approx([1024] * 8)
    assert len({line.verified for line in ranks(table)}) > 1
    assert list(pay(table).values()) == pytest.approx([1 / 8] * 8, rel=0.05)


def test_pay_is_in_proportion_to_tokens():
    tokens = {"a": 1024, "b": 2048, "c": 4096, "d": 8192}
    table = after(3, dict.fromkeys(tokens, 1.0), Table(), tokens=tokens)
    assert pay(table) == pytest.approx({"a": 1 / 15, "b": 2 / 15, "c": 4 / 15, "d": 8 / 15})
    assert [line.hotkey for line in ranks(table)] == ["d", "c", "b", "a"]


def test_splitting_work_between_keys_gains_nothing():
    table = after(5, dict.fromkeys("abcd", 1.0), Table(), tokens={"a": 3072})
    assert pay(table)["a"] == pytest.approx(0.5)


def test_who_starts_to_shirk_earns_half_once_the_honest_rounds_are_forgotten():
    table, paid = after(30, {"a": 1.0, "b": 1.0}), []
    for _ in range(MEMORY):
        before = table.accounts["a"].total
        table = after(1, {"a": 0.5, "b": 1.0}, table)
        paid.append(round((table.accounts["a"].total - before) / 1024, 6))
    assert paid == sorted(paid, reverse=True)
    assert paid[-1] == pytest.approx(0.5)
    assert trust(table).share == pytest.approx(0.5)


def test_full_work_on_small_orders_does_not_cover_shirking_on_large_ones():
    table = after(5, {"a": 0.2}, after(15, {"a": 1.0}, tokens={"a": 100}), tokens={"a": 10_000})
    assert lines(table)["a"].verified == pytest.approx((15 * 100 + 0.2 * 5 * 10_000) / (15 * 100 + 5 * 10_000))
    assert lines(table)["a"].score < 15 * 100 + 0.3 * 5 * 10_000


def test_without_a_trace_there_is_neither_pay_nor_weight():
    table = after(1, {"a": 0.0, "b": 1.0}, Table())
    assert (pay(table), trust(table).share) == ({"a": 0.0, "b": 1.0}, 0.0)
    assert "no trace" in lines(table)["a"].unpaid


def test_a_proven_miner_loses_its_weight_with_the_first_audit_without_a_trace_and_is_on_probation_again():
    table = after(1, {"a": 0.0}, after(MEMORY, {"a": 1.0}, Table()))
    assert trust(table).share == 0.0
    again = trust(after(1, {"a": 1.0}, table))
    assert again.share > 0.9
    assert not again.proven


def test_trust_grows_with_clear_audits():
    found = [trust(after(rounds, {"a": 1.0}, Table())) for rounds in range(13)]
    assert found[0] == Trust()
    assert [each.history for each in found] == sorted(each.history for each in found)
    assert (found[1].proven, found[-1]) == (False, Trust(1.0, proven=True, history=1.0))


@pytest.mark.parametrize(("others", "harms"), [(0.1, True), (-0.2, False)])
def test_harm_costs_pay_and_weight_unless_all_do_the_same(others, harms):
    table = after(8, dict.fromkeys("abc", 1.0), Table(), effects={"a": -0.2, "b": others, "c": others})
    assert (pay(table)["a"], trust(table).share) == ((0.0, 0.0) if harms else (pytest.approx(1 / 3), 1.0))
    assert ("raise the loss" in (lines(table)["a"].unpaid or "")) is harms


def test_a_miner_that_stays_away_loses_its_trust_but_not_its_credit():
    table = after(MEMORY, {"b": 1.0}, after(MEMORY, {"a": 1.0, "b": 1.0}))
    assert pay(table) == pytest.approx({"a": 1 / 3, "b": 2 / 3})
    assert trust(table) == Trust()


def test_a_refused_round_costs_its_tokens_only():
    table = after(1, {"b": 1.0}, after(3, {"a": 1.0, "b": 1.0}, Table()), refused=["a"])
    assert pay(table) == pytest.approx({"a": 3 / 7, "b": 4 / 7})
    assert (lines(table)["a"].refusals, lines(table)["a"].reliability) == (1, 0.75)


def test_a_miner_waits_for_its_first_audit_unless_the_run_has_none():
    assert "not audited" in lines(after(2, {"a": None, "b": 1.0}, Table()))["a"].unpaid
    table = after(2, {"a": None, "b": None}, Table(), tokens={"a": 3072}, rule=replace(RULE, audits=0))
    assert pay(table) == pytest.approx({"a": 0.75, "b": 0.25})


ROUNDS = st.lists(
    st.dictionaries(st.sampled_from("abcde"), st.tuples(st.floats(-1, 2), st.integers(1, 1 << 20), st.floats(-1, 1))),
    min_size=1,
    max_size=8,
)


@pytest.mark.slow
@settings(max_examples=40)
@given(ROUNDS)
def test_any_evidence_gives_shares_whatever_the_order_of_miners_and_the_same_again_from_json(rounds):
    table, other, records = Table(), Table(), []
    for number, miners in enumerate(rounds, 1):
        shares, tokens, effects = ({name: each[i] for name, each in miners.items()} for i in range(3))
        found = {"tokens": tokens, "effects": effects}
        table, record = advance(table, audited(number, shares, **found))
        other, _ = advance(other, audited(number, dict(reversed(shares.items())), **found))
        records.append(decode_record(encode_record(record)))
    assert repr(ranks(other)) == repr(ranks(table))
    assert sum(pay(table).values()) in (0.0, pytest.approx(1.0))
    for line in ranks(table):
        assert 0.0 <= line.low <= line.verified <= line.high <= 1.0
        assert (line.weight == 0.0) == bool(line.unpaid)
    assert differences(records, [ranked for _, ranked in replay(records)]) == []


def test_a_stored_table_goes_on_as_the_live_one():
    shares, effects = {"a": 0.5, "b": 1.0, "c": 0.0}, {"a": 0.1, "b": 0.2}
    live = after(7, shares, Table(), effects=effects, refused=["d"])
    stored = with_account_types(msgspec.json.decode(msgspec.json.encode(live), type=Table))
    assert stored == live
    assert repr(ranks(after(3, shares, stored))) == repr(ranks(after(3, shares, live)))


def alone(rounds, table=None, found=None):
    """The table after further direct rounds of the miner "host"; `found`: the share that an audit finds in them."""
    table = table or Table()
    for _ in range(rounds):
        record = audited(table.round + 1, {"host": found})
        table, _ = advance(table, msgspec.structs.replace(record, kind="direct"))
    return table


def test_a_host_that_trains_alone_is_credited_in_full_but_gains_no_trust():
    table = alone(6, Table())
    host = lines(table)["host"]
    assert (host.total, host.verified, host.weight, host.unpaid, host.shortfall) == (6 * 1024, 1.0, 1.0, None, None)
    assert trust_in(table, ["host"]) == trust_in(Table(), ["host"])


@pytest.mark.parametrize("share", [0.0, 0.5, 1.0])
def test_audits_scale_neither_earlier_nor_later_direct_rounds(share):
    table = alone(2, after(5, {"host": share, "friend": share}, alone(3, Table())))
    found = lines(table)
    assert found["host"].total - found["friend"].total == 5 * 1024
    assert found["host"].score - found["friend"].score == pytest.approx(5 * 1024)


def test_calling_a_round_direct_does_not_override_its_audit():
    assert lines(alone(5, Table(), found=0.0))["host"].total == 0
