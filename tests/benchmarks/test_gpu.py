"""The benchmark for real GPUs, with tiny models on the CPU."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from torch.utils.flop_counter import FlopCounterMode

from benchmarks import ROOT
from benchmarks.gpu import founding, ours
from benchmarks.gpu.bench import Bench, bench_parser
from benchmarks.gpu.everything import run_part
from benchmarks.gpu.products import bare_speed, matrices_of
from benchmarks.gpu.programs import Program, empty_folder
from benchmarks.gpu.results import COLD, WARM, Result, Results, Speed
from benchmarks.gpu.rivals.order import FLAT, PADDED
from benchmarks.gpu.rows import ROWS, tiny
from benchmarks.gpu.table import page
from benchmarks.gpu.theirs import Entry, groups_of, steps_like
from benchmarks.gpu.verdicts import seconds_to, verdicts


def timed(rate: float, step: int = 8192, **figures) -> Result:
    return Result(speeds=[Speed(tokens_per_second=rate, step=step)], **figures)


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


def test_rivals_share_a_card_only_as_far_as_its_memory_and_the_cores_allow() -> None:
    entries = [Entry(ROWS[name], "plain", 1e-3) for name in ("lora-8b", "lora-8b", "lora-1b", "lora-135m")]
    assert [len(group) for group in groups_of(entries, gb=100, cores=16)] == [4]
    assert [len(group) for group in groups_of(entries, gb=100, cores=3)] == [3, 1]
    assert [len(group) for group in groups_of(entries, gb=10, cores=16)] == [1, 1, 2]


def test_static_shapes_are_compiled_with_whole_steps_and_need_their_memory() -> None:
    rivals = ("plain", "compiled", "graphed")
    assert [Entry(ROWS["lora-1b"], each, 1e-3).is_static for each in rivals] == [False, False, True]
    assert [Entry(ROWS["full-135m"], each, 1e-3).is_static for each in rivals] == [False, True, True]
    entries = [Entry(ROWS["lora-1b"], each, 1e-3) for each in rivals]
    assert [len(group) for group in groups_of(entries, gb=16, cores=16)] == [2, 1]


def test_the_rate_is_that_of_the_warm_run_and_the_whole_time_that_of_the_cold_one() -> None:
    programs = {
        COLD: timed(90, tokens=1000, whole_seconds=70.0),
        WARM: timed(135, tokens=1000, whole_seconds=40.0),
        "graphed": timed(100, tokens=1000, whole_seconds=60.0),
    }
    assert verdicts(ROWS["lora-1b"], programs) == [
        (True, "ours-warm has 1.35 times the tokens a second of graphed; the target is 1.3"),
        (False, "from empty caches, our command takes 70 s, and graphed 60 s"),
    ]
    failure, rate, _ = verdicts(ROWS["lora-1b"], programs | {WARM: Result(error="exit code 1")})
    assert failure == (False, "ours-warm has failed")
    assert rate.text.startswith("ours-cold has 0.90 times")


def test_the_page_gives_the_stage_and_the_share_of_the_bare_products() -> None:
    warm = Result(speeds=[Speed(tokens_per_second=300, step=8192, stage="compiled", replayed=0.75)])
    programs = {COLD: timed(100), WARM: warm, "plain": timed(50)}
    text = page(Results("card", {"lora-1b": programs}, {"lora-1b": Speed(tokens_per_second=500, step=8192)}))
    table = [[cell.strip() for cell in line.split("|")[1:6]] for line in text.splitlines() if line.startswith("|")]
    assert table[2:] == [
        [COLD, "100", "20%", "8,192", ""],
        [WARM, "300", "60%", "8,192", "compiled, 75% graphs"],
        ["plain", "50", "10%", "8,192", ""],
        ["bare products", "500", "100%", "8,192", ""],
    ]


@pytest.mark.parametrize(("name", "weights"), [("lora-135m", 134.5e6), ("lora-8b", 7505e6), ("pretrain", 123.6e6)])
def test_the_bare_products_have_the_published_matrices(name: str, weights: float) -> None:
    matrices = matrices_of(ROWS[name], 8192, target_share=0.5)
    assert sum(each.inputs * each.outputs * each.count for each in matrices) == pytest.approx(weights, rel=1e-3)
    assert [each.tokens for each in matrices] == [8192] * 4 + [4096]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "products"), [("lora-135m", 2), ("full-135m", 3)])
def test_only_a_trained_matrix_has_a_product_for_its_own_gradient(name: str, products: int) -> None:
    row = tiny(ROWS[name])
    with FlopCounterMode(display=False) as counter:
        speed = bare_speed(row, 64, 0.5, "cpu", seconds=1e-9)
    forward = sum(2 * np.prod(each) for each in matrices_of(row, 64, 0.5))
    assert counter.get_total_flops() == 3 * products * forward  # two passes come before the timed one
    assert speed.step == 64


def test_we_are_compared_with_the_fastest_rival_at_our_step_size() -> None:
    programs = {COLD: timed(300), "plain": timed(100), "liger": timed(140), "compiled": timed(900, step=32_768)}
    (verdict,) = verdicts(ROWS["lora-1b"], programs)
    assert verdict.holds
    assert verdict.text.startswith("ours-cold has 2.14 times the tokens a second of liger")
    (verdict,) = verdicts(ROWS["lora-1b"], {COLD: timed(9000), "compiled": programs["compiled"]})
    assert not verdict.holds


@pytest.mark.parametrize("theirs", [{"loss_before": 9.0}, {"loss_after": 4.0}, {"whole_seconds": 50.0}])
def test_speed_does_not_make_up_for_another_loss_or_a_longer_command(theirs: dict) -> None:
    ours = {"tokens": 1000, "loss_before": 10.0, "loss_after": 5.0, "whole_seconds": 60.0}
    found = verdicts(ROWS["lora-1b"], {COLD: timed(300, **ours), "plain": timed(100, **ours | theirs)})
    assert [each.holds for each in found].count(False) == 1


def test_pretraining_must_reach_the_best_rates_loss_in_half_its_time() -> None:
    curve = [(10.0, 5.0), (30.0, 3.0), (50.0, 2.0)]
    assert (seconds_to(4.0, curve), seconds_to(1.0, curve)) == (20.0, None)
    rivals = {"low": Result(loss_after=4.0, whole_seconds=90.0), "best": Result(loss_after=2.5, whole_seconds=70.0)}
    (verdict,) = verdicts(ROWS["pretrain"], {COLD: Result(curve=curve), **rivals})
    assert not verdict.holds
    assert "0.57 of that time" in verdict.text


def test_the_page_names_absent_and_failed_rivals() -> None:
    programs = {COLD: timed(300), "liger": Result(absent=["liger_kernel"]), "unsloth": Result(error="code 1\nwhy")}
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
def test_the_warm_run_finds_what_the_cold_one_has_compiled(tmp_path: Path, monkeypatch) -> None:
    out = tmp_path / "out"
    code = "import os; cache = os.environ['TORCHINDUCTOR_CACHE_DIR']; print(os.path.exists(cache));"
    code += "os.makedirs(cache, exist_ok=True)"
    start = ours.start
    monkeypatch.setattr(ours, "start", lambda bench, name, _, variables: start(bench, name, ["-c", code], variables))
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))  # the user's own cache is not empty
    bench = Bench.of(bench_parser("").parse_args(["--tiny", "--work", str(tmp_path / "work"), "--out", str(out)]))
    row = tiny(ROWS["lora-135m"])

    ours.train_twice(bench, row, is_quick=False)
    assert [(out / f"{row.name}.{name}.log").read_text() for name in (COLD, WARM)] == ["False\n", "True\n"]
    assert not list(bench.work.iterdir())


@pytest.mark.slow
def test_a_row_of_conversations_from_end_to_end(tmp_path: Path) -> None:
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "unsloth.py").write_text("raise RuntimeError('no kernel image')")
    only = ("--only", "ours", "plain", "unsloth")
    found = bench(tmp_path, "lora-135m", *only, BENCH_GPU_UNSLOTH_PYTHONPATH=str(broken))

    ours, warm, plain, unsloth = (found["rows"]["lora-135m"][name] for name in (COLD, WARM, *only[2:]))
    assert warm["tokens"] == ours["tokens"]
    assert found["products"]["lora-135m"]["step"] == warm["speeds"][0]["step"]
    assert unsloth["error"].endswith("RuntimeError: no kernel image")
    assert 0.7 < ours["real_share"] < 1
    assert plain["tokens"] == pytest.approx(ours["tokens"], rel=0.05)
    assert plain["loss_before"] == pytest.approx(ours["loss_before"], abs=1e-3)
    assert {speed["layout"] for speed in plain["speeds"]} == {PADDED, FLAT}
    for each in (ours, warm, plain):
        assert each["loss_after"] < each["loss_before"]
        assert 0 < each["first_step_seconds"] < each["whole_seconds"]
    assert len(found["verdicts"]["lora-135m"]) == 4
    kept = {path.name for path in (tmp_path / "out").iterdir()}
    assert {"results.json", "table.md", "lora-135m.ours-cold.rounds.jsonl", "lora-135m.plain.log"} <= kept


@pytest.mark.slow(ci=False)
def test_pretraining_from_end_to_end_in_two_calls(tmp_path: Path) -> None:
    bench(tmp_path, "pretrain", "--only", "ours")
    found = bench(tmp_path, "pretrain", "--only", "rivals", "--rates", "0.01")
    ours, *rivals = (found["rows"]["pretrain"][name] for name in (COLD, "compiled-0.01", "graphed-0.01"))
    assert all(each["speeds"] for each in rivals)
    (rival,) = (each for each in rivals if "tokens" in each)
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
