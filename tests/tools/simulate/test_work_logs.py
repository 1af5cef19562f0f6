"""Whole rounds with work logs: honest miners are paid in full with any codec, and cheats are not."""

from dataclasses import replace

import pytest

import fedgpt2
from fedgpt2.tools.simulate.attacks.base import Logged, LoggedAttack
from fedgpt2.tools.simulate.program import simulate

ROUNDS = 4


class Records(fedgpt2.Observer):
    def __init__(self):
        self.all = []

    def round_done(self, record):
        self.all.append(record)


@pytest.fixture
def run(small):
    """Returns the last records of the honest and of the hostile miners, and all checks. Every log is checked."""

    def run(send=None, **settings):
        usual = {"model": {"preset": "2x2x32x16", "vocabulary": 300}, "data": {"windows": 12}, "rounds": ROUNDS}
        config, seen = small(**usual | settings), Records()
        config = replace(config, ranking=replace(config.ranking, rule="verified", tokens=10_000))
        result = simulate(config, seen, attack=send and (lambda: LoggedAttack(send)))
        hostile = {each.hotkey for each in result.miners if each.hostile}
        sides = ([it for it in seen.all[-1].miners if (it.hotkey in hostile) is side] for side in (False, True))
        return *sides, [check for record in seen.all for check in record.evidence.checks or ()]

    return run


def share(miner):
    return miner.verified_tokens / (ROUNDS * miner.tokens)


@pytest.mark.slow
@pytest.mark.parametrize("profile", ["loopback", "lan"])
def test_honest_work_is_verified_in_full(run, profile):
    honest, _, checks = run(codec={"profile": profile})
    assert [share(miner) for miner in honest] == [1.0] * 4
    assert len(checks) == 4 * ROUNDS
    assert not any(check.steps for check in checks)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "most"),
    [
        pytest.param("log_quarter", 0.25, marks=pytest.mark.slow(ci=False)),
        ("log_half", 0.5),
        ("log_no_embedding", 0.9),
        ("log_half_windows", 0.5),
        ("log_repeated", 0.5),
    ],
)
def test_a_false_log_earns_less_than_its_computing(run, attack, most):
    honest, (cheat,), _ = run(attack=attack, byzantine=1)
    assert share(cheat) < most
    assert min(map(share, honest)) == 1.0


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.0, 1e-6, -1.0])
def test_an_honest_log_beside_a_worthless_answer_is_not_paid(run, factor):
    def send(view):
        row, log = view.work(0, None)
        return [Logged(factor * row, log)]

    _, (cheat,), _ = run(send, byzantine=1)
    assert (cheat.pay, cheat.weight) == (0.0, 0.0)


@pytest.mark.slow
def test_a_missing_log_is_the_miners_fault(run):
    _, (miner,), _ = run(lambda view: [Logged(view.work(0, None).row, None)], byzantine=1, rounds=1)
    assert (miner.status, miner.fault, miner.reason) == ("refused", "MINER", "bad_message")
    assert "work log" in miner.detail


@pytest.mark.slow
def test_miners_without_a_log_are_paid_by_their_traces(run):
    honest, _, checks = run(gradient={"log": "off"})
    assert not checks
    assert all(miner.pay for miner in honest)
