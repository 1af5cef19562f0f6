"""`fedgpt2 simulate --sweep`: which simulations run, and what is written about them."""

import json
from pathlib import Path

import pytest
from pyarrow import csv, parquet

from fedgpt2.cli.command_settings import SimulateSettings
from fedgpt2.cli.main import main
from fedgpt2.cli.parsing import parse
from fedgpt2.cli.simulate_files import Labelled, write_files
from fedgpt2.cli.simulate_sweep import variants
from fedgpt2.errors import UsageError


def planned(*words: str) -> list[tuple[object, ...]]:
    settings = parse(SimulateSettings(), ["--sweep", *words], prog="fedgpt2 simulate")
    return [tuple(variant.values.items()) for variant in variants(settings)]


def test_every_combination_is_a_simulation() -> None:
    assert planned("attack=alie,ipm", "optimizer.lr=0.5,1") == [
        (("attack", attack), ("optimizer.lr", lr)) for attack in ("alie", "ipm") for lr in (0.5, 1.0)
    ]


@pytest.mark.parametrize(
    ("word", "why"),
    [
        ("attack", "such as aggregation.rule=default,median"),
        ("attakc=alie", "did you mean attack?"),
        ("run.dir=a,b", "no setting that can be swept"),
        ("miners=many", "not a whole number"),
    ],
)
def test_a_wrong_sweep_is_refused(word: str, why: str) -> None:
    with pytest.raises(UsageError) as refusal:
        planned(word)
    assert why in str(refusal.value)


@pytest.mark.parametrize("more", [[], ["--emulate.speed", "1000", "--emulate.speeds", "1", "0.5"]])
def test_the_process_of_a_variant_gets_its_settings(more: list[str]) -> None:
    (variant,) = variants(parse(SimulateSettings(), [*more, "--sweep", "miners=2"], prog=""))
    assert parse(SimulateSettings(), variant.flags(), prog="").config() == variant.config


@pytest.mark.slow(ci=False)
def test_a_sweep_gives_the_results_of_single_simulations(
    words: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    small = ["--model.preset", "tiny", "--run.threads", "1", "--run.eval_every", "1", "--run.eval_windows", "4"]
    small += ["--data.source", f"text:{words}", "--data.cache", str(words.parent), "--data.seq_len", "32"]
    small += ["--data.windows", "1", "--data.max_slots", "8", "--data.max_pages", "1", "--miners", "3", "--rounds", "2"]
    out = tmp_path / "rounds.parquet"
    assert main(["simulate", *small, "--sweep", "run.seed=1,2", "--out", str(out), "--json"]) == 0
    swept = json.loads(capsys.readouterr().out)
    assert main(["simulate", *small, "--run.seed", "2", "--json"]) == 0
    assert swept[1]["sweep"] == {"run.seed": 2}
    assert swept[1]["val_loss"] == json.loads(capsys.readouterr().out)["val_loss"]
    table = parquet.read_table(out)
    assert table["run.seed"].to_pylist() == [1, 1, 2, 2]
    assert table["val_loss"].to_pylist() == swept[0]["val_loss"] + swept[1]["val_loss"]


def test_rounds_as_csv_and_a_picture(tmp_path: Path) -> None:
    rows = [{"round": 1, "val_loss": None}, {"round": 2, "val_loss": 6.5}]
    result = Labelled({"attack": "alie"}, {"rounds": rows, "unigram_loss": 6.7})
    write_files([result], str(tmp_path / "a.csv"), str(tmp_path / "a.svg"))
    assert csv.read_csv(tmp_path / "a.csv").to_pylist()[1] == {"attack": "alie", "round": 2, "val_loss": 6.5}
    assert "<svg" in (tmp_path / "a.svg").read_text()
