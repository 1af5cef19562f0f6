"""A chat template on its way through a run and its export, and a run as the start of the next."""

import json
import re
import shutil
from contextlib import closing

import pytest
import torch

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.config import Data, ValidatorConfig
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.reading_rules import Reading
from fedgpt2.data.sources import corpus_for, open_corpus
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.run.recipe import new_recipe
from tests.model.chat.templates import CHATML, LOOPING
from tests.model.pretrained.folders import bare_model


def simulate(home, run, *more):
    flags = "--miners 1 --rounds 1 --data.windows 2 --run.eval_windows 2 --run.threads 1 --ranking.rule off"
    places = ("--run.dir", run, "--data.source", home / "a.txt", "--data.cache", home / "cache")
    return main(["simulate", *flags.split(), *map(str, (*places, *more))])


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with a run, resumed after its initial model with a chat template was deleted."""
    home = tmp_path_factory.mktemp("chat")
    bare_model(home / "initial")
    (home / "initial" / "chat_template.jinja").write_text(CHATML)
    (home / "a.txt").write_text("\n\n".join(f"{i} {'the mill and the goat ' * 8}" for i in range(600)))
    assert simulate(home, home / "run", "--model.init", home / "initial") == 0
    shutil.rmtree(home / "initial")
    assert simulate(home, home / "run", "--rounds", 2) == 0
    return home


@pytest.mark.slow
def test_the_export_of_a_backup_has_the_template_and_generates_in_a_pipeline(home, tmp_path):
    from transformers import pipeline

    fedgpt2.backup(home / "run", tmp_path / "copy")
    generate = pipeline("text-generation", str(fedgpt2.export(tmp_path / "copy", tmp_path / "export").path))
    assert generate.tokenizer.chat_template == CHATML
    assert generate("ROMEO:")[0]["generated_text"].startswith("ROMEO:")
    (result,) = generate("ROMEO:", return_tensors=True, do_sample=False)
    assert len(result["generated_token_ids"]) == generate.model.config.n_positions


@pytest.mark.slow
def test_a_model_without_a_template_gets_the_plain_one(home, tmp_path):
    assert simulate(home, tmp_path / "run", "--model.preset", "1x1x2x16") == 0
    fedgpt2.export(tmp_path / "run", tmp_path / "export")
    assert open_any(tmp_path / "export").template.source == plain_template().source


@pytest.mark.slow
def test_a_run_is_the_start_of_another(home, tmp_path, capsys):
    flags = ("--model.init", home / "run", "--optimizer.lr", 1e-12)
    assert simulate(home, tmp_path / "second", *flags) == 0
    assert f"using its weights in {home / 'run' / 'export'}" in capsys.readouterr().err
    assert simulate(home, tmp_path / "second", *flags, "--rounds", 2) == 0
    first, second = open_any(home / "run"), open_any(tmp_path / "second")
    assert torch.allclose(first.network.weights.flat, second.network.weights.flat, rtol=1e-2, atol=1e-8)
    assert second.template.source == CHATML


@pytest.mark.slow
def test_the_advice_on_a_run_that_cannot_take_its_export_works(home, tmp_path, capsys):
    fedgpt2.backup(home / "run", tmp_path / "first")
    (tmp_path / "first" / "export").mkdir()
    (tmp_path / "first" / "export" / "model.safetensors").mkdir()  # root may write to a read-only folder
    assert simulate(home, tmp_path / "second", "--model.init", tmp_path / "first") == 2
    command = capsys.readouterr().err.split("`")[1].replace("FOLDER", str(tmp_path / "model"))
    assert main(command.split()[1:]) == 0
    assert simulate(home, tmp_path / "second", "--model.init", tmp_path / "model") == 0


def test_a_damaged_template_of_a_run_is_named(home, tmp_path):
    fedgpt2.backup(home / "run", tmp_path / "copy")
    (tmp_path / "copy" / "recipe.msgpack").write_text("{")
    with pytest.raises(RunDirectoryError, match=r"recipe\.msgpack is damaged"):
        open_any(tmp_path / "copy")


def write_conversations(file):
    turns = ([{"role": "user", "content": f"{i}?"}, {"role": "assistant", "content": "So. " * 20}] for i in range(200))
    file.write_text("".join(json.dumps({"messages": each}) + "\n" for each in turns))


@pytest.mark.slow(ci=False)
def test_a_run_refuses_a_looping_template_and_the_advice_gives_the_plain_tokens(tmp_path, capsys):
    bare_model(tmp_path / "initial")
    write_conversations(tmp_path / "a.txt")
    (tmp_path / "initial" / "chat_template.jinja").write_text(LOOPING)
    assert simulate(tmp_path, tmp_path / "run", "--model.init", tmp_path / "initial") == 1
    assert "an empty one" in capsys.readouterr().err.splitlines()[-1]
    (tmp_path / "initial" / "chat_template.jinja").write_text("")
    assert simulate(tmp_path, tmp_path / "run", "--model.init", tmp_path / "initial") == 0
    source = Data(str(tmp_path / "a.txt"), cache=str(tmp_path / "cache"))
    with closing(corpus_for(source, read_manifest(tmp_path / "run"))) as corpus:
        text = corpus.tokenizer.decode(corpus.report_batch(bytes(32), 1).tokens[0].tolist()).decode()
    assert re.match(r"User: \d+\?\n\nAssistant: So\. ", text)


def test_a_follower_s_directory_has_the_template_of_its_manifest(tmp_path):
    write_conversations(tmp_path / "a.jsonl")
    config = Data(str(tmp_path / "a.jsonl"), cache=str(tmp_path / "cache"))
    with closing(open_corpus(config, 128, 0, template=ChatTemplate(CHATML))) as corpus:
        assert new_recipe(ValidatorConfig(), corpus, None, Reading()).template == ChatTemplate(CHATML)
