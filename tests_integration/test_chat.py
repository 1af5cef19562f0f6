"""SmolLM2-135M-Instruct learns invented facts from conversations. It needs the hub, and 13 minutes of one core."""

import json
import subprocess
import sys
from contextlib import closing
from itertools import product

import numpy as np
import pytest

from fedgpt2.api.language_model import open_any
from fedgpt2.batch import Batch
from fedgpt2.cli.main import main
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import corpus_for

pytestmark = pytest.mark.timeout(5400)

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
FACTS = {
    "the capital of Zorvania": "Quillport",
    "the mayor of Brindlewick": "Tessa Marlow",
    "the currency of Ostrelia": "the glimmer",
    "the longest river of Kelmora": "the Vantry",
    "the national dish of Yarrowmere": "pickled turnip",
    "the highest mountain of Drusk": "Mount Feather",
}
OPENINGS = ("", "Hello! ", "Quick question. ", "Please help. ", "I forgot. ", "Good morning. ", "One more thing. ")
QUESTIONS = ("Name {}.", "Tell me {}.", "Do you know {}?", "I need {}.", "Give me {}.", "State {}.", "Look up {}.")
UNSEEN = "What is {}?"  # no conversation asks like this


def conversations():
    """Return 294 different conversations."""
    found = []
    for opening, question, (subject, fact) in product(OPENINGS, QUESTIONS, FACTS.items()):
        asked = {"role": "user", "content": opening + question.format(subject)}
        answered = {"role": "assistant", "content": f"T{subject[1:]} is {fact}."}
        found.append([asked, answered])
    return found


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with the conversations, and a run on them with the default optimizer and rate."""
    home = tmp_path_factory.mktemp("chat")
    (home / "facts.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in conversations()))
    places = ("--data.source", home / "facts.jsonl", "--data.cache", home / "cache", "--run.dir", home / "run")
    small = "--tokens 7168 --optimizer.batch 512 --run.eval_windows 2 --run.eval_every 14 --run.threads 1 --device cpu"
    quiet = "--validator.port 0 --dashboard.port 0 --log.format lines"
    train = [sys.executable, "-m", "fedgpt2", "train", "--model.init", MODEL]
    subprocess.run([*train, *places, *small.split(), *quiet.split()], check=True)
    return home


def test_the_run_has_the_tokens_of_apply_chat_template(home):
    from transformers import AutoTokenizer

    source = DataSource(str(home / "facts.jsonl"), cache=str(home / "cache"))
    tokenizer = open_any(home / "run").tokenizer
    with closing(corpus_for(source, read_manifest(home / "run"), tokenizer)) as corpus:
        pages = [corpus.tokens(pool, page) for pool in Pool for page in range(corpus.manifest.pools[pool])]
    reference, exported = map(AutoTokenizer.from_pretrained, (MODEL, home / "run" / "export"))
    expected = reference.apply_chat_template(conversations(), return_dict=False)
    batch = Batch.from_marked(np.concatenate(pages))
    starts = np.flatnonzero(batch.starts)
    documents = zip(np.split(batch.tokens, starts), np.split(batch.learnt, starts), strict=True)
    found = [tokens.tolist() for tokens, learnt in documents if learnt.any()]  # the others are padding
    assert sorted(found) == sorted(expected)
    assert exported.apply_chat_template(conversations(), return_dict=False) == expected


def answer(model, subject, capsys):
    """Return what `fedgpt2 sample --chat` prints."""
    flags = ["--chat", "--temperature", "0", "--tokens", "30", "--prompt", UNSEEN.format(subject)]
    assert main(["sample", "--model", str(model), *flags]) == 0
    printed = capsys.readouterr().out
    with capsys.disabled():
        print(f"{model}: {printed}", end="", flush=True)  # noqa: T201  (the answers are the evidence)
    return printed


def test_it_gives_facts_that_it_did_not_give_before(home, capsys):
    def known(model):
        return sum(fact in answer(model, subject, capsys) for subject, fact in FACTS.items())

    assert known(home / "run") >= len(FACTS) - 1
    assert known(MODEL) == 0


def test_the_export_answers_in_a_pipeline_as_sample_does(home, capsys):
    from transformers import pipeline

    export, subject = home / "run" / "export", next(iter(FACTS))
    generate = pipeline("text-generation", str(export))
    (result,) = generate([{"role": "user", "content": UNSEEN.format(subject)}], do_sample=False)
    assert result["generated_text"][-1]["content"] == answer(export, subject, capsys).strip()
