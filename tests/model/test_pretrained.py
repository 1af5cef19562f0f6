"""GPT-2s that transformers wrote: read to the same logits, and refused in one line where they are something else."""

import json
import pickle

import pytest
import torch
from safetensors.torch import load_file, save_file

from fedgpt2.config import Model
from fedgpt2.data.tokenizer import tokenizer_files
from fedgpt2.errors import UsageError
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.model.pretrained import find_model, read_shape, read_weights, sized


def written(folder, **changes):
    """A random GPT-2, and the folder that transformers wrote."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    config = transformers.GPT2Config(n_layer=2, n_head=2, n_embd=16, n_positions=32, **changes)
    model = transformers.GPT2LMHeadModel(config).eval()
    model.save_pretrained(folder)
    return model


@pytest.fixture
def folder(tmp_path):
    written(tmp_path)
    return tmp_path


@pytest.mark.parametrize("vocabulary", [50257, 50304])
def test_logits_are_those_of_transformers(tmp_path, vocabulary):
    theirs, shape = written(tmp_path, vocab_size=vocabulary), read_shape(tmp_path)
    ours = GPT2(shape, read_weights(tmp_path, shape))
    tokens = torch.randint(0, 50257, (2, 32), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        difference = theirs(tokens).logits[..., :50257] - ours.logits(ours(tokens))
    assert difference.abs().max() < 1e-4


def test_the_size_is_that_of_the_model(folder):
    assert sized(Model(init=str(folder))).preset == "2x2x16x32"
    assert sized(Model("tiny")) == Model("tiny")


def changed(folder, **changes):
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def without(folder, name):
    path = folder / "model.safetensors"
    save_file({key: value for key, value in load_file(path).items() if name not in key}, path)


def pickled(folder):
    (folder / "model.safetensors").unlink()
    (folder / "pytorch_model.bin").write_bytes(pickle.dumps({}))


def cut(folder):
    path = folder / "model.safetensors"
    path.write_bytes(path.read_bytes()[:-100])


@pytest.mark.parametrize(
    ("spoil", "why"),
    [
        (lambda folder: changed(folder, model_type="llama"), "model_type is 'llama', not 'gpt2'"),
        (lambda folder: changed(folder, activation_function="relu"), "activation_function is 'relu'"),
        (lambda folder: changed(folder, vocab_size=32000), "vocab_size 32000"),
        (lambda folder: changed(folder, n_head=3), "a multiple of its heads"),
        (lambda folder: (folder / "config.json").write_text("{"), "config.json cannot be read"),
        (lambda folder: without(folder, "h.1.mlp.c_fc.weight"), "h.1.mlp.c_fc.weight is missing"),
        (pickled, "other formats are not read"),
        (cut, "damaged or incomplete"),
        (lambda folder: changed(folder, n_embd=32), r"not \(96,\)"),
        (lambda folder: (folder / "vocab.json").write_text('{"Ġthe": 5}'), "of another tokeniser than GPT-2's"),
    ],
    ids=["llama", "activation", "vocabulary", "heads", "json", "missing", "pickle", "truncated", "shape", "tokeniser"],
)
def test_anything_else_is_refused_in_one_line(folder, spoil, why):
    spoil(folder)
    with pytest.raises(UsageError, match=why) as refused:
        read_weights(folder, read_shape(folder))
    assert "\n" not in str(refused.value)


def test_a_folder_without_a_model(tmp_path):
    with pytest.raises(UsageError, match="holds no model"):
        read_shape(tmp_path)


@pytest.mark.parametrize("name", ["a b", "./typo"])
def test_a_name_that_is_neither_folder_nor_repository(name):
    with pytest.raises(UsageError, match="no such folder"):
        find_model(name)


def test_gpt2_s_own_vocabulary_is_accepted(folder):
    (folder / "vocab.json").write_text(tokenizer_files()["vocab.json"], encoding="utf-8")
    assert read_shape(folder) == Model("2x2x16x32").shape
