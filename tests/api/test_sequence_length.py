"""The sequence length of a run on conversations, and `evaluate` on them."""

import json
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F

import fedgpt2
from fedgpt2.config import Data, Model, Run, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.data.manifest import read_manifest
from fedgpt2.model.lengths import longest_within
from fedgpt2.model.pretrained.folder import initial_tokenizer, sized
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.run.length import with_length
from fedgpt2.validator.startup import open_text
from tests.data.writers import lines, save
from tests.model.families.models import in_transformers, save_model


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model with a long context, whose tokens are bytes."""
    return sized(Model(init=str(save_model(tmp_path_factory.mktemp("model"), max_position_embeddings=4096))))


def data_of(folder, pairs):
    path = save(folder / "a.jsonl", lines({"question": question, "answer": answer} for question, answer in pairs))
    return Data(source=str(path), cache=str(folder / "cache"))


@pytest.mark.slow
def test_conversations_overrule_the_default_length_of_a_cpu_but_not_a_typed_one(model, tmp_path):
    data = data_of(tmp_path, [(f"{i}?", "a" * 1500) for i in range(20)])
    given = ValidatorConfig(model=model, data=data, device="cpu", run=Run(dir=str(tmp_path / "run")))
    config = resolve(given)
    assert config.data.seq_len == 128
    config = with_length(config, open_text(config).manifest)
    assert 1500 < config.data.seq_len < 1600
    assert max_order_windows(config) * config.data.seq_len <= config.optimizer.batch
    assert open_text(resolve(replace(given, data=replace(data, seq_len=128)))).manifest.seq_len == 128


def test_little_memory_shortens_the_sequences(model):
    assert [longest_within(model.shape, megabytes << 20) for megabytes in (1, 200, 1000)] == [1024, 2048, 4096]


@pytest.mark.slow
def test_a_resumed_run_keeps_its_loss_and_its_length(tmp_path):
    data = data_of(tmp_path, [(f"What follows {i}?", f"It is {i + 1}.") for i in range(50)])
    run = tmp_path / "run"
    given = {"miners": 2, "model": {"preset": "1x1x8x64", "vocabulary": 280}, "run": {"dir": str(run)}}
    files = {"source": data.source, "cache": data.cache}
    fedgpt2.run_simulation(rounds=1, data=files | {"loss": "all"}, **given)
    begun = read_manifest(run)
    fedgpt2.run_simulation(rounds=2, data=files, **given)
    assert (read_manifest(run), begun.loss) == (begun, "all")
    stored = json.loads((run / "config.json").read_text())["settings"]["data"]
    assert (stored["seq_len"], stored["loss"]) == (begun.seq_len, "all")


@pytest.mark.slow
def test_evaluate_gives_the_loss_of_the_answers_in_conversations_taken_one_by_one(model, tmp_path):
    pairs = [(f"What follows {i}?", "so " * i + "on") for i in range(20)]
    reference = in_transformers(model.init)
    tokenizer = initial_tokenizer(model)
    losses = []
    for question, answer in pairs:
        tokens = torch.tensor(tokenizer.encode(f"User: {question}\n\nAssistant: {answer}<|endoftext|>").tolist())
        logits = reference(tokens[None]).logits[0, :-1]
        losses += F.cross_entropy(logits, tokens[1:], reduction="none")[-len(answer) - 2 :].tolist()
    data = data_of(tmp_path, pairs)
    found = fedgpt2.evaluate(model.init, data, seq_len=256)
    assert (found.tokens, found.loss) == (len(losses), pytest.approx(sum(losses) / len(losses), rel=1e-5))
    assert 0 < fedgpt2.evaluate(model.init, data, windows=2).tokens < found.tokens
    held_out = fedgpt2.evaluate(model.init, data, only_held_out=True, answers=True, baseline=None, tokens=1).rows
    assert fedgpt2.evaluate(model.init, data, only_held_out=True).tokens == sum(
        len(row.expected) + 2 for row in held_out
    )
