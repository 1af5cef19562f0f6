"""The report: each promise is checked by records and receipts."""

from dataclasses import replace

import pytest

from benchmarks.chaos.faults import PlannedFault
from benchmarks.chaos.observed import Fault, Observed, Period
from benchmarks.chaos.report import Report, make_report
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

MINERS = {Hotkey("a"): "miner-1", Hotkey("b"): "miner-2"}
FAULT = Fault(PlannedFault(0.0, 5.0, "kill", "miner-1"), Period(4, 5, 5.0))
PERIODS = [Period(number, number, 1.5, 1.5, 1.5) for number in range(3, 7)]  # as long as the records say
KEPT = Observed(PERIODS, Period(7, 8, 0.0), [FAULT], [], [], [])


def run(changes: dict[int, MinerRecord] | None = None) -> list[RoundRecord]:
    """Eight rounds of two miners; in the given rounds, the first miner has another result."""
    first = {number: miner_record("a") for number in range(1, 9)} | (changes or {})
    return [round_record(number, [miner, miner_record("b")]) for number, miner in first.items()]


def receipt(work_id: str) -> Receipt:
    digest = "0" * 64
    return Receipt(
        run_id=digest,
        round=3,
        sender="v",
        receiver="a",
        work_id=work_id,
        status="admitted",
        applied=True,
        model=digest,
        ledger_head=digest,
    )


def broken(report: Report) -> list[str]:
    """The violations of all promises."""
    return [violation for promise in report.promises for violation in promise.violations]


def test_a_run_that_keeps_everything() -> None:
    records = run()
    report = make_report(KEPT, records, [receipt(records[2].miners[0].work_id)], MINERS)
    assert (broken(report), report.holds) == ([], True)
    assert (report.rounds, report.tokens, report.tokens_without_faults) == (4, 8192, 8192)
    assert "FAIL" not in str(report)


def with_last(**changes: object) -> list[Period]:
    """The periods of a run that has kept everything, except for the last one."""
    return [*PERIODS[:-1], replace(PERIODS[-1], **changes)]


def test_time_that_went_into_no_round() -> None:
    observed = replace(KEPT, disturbed=with_last(seconds=2.1, whole=2.1, alive=2.1))
    report = make_report(observed, run(), [], MINERS)
    assert (broken(report), report.holds) == (["90.9%"], False)
    assert (report.tokens, report.tokens_without_faults) == (8192, 9011)
    assert "FAIL  at least 95%" in str(report)


@pytest.mark.parametrize(("takeovers", "violations"), [(None, []), (1, ["80.0%"])])
def test_downtime_breaks_a_promise_only_with_a_follower(takeovers: int | None, violations: list[str]) -> None:
    observed = replace(KEPT, takeovers=takeovers, disturbed=with_last(whole=3.0, interrupted=True))
    report = make_report(observed, run(), [], MINERS)
    assert (broken(report), report.share, report.share_of_living) == (violations, 0.8, 1.0)
    assert report.tokens_without_faults == report.tokens
    assert str(report).startswith("80.0%")


@pytest.mark.parametrize(("streams", "violations"), [(False, []), (True, ["96.8%"])])
def test_a_streaming_run_may_lose_less(streams: bool, violations: list[str]) -> None:
    observed = replace(KEPT, streams=streams, disturbed=with_last(seconds=1.7, whole=1.7, alive=1.7))
    assert broken(make_report(observed, run(), [], MINERS)) == violations


def test_nothing_is_proven_without_a_round() -> None:
    assert broken(make_report(replace(KEPT, disturbed=[]), run(), [], MINERS)) == ["0.0%"]


def test_restarts_are_reported() -> None:
    report = make_report(replace(KEPT, restarts=[0.5, 0.3]), run(), [], MINERS)
    assert (report.holds, report.restarts, report.restart_seconds) == (True, 2, 0.8)


def test_a_lost_contribution() -> None:
    report = make_report(KEPT, run(), [receipt("f" * 64)], MINERS)
    assert broken(report) == ["round 3: miner-1"]


def test_only_a_fault_of_its_own_machine_excuses_blame() -> None:
    blamed = {number: miner_record("a", reason="late", detail="too slow") for number in (4, 6)}
    report = make_report(replace(KEPT, quorum=1), run(blamed), [], MINERS)
    assert broken(report) == ["round 6: miner-1: late: too slow"]


def test_a_network_fault_is_no_blame() -> None:
    away = {3: miner_record("a", reason="unreachable", fault="NETWORK", status="failed")}
    assert make_report(replace(KEPT, quorum=1), run(away), [], MINERS).holds


def test_a_miner_that_is_missing_at_the_end() -> None:
    gone = {number: miner_record("a", reason="late", fault="NETWORK", status="failed") for number in (7, 8)}
    assert broken(make_report(KEPT, run(gone), [], MINERS)) == ["miner-1"]


def test_late_rounds_and_crashes() -> None:
    report = make_report(replace(KEPT, late=["round 4: 13.0 s"], crashes=["miner-2 ended with 1"]), run(), [], MINERS)
    assert broken(report) == ["round 4: 13.0 s", "miner-2 ended with 1"]
    assert not report.holds
