"""A model with added tokens on its way through training, export, `sample` and `evaluate`; and its model card."""

import json
import shutil
import sys
from contextlib import closing

import pytest
import torch

import fedgpt2
from fedgpt2.api.exporting.model_card import show_scores
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.model.scores.score import Score, add_scores
from fedgpt2.run.ledger.ledger import Ledger
from tests.model.pretrained.folders import bare_model
from tests.support.hostile_names import RIVAL, is_harmless

STORY, PAD = 50257, 50258
SCORE = Score("lambada_openai", "acc", 0.3256, 0.0065, 500, 5153, "passages.jsonl", "0.4.13")
ROW = "| lambada_openai | acc | 32.56 ± 0.65 % | first 500 of 5,153 examples in passages.jsonl |"


def simulate(home, rounds, *more):
    flags = f"--miners 1 --rounds {rounds} --data.windows 2 --run.eval_windows 2 --run.threads 1 --ranking.rule off"
    places = ("--run.dir", home / "run", "--data.source", home / "stories.txt", "--data.cache", home / "cache")
    assert main(["simulate", *flags.split(), *map(str, (*places, *more))]) == 0


def add_tokens(folder):
    (folder / "added_tokens.json").write_text(json.dumps({"<|story|>": STORY, "<|pad|>": PAD}))
    (folder / "special_tokens_map.json").write_text('{"pad_token": "<|pad|>"}')


def write_stories(home):
    (home / "stories.txt").write_text("\n\n".join(f"{i}{'<|story|>' * 30}" for i in range(1000)))


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with a run on a text of added tokens, resumed after its initial model was deleted, and its export."""
    home = tmp_path_factory.mktemp("models")
    bare_model(home / "initial", PAD + 1)
    add_tokens(home / "initial")
    write_stories(home)
    simulate(home, 3, "--model.init", home / "initial", "--optimizer.name", "adamw", "--optimizer.lr", 0.2)
    shutil.rmtree(home / "initial")
    simulate(home, 6)
    fedgpt2.export(home / "run", home / "export")
    return home


@pytest.mark.slow
@pytest.mark.parametrize("flag", ["--model", "--run.dir"])
@pytest.mark.parametrize("name", ["run", "export"])
def test_the_model_learns_to_write_an_added_token(home, capsys, flag, name):
    assert main(["sample", flag, str(home / name), "--prompt", "<|story|>", "--tokens", "2", "--temperature", "0"]) == 0
    assert capsys.readouterr().out == "<|story|>" * 3 + "\n"


@pytest.mark.slow
def test_a_run_and_its_export_are_one_model(home):
    run, export = open_any(home / "run"), open_any(home / "export")
    assert torch.equal(run.network.weights.flat, export.network.weights.flat)
    assert [token.id for token in export.settings.added_tokens] == [STORY, PAD]
    assert json.loads((home / "export" / "config.json").read_text())["pad_token_id"] == PAD


@pytest.mark.slow
def test_evaluate_counts_an_added_token_once_and_takes_what_a_small_text_has(home):
    text = fedgpt2.config.DataSource(str(home / "stories.txt"), cache=str(home / "cache"))
    found = fedgpt2.evaluate(home / "export", text, windows=200, seq_len=32, only_held_out=True)
    assert found.tokens < 200 * found.seq_len == 6400
    assert found.bytes / found.tokens > 7  # spelled out, its 9 bytes are 5 tokens


@pytest.mark.slow(ci=False)
def test_a_run_that_began_without_added_tokens_goes_on_without(tmp_path):
    bare_model(tmp_path / "initial", 50304)
    write_stories(tmp_path)
    simulate(tmp_path, 1, "--model.init", tmp_path / "initial")
    add_tokens(tmp_path / "initial")
    simulate(tmp_path, 2, "--model.init", tmp_path / "initial")
    assert open_any(tmp_path / "run").network.shape.vocab_size == STORY


def test_the_card_shows_the_scores_of_the_exported_weights_only(home, tmp_path):
    run = shutil.copytree(home / "run", tmp_path / "run")
    add_scores(run, "0" * 64, [Score("hellaswag", "acc", 0.3, None, 1, 1, "", "0.4.13")])
    for _ in range(2):
        add_scores(run, open_any(run).digest(), [SCORE])
    fedgpt2.backup(run, tmp_path / "backup")
    card = (fedgpt2.export(tmp_path / "backup", tmp_path / "export").path / "README.md").read_text(encoding="utf-8")
    assert (card.count(ROW), card.count("hellaswag")) == (1, 0)
    assert "fine-tuned from `initial`" in card
    assert "license: mit" not in card
    assert "(before training) → " in card


def test_the_card_has_a_miner_s_name_as_code(home, tmp_path):
    name = "<b>`|\u202e www.a.com\n"
    run = shutil.copytree(home / "run", tmp_path / "run")
    with closing(Ledger(run / "ledger.sqlite")) as ledger:
        hotkey = next(ledger.records()).miners[0].hotkey
        ledger.record_name(RIVAL, name)
        ledger.record_name(hotkey, name)
    out = fedgpt2.export(run, tmp_path / "export").path
    (row,) = [line for line in (out / "README.md").read_text(encoding="utf-8").splitlines() if hotkey in line]
    assert is_harmless(row)
    assert row.startswith(f"| `b www.a.com #2` | `{hotkey}` |")
    assert json.loads((out / "run.json").read_bytes())["miners"][0]["name"] == "b www.a.com #2"


def test_scores_are_added_to_a_card_that_its_owner_wrote(tmp_path):
    (tmp_path / "README.md").write_text("Mine.\n")
    for _ in range(2):
        show_scores(tmp_path, [SCORE])
    card = (tmp_path / "README.md").read_text(encoding="utf-8")
    assert card.startswith("Mine.\n")
    assert card.count(ROW) == 1


@pytest.mark.parametrize(
    ("flags", "why"),
    [
        ("--tasks hellaswag", "python -m pip install"),
        ("--tasks hellaswag=nowhere.jsonl", "no such file"),
        ("--tasks ,", "--tasks is empty"),
        ("--limit 5", "use --windows"),
        ("--round 2 --data.source sample", "leave --round out"),
    ],
)
def test_wrong_usage_of_evaluate(home, capsys, monkeypatch, flags, why):
    monkeypatch.setitem(sys.modules, "lm_eval", None)  # as if it were not installed
    assert main(["evaluate", "--model", str(home / "export"), *flags.split()]) == 2
    assert why in capsys.readouterr().err.splitlines()[-1]
