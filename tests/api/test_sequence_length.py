"""The sequence length of a run on conversations, and `evaluate` on them."""

import json
import random
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F

import fedgpt2
from fedgpt2.config import Data, Model, Run, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.data.manifest import read_manifest
from fedgpt2.model.max_seq_len import longest_within
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, sized
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.settings_from_data import with_length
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


def labelled(rows, words, seed):
    """Return pairs in which the last letter of the question decides the answer."""
    draw = random.Random(seed)  # noqa: S311
    kinds = draw.choices(range(4), k=rows)
    return [("".join(draw.choices("klmnopqrst", k=words)) + "abcd"[kind], "WXYZ"[kind]) for kind in kinds]


@pytest.mark.slow
def test_one_long_row_leaves_the_others_their_steps_and_their_right_answers(model, tmp_path):
    held_out = data_of(tmp_path / "test", labelled(40, 5, seed=0)).source

    def trained(name, pairs):
        data = replace(data_of(tmp_path / name, pairs), held_out=held_out)
        run = tmp_path / name / "run"
        given = {
            "model": {"init": model.init},
            "data": {"source": data.source, "held_out": held_out, "cache": data.cache},
        }
        fedgpt2.train(**given, epochs=3, device="cpu", run={"dir": str(run)}, validator={"invite": False})
        steps = int(list(fedgpt2.open_run(run).records())[-1].miners[0].detail.split()[-1])
        rows = fedgpt2.evaluate(run, held_out, answers=True, baseline=None, tokens=4).rows
        return steps, sum(row.right for row in rows)

    pairs = labelled(400, 5, seed=1)
    steps, right = trained("short", pairs)
    steps_beside, right_beside = trained("long", [*pairs, *labelled(1, 2000, seed=2)])
    assert steps_beside >= 0.9 * steps
    assert right_beside >= 36 <= right


@pytest.mark.slow
def test_evaluate_gives_the_same_loss_with_long_sequences_as_with_one_length_for_all(model, tmp_path):
    data = data_of(tmp_path, [*labelled(40, 5, seed=0), *labelled(2, 600, seed=1)])
    found = fedgpt2.evaluate(model.init, data)
    reference = fedgpt2.evaluate(model.init, data, seq_len=700)
    assert found.seq_len < 100
    assert (found.tokens, found.loss) == (reference.tokens, pytest.approx(reference.loss, rel=1e-5))
