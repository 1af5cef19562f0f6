"""The benchmark for real GPUs, with tiny models on the CPU."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks import ROOT
from benchmarks.gpu import founding
from benchmarks.gpu.everything import run_part
from benchmarks.gpu.inputs import FEW, Inputs
from benchmarks.gpu.ours import steady_speed
from benchmarks.gpu.programs import Program, empty_folder
from benchmarks.gpu.results import Result, Results, Speed
from benchmarks.gpu.rivals.batches import Document, passes_of, steps_of, tokens_in
from benchmarks.gpu.rivals.loop import Loop
from benchmarks.gpu.rivals.order import FLAT, PADDED, Order
from benchmarks.gpu.rows import ROWS, TINY, tiny
from benchmarks.gpu.table import page
from benchmarks.gpu.theirs import Entry, groups_of, steps_like
from benchmarks.gpu.verdicts import seconds_to, verdicts


def documents_of_many_lengths() -> list[Document]:
    return [Document(np.zeros(length, np.int64), 1) for length in np.random.default_rng(0).integers(20, 400, 500)]


def timed(rate: float, step: int = 8192, **figures) -> Result:
    return Result(speeds=[Speed(tokens_per_second=rate, step=step)], **figures)


def record(steps: range, tokens: int, wait: float, evaluate: float = 0.0) -> dict:
    seconds = {"total": wait + evaluate, "wait": wait, "evaluate": evaluate, "snapshot": 0.0, "checkpoint": 0.0}
    return {"tokens": tokens, "seconds": seconds, "miners": [{"detail": f"direct steps {steps[0]} to {steps[-1]}"}]}


def bench(folder: Path, *arguments: str, **variables: str) -> dict:
    """Run the benchmark with tiny models and without compiling, and return its JSON."""
    command = [sys.executable, "-m", "benchmarks.gpu", *arguments, "--tiny", "--json", "--timed-seconds", "0.01"]
    command += ["--work", str(folder / "work"), "--out", str(folder / "out")]
    variables |= {"PYTHONPATH": str(ROOT / "src"), "CUDA_VISIBLE_DEVICES": "", "TORCH_COMPILE_DISABLE": "1"}
    variables |= {"OMP_NUM_THREADS": "1", "FEDGPT2_RUN__THREADS": "1"}
    ran = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert ran.stdout, ran.stderr
    return json.loads(ran.stdout)


def test_the_rivals_steps_grow_as_ours_and_end_with_their_tokens() -> None:
    assert steps_like([(1, 100), (2, 600)], tokens=1100, usual=999) == [100, 300, 300, 300, 100]
    assert steps_like([], tokens=250, usual=100) == [100, 100, 50]


@pytest.mark.parametrize("layout", [PADDED, FLAT])
def test_steps_have_the_sizes_asked_for(layout: str) -> None:
    sizes = list(range(1000, 9000, 50))
    tokens = [tokens_in(step) for step in steps_of(documents_of_many_lengths(), sizes, layout)]
    assert tokens == pytest.approx(sizes, abs=800)
    assert sum(tokens) == pytest.approx(sum(sizes), abs=400)


def test_padded_steps_have_little_padding() -> None:
    steps = list(steps_of(documents_of_many_lengths(), [8192] * 64, PADDED))
    computed = sum(len(step) * max(len(each.tokens) for each in step) for step in steps)
    assert computed < 1.05 * sum(map(tokens_in, steps))


def test_passes_keep_every_document_once() -> None:
    step = documents_of_many_lengths()[:40]
    passes = passes_of(step, 2000)
    assert [id(each) for part in passes for each in part] == [id(each) for each in step]
    assert max(map(tokens_in, passes)) < 2400


def test_our_steady_rate_is_that_of_the_last_rounds_without_padding_and_evaluations() -> None:
    slow = [record(range(1, 11), 10_000, wait=5.0)] * 10
    fast = [record(range(101, 111), 80_000, wait=5.0), record(range(111, 121), 80_000, wait=5.0, evaluate=2.0)]
    speed = steady_speed([*slow, *fast], real_share=0.9)
    assert (speed.tokens_per_second, speed.step) == (pytest.approx(14_400), 7200)


def test_rivals_share_a_card_only_as_far_as_its_memory_and_the_cores_allow() -> None:
    entries = [Entry(ROWS[name], "plain", 1e-3) for name in ("lora-8b", "lora-8b", "lora-1b", "lora-135m")]
    assert [len(group) for group in groups_of(entries, gb=100, cores=16)] == [4]
    assert [len(group) for group in groups_of(entries, gb=100, cores=3)] == [3, 1]
    assert [len(group) for group in groups_of(entries, gb=10, cores=16)] == [1, 1, 2]


def test_we_are_compared_with_the_fastest_rival_at_our_step_size() -> None:
    programs = {"ours": timed(300), "plain": timed(100), "liger": timed(140), "compiled": timed(900, step=32_768)}
    (verdict,) = verdicts(ROWS["lora-1b"], programs)
    assert verdict.holds
    assert verdict.text.startswith("2.14 times the tokens a second of liger")
    (verdict,) = verdicts(ROWS["lora-1b"], {"ours": timed(9000), "compiled": programs["compiled"]})
    assert not verdict.holds


@pytest.mark.parametrize("theirs", [{"loss_before": 9.0}, {"loss_after": 4.0}, {"whole_seconds": 50.0}])
def test_speed_does_not_make_up_for_another_loss_or_a_longer_command(theirs: dict) -> None:
    ours = {"tokens": 1000, "loss_before": 10.0, "loss_after": 5.0, "whole_seconds": 60.0}
    found = verdicts(ROWS["lora-1b"], {"ours": timed(300, **ours), "plain": timed(100, **ours | theirs)})
    assert [each.holds for each in found].count(False) == 1


def test_pretraining_must_reach_the_best_rates_loss_in_half_its_time() -> None:
    curve = [(10.0, 5.0), (30.0, 3.0), (50.0, 2.0)]
    assert (seconds_to(4.0, curve), seconds_to(1.0, curve)) == (20.0, None)
    rivals = {"low": Result(loss_after=4.0, whole_seconds=90.0), "best": Result(loss_after=2.5, whole_seconds=70.0)}
    (verdict,) = verdicts(ROWS["pretrain"], {"ours": Result(curve=curve), **rivals})
    assert not verdict.holds
    assert "0.57 of that time" in verdict.text


def test_the_page_names_absent_and_failed_rivals() -> None:
    programs = {"ours": timed(300), "liger": Result(absent=["liger_kernel"]), "unsloth": Result(error="code 1\nwhy")}
    text = page(Results("card", {"lora-1b": programs}))
    assert "liger is absent: liger_kernel is not installed" in text
    assert "unsloth has failed" in text
    assert "why" in text


def test_a_whole_run_of_checked_rounds_pays_a_fixed_pause_in_each_step() -> None:
    batches = founding.scheduled_batches()
    sampled = (batches[0], batches[len(batches) // 2], batches[-1])
    samples = [Speed(tokens_per_second=batch / (batch / 500_000 + 0.1), step=batch) for batch in sampled]
    seconds = np.mean([1 / 500_000 + 0.1 / batch for batch in batches])
    assert batches[0] < batches[-1] / 5
    assert founding.whole_rate(samples, batches) == pytest.approx(1 / seconds)


@pytest.mark.parametrize(
    ("program", "shown", "has_result"),
    [("print('noise\\n## row\\n- MISSED'); exit(1)", "## row\n- MISSED", True), ("exit(2)", "has failed", False)],
)
def test_a_missed_target_is_a_result_but_a_failure_is_not(program: str, shown: str, has_result: bool) -> None:
    section, is_kept = run_part("part", [sys.executable, "-c", program])
    assert shown in section
    assert "noise" not in section
    assert is_kept == has_result


def test_a_program_that_outlasts_its_limit_is_reported_and_ended(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "print('compiling'); input()"]
    with Program(command, empty_folder(tmp_path / "work"), tmp_path / "log", {}) as program:
        assert not program.wait(600, lambda: "compiling" in program.output())
        assert "time limit" in program.error()
        assert program.error().endswith("compiling")
    assert program.has_ended


@pytest.mark.slow
def test_a_rival_without_memory_divides_its_step_and_then_recomputes(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")
    row = tiny(ROWS["full-135m"])
    inputs = Inputs(tmp_path, FEW)
    inputs.make([row])
    order = Order(
        rival="plain",
        is_trial=False,
        model=str(inputs.model(TINY)),
        gpt2=[],
        data=str(inputs.data(row)),
        sequence=128,
        rank=0,
        rate=1e-2,
        layouts=[PADDED],
        steps=[],
        small_pass=128,
    )

    def after_a_step(most_rows: int, most_recomputed_rows: int) -> Loop:
        loop = Loop(order)

        def refuse(_module, arguments) -> None:
            if torch.is_grad_enabled() and len(arguments[0]) > (most_recomputed_rows if loop.recomputes else most_rows):
                raise torch.OutOfMemoryError

        loop.model.lm_head.register_forward_pre_hook(refuse)
        loop.step(loop.documents[:8], PADDED, order.rate)
        return loop

    with torch.random.fork_rng():
        whole, divided, recomputed = after_a_step(8, 8), after_a_step(3, 8), after_a_step(0, 8)
        with pytest.raises(torch.OutOfMemoryError, match="single sequence"):
            after_a_step(0, 0)
    assert (divided.recomputes, recomputed.recomputes) == (False, True)
    assert divided.held_out_loss() == pytest.approx(whole.held_out_loss(), abs=2e-3)
    assert recomputed.held_out_loss() == pytest.approx(whole.held_out_loss(), abs=2e-3)


@pytest.mark.slow
def test_a_row_of_conversations_from_end_to_end(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "unsloth.py").write_text("raise RuntimeError('no kernel image')")
    only = ("--only", "ours", "plain", "unsloth")
    found = bench(tmp_path, "lora-135m", *only, BENCH_GPU_UNSLOTH_PYTHONPATH=str(broken))

    ours, plain, unsloth = (found["rows"]["lora-135m"][name] for name in only[1:])
    assert unsloth["error"].endswith("RuntimeError: no kernel image")
    assert 0.7 < ours["real_share"] < 1
    assert plain["tokens"] == pytest.approx(ours["tokens"], rel=0.05)
    assert plain["loss_before"] == pytest.approx(ours["loss_before"], abs=1e-3)
    assert {speed["layout"] for speed in plain["speeds"]} == {PADDED, FLAT}
    for each in (ours, plain):
        assert each["loss_after"] < each["loss_before"]
        assert 0 < each["first_step_seconds"] < each["whole_seconds"]
    assert len(found["verdicts"]["lora-135m"]) == 4
    kept = {path.name for path in (tmp_path / "out").iterdir()}
    assert {"results.json", "table.md", "lora-135m.ours.rounds.jsonl", "lora-135m.plain.log"} <= kept


@pytest.mark.slow(ci=False)
def test_pretraining_from_end_to_end_in_two_calls(tmp_path: Path) -> None:
    bench(tmp_path, "pretrain", "--only", "ours")
    found = bench(tmp_path, "pretrain", "--only", "rivals", "--rates", "0.01")
    ours, rival = (found["rows"]["pretrain"][name] for name in ("ours", "compiled-0.01"))
    assert rival["tokens"] == pytest.approx(12_000, rel=0.05)
    assert rival["loss_before"] == pytest.approx(ours["loss_before"], abs=0.2)
    assert rival["loss_after"] < rival["loss_before"]
    assert "the loss" in found["verdicts"]["pretrain"][-1]["text"]


@pytest.mark.slow(ci=False)
@pytest.mark.timeout(3600)
def test_the_founding_commands_and_a_site_from_end_to_end_on_the_emulator(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "benchmarks.gpu.everything", "--tiny", "--only", "founding", "site"]
    command += ["--work", str(tmp_path / "work"), "--out", str(tmp_path / "out")]
    variables = {"PYTHONPATH": os.pathsep.join([str(ROOT / "tests" / "gpu" / "everywhere"), str(ROOT / "src")])}
    ran = subprocess.run(command, cwd=ROOT, env=os.environ | variables, capture_output=True, text=True, check=False)
    assert "Emulated GPU" in ran.stdout, ran.stderr
    assert "has failed" not in ran.stdout, ran.stderr
    assert "of the tokens a second of train" in ran.stdout
    assert "times the rate of Opacus" in ran.stdout
