"""The report: each promise is checked by records and receipts."""

from dataclasses import replace

import pytest

from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.tools.chaos.faults import PlannedFault
from fedgpt2.tools.chaos.report import Fault, Observed, Period, Report, make_report
from fedgpt2.types import Hotkey
from tests.support.records import miner_record, round_record

MINERS = {Hotkey("a"): "miner-1", Hotkey("b"): "miner-2"}
FAULT = Fault(PlannedFault(0.0, 5.0, "kill", "miner-1"), Period(4, 5, 5.0))
KEPT = Observed([Period(1, 2, 2.0)], [Period(3, 6, 4.0)], Period(7, 8, 0.0), [FAULT], [], [], [])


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


def test_fewer_tokens_than_without_faults() -> None:
    report = make_report(replace(KEPT, disturbed=[Period(3, 6, 4.4)]), run(), [], MINERS)
    assert broken(report) == ["90.9%"]
    assert "FAIL  at least 95% as many tokens were admitted as without faults\n    90.9%" in str(report)


@pytest.mark.parametrize(("seconds", "violations"), [(4.0, []), (5.0, ["85.7%"])])
def test_a_machine_that_becomes_slower_is_no_loss_by_faults(seconds: float, violations: list[str]) -> None:
    """From round 4 on, rounds take 2 s instead of 1 s, also those without faults."""
    calm, disturbed = [Period(1, 1, 1.0), Period(4, 4, 2.0)], [Period(2, 3, 2.0), Period(5, 6, seconds)]
    report = make_report(replace(KEPT, calm=calm, disturbed=disturbed), run(), [], MINERS)
    assert (broken(report), report.rounds) == (violations, 4)


@pytest.mark.parametrize(("takeovers", "violations"), [(None, []), (1, ["80.0%"])])
def test_the_whole_time_includes_downtime(takeovers: int | None, violations: list[str]) -> None:
    periods = {"calm": [Period(1, 2, 2.0, 2.0)], "disturbed": [Period(3, 6, 4.0, 5.0)]}
    report = make_report(replace(KEPT, takeovers=takeovers, **periods), run(), [], MINERS)
    assert (broken(report), report.share, report.tokens_without_faults) == (violations, 0.8, 8192)
    assert str(report).startswith("80.0%")


@pytest.mark.parametrize(("alive", "violations"), [(4.0, []), (4.1, ["97.6%"])])
def test_a_streaming_run_is_measured_by_the_machines_that_are_alive(alive: float, violations: list[str]) -> None:
    periods = {"calm": [Period(1, 2, 2.0, alive=2.0)], "disturbed": [Period(3, 6, 8.0, alive=alive)]}
    assert broken(make_report(replace(KEPT, streams=True, **periods), run(), [], MINERS)) == violations


def test_nothing_is_proven_without_a_round_to_compare_with() -> None:
    report = make_report(replace(KEPT, calm=[Period(1, 0, 0.0)]), run(), [], MINERS)
    assert broken(report) == ["0.0%"]


def test_the_cpu_time_of_restarts_does_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("fedgpt2.tools.chaos.report.usable_cores", lambda: 2)
    observed = replace(KEPT, disturbed=[Period(3, 6, 4.4)], restarts=[0.5, 0.3])
    report = make_report(observed, run(), [], MINERS)
    assert (report.holds, report.restarts, report.restart_seconds) == (True, 2, 0.8)


def test_a_lost_contribution() -> None:
    report = make_report(KEPT, run(), [receipt("f" * 64)], MINERS)
    assert broken(report) == ["round 3: miner-1"]


def test_only_a_fault_of_its_own_machine_excuses_blame() -> None:
    blamed = {number: miner_record("a", reason="late", detail="too slow") for number in (4, 6)}
    report = make_report(replace(KEPT, disturbed=[Period(3, 6, 1.0)]), run(blamed), [], MINERS)
    assert broken(report) == ["round 6: miner-1: late: too slow"]


def test_a_network_fault_is_no_blame() -> None:
    away = {3: miner_record("a", reason="unreachable", fault="NETWORK", status="failed")}
    assert make_report(replace(KEPT, disturbed=[Period(3, 6, 1.0)]), run(away), [], MINERS).holds


def test_a_miner_that_is_missing_at_the_end() -> None:
    gone = {number: miner_record("a", reason="late", fault="NETWORK", status="failed") for number in (7, 8)}
    assert broken(make_report(KEPT, run(gone), [], MINERS)) == ["miner-1"]


def test_late_rounds_and_crashes() -> None:
    report = make_report(replace(KEPT, late=["round 4: 13.0 s"], crashes=["miner-2 ended with 1"]), run(), [], MINERS)
    assert broken(report) == ["round 4: 13.0 s", "miner-2 ended with 1"]
    assert not report.holds


def test_a_long_recovery_does_not_dilute_the_loss() -> None:
    periods = {"calm": [Period(1, 2, 2.0, 2.0)], "disturbed": [Period(3, 6, 4.0, 4.2)]}
    observed = replace(KEPT, takeovers=1, **periods)
    assert make_report(replace(observed, planned_seconds=4.2), run(), [], MINERS).holds
    assert broken(make_report(replace(observed, planned_seconds=2.0), run(), [], MINERS)) == ["90.0%"]
