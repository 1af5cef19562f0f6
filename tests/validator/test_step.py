"""From admitted contributions to new weights: by which rule, through which gate, and why not."""

import pytest
import torch

from fedgpt2.config import Aggregation
from fedgpt2.errors import UsageError
from fedgpt2.validator.aggregation.registry import RULES, quorum, rule_of, terms
from fedgpt2.validator.step.loss_gate import try_step
from fedgpt2.validator.step.update import Step

from .conftest import MINERS, gone, named, nan, noisy, run_row, with_settings


@pytest.mark.parametrize(
    ("asked", "faults", "rule", "f"),
    [
        (1, 0, "clipped_mean", 0),
        (3, 1, "clipped_mean", 0),
        (4, 0, "default", 1),
        (4, 1, "default", 0),
        (12, 1, "default", 2),
    ],
)
def test_the_default_needs_four_miners_and_counts_those_caught(asked, faults, rule, f):
    assert (terms("default", asked, faults).rule, terms("default", asked, faults).f) == (rule, f)


def test_the_mean_trusts_everybody_and_the_others_do_not():
    assert terms("mean", 12, 0).f == 0
    assert all(terms(rule, 12, 0).f == 3 for rule in RULES.names if rule != "mean")


@pytest.mark.parametrize(
    ("rule", "asked", "share", "wanted"),
    [
        ("default", 12, 0.75, 10),
        ("default", 12, 1.0, 12),
        ("default", 3, 0.5, 2),
        ("mean", 12, 0.75, 9),
        ("krum", 4, 0.0, 4),
        ("mean", 25, 0.28, 7),  # 7.000000000000001 by floats
        ("mean", 3, 0.34, 2),
    ],
)
def test_a_quorum_is_never_too_few_for_the_rule(rule, asked, share, wanted):
    assert quorum(rule, asked, share) == wanted
    assert terms(rule, asked, 0).least <= wanted


def test_an_unknown_rule_is_named_with_those_there_are():
    with pytest.raises(UsageError, match=r"--aggregation.rule averages: no such rule; one of mean, default, "):
        rule_of("averages")


async def test_by_default_four_miners_have_the_robust_rule(running, config):
    behaviours = {hotkey: noisy(i) for i, hotkey in enumerate(MINERS[:4])}
    with running(with_settings(config, aggregation={"rule": "default"}), behaviours) as run:
        row = await run_row(run, 1, 0)
    assert (row["rule"], row["f"], row["applied"]) == ("default", 1, True)
    assert sum(miner["weight"] for miner in row["miners"]) == pytest.approx(1.0, rel=0.05)
    assert [miner["cluster"] for miner in row["miners"]] == [0, 1, 2, 3]


async def test_with_one_of_four_missing_the_step_is_taken_and_only_its_own_fault_lowers_f(running, config):
    config = with_settings(config, aggregation={"rule": "default"})
    rows = []
    for missing in (gone, nan):
        behaviours = {**{hotkey: noisy(i) for i, hotkey in enumerate(MINERS[:4])}, MINERS[1]: missing}
        with running(with_settings(config, run={"dir": f"{config.run.dir}-{missing.__name__}"}), behaviours) as run:
            rows.append(await run_row(run, 1, 0))
    assert [(row["f"], row["applied"], row["reason"]) for row in rows] == [
        (1, True, None),
        (0, True, None),
    ]
    assert rows[0]["model"] != rows[0]["parent"]


async def test_one_gradient_under_two_hotkeys_is_one_cluster_with_one_vote(running, config):
    behaviours = {hotkey: noisy(i) for i, hotkey in enumerate(MINERS[:4])}

    def copied(issued):
        result = noisy(0)(issued)
        torch.frombuffer(result.received.data, dtype=torch.float32)[0] += 1e-5  # so that the bodies differ
        return named(issued, result)

    behaviours[MINERS[3]] = copied
    with running(with_settings(config, aggregation={"rule": "default"}), behaviours) as run:
        miners = (await run_row(run, 1, 0))["miners"]
    assert [miner["cluster"] for miner in miners] == [0, 1, 2, 0]
    assert miners[0]["weight"] == pytest.approx(miners[3]["weight"], rel=1e-3)
    assert miners[0]["weight"] + miners[3]["weight"] <= 0.501  # three votes, of which each mixes with its nearest


async def test_by_default_fewer_than_four_have_the_clipped_mean(running, config):
    behaviours = {MINERS[0]: noisy(0, 1e-3), MINERS[1]: noisy(1, 1e-3), MINERS[2]: noisy(2, 1.0)}
    with running(with_settings(config, aggregation={"rule": "default"}), behaviours) as run:
        row = await run_row(run, 1, 0)
    assert (row["rule"], row["f"], row["applied"]) == ("clipped_mean", 0, True)
    weights = [miner["weight"] for miner in row["miners"]]
    assert weights[:2] == pytest.approx([1 / 3, 1 / 3], rel=0.01)
    assert weights[2] == pytest.approx(1 / 3000, rel=0.01)
    assert row["norm"] < 1.0  # the long one is no longer than the others


@pytest.mark.parametrize(
    ("after", "share", "reason", "applied"),
    [
        ((9.0,), 1.0, None, True),
        ((10.04,), 1.0, None, True),
        ((10.2, 10.01), 0.5, "halved", True),
        ((10.2, 10.06, 10.06, 10.05), 0.125, "halved", True),
        ((10.2, 10.06, 10.06, 10.06), 0.0, "loss_gate", False),
        ((float("nan"), float("inf"), 99.0, float("nan")), 0.0, "loss_gate", False),
    ],
)
def test_the_gate_lets_pass_what_does_no_harm(after, share, reason, applied):
    losses = dict(zip((8.0, 4.0, 2.0, 1.0), after, strict=False))  # by learning rate; no other may be tried
    step = try_step(Aggregation(gate=True, tolerance=0.05), losses.pop, lr=8.0, before=10.0)
    assert not losses
    assert (step.applied, step.reason, step.lr) == (applied, reason, share * 8.0)
    assert (step.gate.before, step.gate.share) == (10.0, share)
    assert step.gate.after == (after[-1] if after[-1] < 99 else None)  # nan is not less


def test_without_the_gate_no_step_is_tried():
    assert try_step(Aggregation(gate=False), pytest.fail, lr=8.0, before=10.0) == Step(applied=True, lr=8.0)


async def test_a_step_that_the_gate_reduces_is_the_step_of_a_lower_learning_rate(running, config, tmp_path):
    async def first_round(lr, tolerance):
        folder = tmp_path / f"{lr} {tolerance}"
        folder.mkdir()
        (folder / "evaluation.key").write_text("ab" * 32)  # so that all runs test on the same windows
        groups = {"aggregation": {"gate": True, "tolerance": tolerance}, "optimizer": {"warmup": 0, "lr": lr}}
        with running(with_settings(config, run={"dir": str(folder)}, **groups), {MINERS[0]: noisy(3)}) as run:
            return await run_row(run, 1, 0)

    lower = await first_round(0.5, 1e9)
    halved = await first_round(1.0, 1.01 * (lower["gate"]["after"] - lower["gate"]["before"]))
    assert (halved["applied"], halved["reason"], halved["lr"], halved["gate"]["share"]) == (True, "halved", 0.5, 0.5)
    assert halved["model"] == lower["model"] != lower["parent"]
    assert [miner["weight"] for miner in halved["miners"]] == [1.0]


async def test_what_the_gate_measures_is_what_the_step_leads_to(running, config):
    config = with_settings(config, aggregation={"gate": True, "tolerance": 1e9}, optimizer={"warmup": 0, "lr": 0.01})
    with running(config, {MINERS[0]: noisy(3)}) as run:
        row = await run_row(run, 1, 0)
        digests = [miner["digest"] for miner in row["miners"]]
        picks = run.corpus.score_picks(run.directory.key, 1, digests, config.run.score_windows)
        windows = run.corpus.score_batch(picks).tokens
        assert (
            run.training.evaluation.loss(windows) == row["gate"]["after"] != row["gate"]["before"] == row["train_loss"]
        )


async def test_a_step_that_ruins_the_model_is_not_taken(running, config):
    config = with_settings(config, aggregation={"gate": True}, optimizer={"warmup": 0, "lr": 10.0})
    with running(config, {MINERS[0]: noisy(3)}) as run:
        before = {key: tensor.clone() for key, tensor in run.training.optimizer.tensors().items()}
        row = await run_row(run, 1, 0)
        after = run.training.optimizer.tensors()
    assert (row["applied"], row["reason"], row["lr"], row["gate"]["share"]) == (False, "loss_gate", 0.0, 0.0)
    assert (row["model"], run.training.optimizer.steps) == (row["parent"], 0)
    assert [miner["weight"] for miner in row["miners"]] == [0.0]
    assert all(torch.equal(before[key], after[key]) for key in before)


@pytest.mark.slow
async def test_a_miner_that_repeats_its_gradient_is_left_out_after_some_rounds(running, config):
    behaviours = {
        hotkey: lambda issued, i=i: noisy(10 * issued.order.round + i)(issued) for i, hotkey in enumerate(MINERS)
    }
    behaviours[MINERS[0]] = noisy(0)
    with running(with_settings(config, aggregation={"rule": "default"}), behaviours) as run:
        rows = [await run_row(run, number, 0) for number in range(1, 13)]
    has_weight = torch.tensor([[miner["weight"] > 0 for miner in row["miners"]] for row in rows])
    # Without audits, the filter also leaves out one of four equal noise vectors in most rounds; chance decides which.
    assert has_weight[:2, 0].any()
    assert has_weight[4:].any(0).tolist() == [False, True, True, True]


async def test_a_typed_bound_on_the_norm_holds(running, config):
    behaviours = {MINERS[0]: noisy(0, scale=1e-3), MINERS[1]: noisy(1, scale=1e-1)}
    with running(with_settings(config, limits={"gradient_norm": 1.0}), behaviours) as run:
        row = await run_row(run, 1)
    assert [miner["reason"] for miner in row["miners"]] == [None, "norm_bound"]


@pytest.mark.parametrize("doubted", range(2))
async def test_of_two_equal_answers_that_of_the_distrusted_miner_is_the_copy(running, config, monkeypatch, doubted):
    monkeypatch.setattr("fedgpt2.validator.leader_role.distrusted", lambda _table, _miners: {MINERS[doubted]})
    with running(config, dict.fromkeys(MINERS[:2], noisy(0))) as run:
        row = await run_row(run, 1)
    assert [miner["hotkey"] for miner in row["miners"] if miner["reason"] == "duplicate"] == [MINERS[doubted]]
