"""The advice of the notices about small orders is followed, and the orders grow."""

import pytest

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.round_record import Evidence, PlanRecord, Trace
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.validator.notices.rounds import Watch
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.round_plan import Request, plan_for
from fedgpt2.validator.plan.run_sizes import run_for
from fedgpt2.validator.plan.schedule import round_tokens
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.startup import open_text
from tests.support.records import miner_record, round_record
from tests.validator.plan.test_gradient_orders import A100, full_batch, run, windows
from tests.validator.plan.test_schedule import flags


def said(config: ValidatorConfig, plans) -> str:
    lines = []
    watch = Watch(config, Lines(lines.append))
    for number, plan in enumerate(plans, 1):
        miners = [miner_record(hotkey, tokens=count * 1024) for hotkey, count in plan.windows.items()]
        watch.round_done(round_record(number, miners, plan=plan.record))
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("given", "speeds", "advice", "followed"),
    [
        ("--optimizer.batch 64k", [A100] * 2, "a larger --optimizer.batch", "--optimizer.batch 512k"),
        ("", [1000, 1000, 32000, 32000, 99000], "use --aggregation.rule mean", "--aggregation.rule mean"),
        ("--round.deadline 3", [A100] * 2, "--round.deadline; raise it", "--round.deadline 30"),
    ],
)
def test_miners_that_wait_get_more_text(given, speeds, advice, followed):
    before, after = (run(full_batch(flags(line)), speeds, 14) for line in (given, f"{given} {followed}"))
    assert advice in said(full_batch(flags(given)), [plan for plan, _ in before])
    assert after[-1][0].record.computing > before[-1][0].record.computing + 0.1


def test_short_rounds_get_no_advice_to_raise_a_long_deadline():
    plan = Plan({"a": 8}, PlanRecord(limit="deadline", seconds=1.0, computing=0.5))
    assert "--round.deadline" in said(flags("--round.deadline 3"), [plan] * 30)
    assert "--round.deadline" not in said(flags("--round.deadline 600"), [plan] * 30)


def test_a_miner_alone_is_not_said_to_wait_for_slower_ones():
    record = PlanRecord(limit="share", seconds=1.0, computing=0.5)
    assert "--aggregation.rule" in said(flags(""), [Plan({"a": 2, "b": 1}, record)] * 30)
    assert "--aggregation.rule" not in said(flags(""), [Plan({"a": 2}, record)] * 30)


def test_fewer_slots_have_more_of_a_small_text_for_a_miner_that_reads_no_epochs(tmp_path):
    def plan(more):
        config = flags(f"--model.preset tiny --data.source sample --data.cache {tmp_path} --data.windows 5000 {more}")
        corpus = open_text(config)
        try:
            return config, plan_for(config, Workload(), Supply(corpus, {"a": 0}), Request(1))
        finally:
            corpus.close()

    config, small = plan("")
    assert "lower --data.max_slots to the number of miners" in said(config, [small])
    assert windows(plan("--data.max_slots 1")[1]) > windows(small)


def test_the_small_first_steps_of_fine_tuning_get_no_advice():
    config = flags("--model.init x")
    assert "--optimizer.batch" not in said(config, [plan for plan, _ in run(config, [A100] * 2, 8)])


@pytest.mark.parametrize(
    ("given", "pay", "notices", "codec"),
    [
        ("--codec.gradient int4", [0.0] * 20, 1, True),
        ("--codec.gradient bf16 --data.windows 64", [0.0] * 20, 1, False),
        ("--codec.gradient bf16", [0.0] * 20, 1, False),
        ("--codec.gradient int4", [0.0] * 7 + [1.0] + [0.0] * 7, 0, False),
        ("--codec.gradient int4", [None] * 20, 0, False),  # not audited
    ],
)
def test_audits_that_verify_nobody_get_one_notice(given, pay, notices, codec):
    config, lines = flags(given), []
    watch, trace = (
        Watch(config, Lines(lines.append)),
        Trace(hotkey="a", layer=0, spans=8, span=8, share=0, trials=1, sigmas=0),
    )
    for number, own in enumerate(pay, 1):
        evidence = Evidence(rule=config.ranking, traces=() if own is None else (trace,))
        watch.round_done(round_record(number, [miner_record("a", pay=own), miner_record("b")], evidence=evidence))
    size = "--data.windows" if "--data.windows" in given else "--optimizer.batch"
    assert sum(f"lower {size}" in line for line in lines) == notices
    assert any("--codec.gradient bf16" in line for line in lines) == codec


@pytest.mark.parametrize(("length", "planned_for"), [("", 0), ("--tokens 10M", 5 * 10**6)])
def test_only_a_run_with_a_length_is_planned_for_a_later_batch(words, tmp_path, length, planned_for):
    config = flags(f"--model.preset tiny --data.source {words} --data.cache {tmp_path} {length}")
    corpus = open_text(config)
    batch = run_for(config, Workload(), corpus).batch
    corpus.close()
    assert batch == round_tokens(config, planned_for)
    assert round_tokens(config, 0) < round_tokens(config, 5 * 10**6)
