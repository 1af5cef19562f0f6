"""A model's tokeniser: GPT-2's is recognised in every file, and added tokens mean what they mean in transformers."""

import json
import random

import pytest
import tokenizers
import torch
import transformers
from tokenizers import AddedToken as TheirToken

from fedgpt2.api.language_model import open_any
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.tokenizer import read_tokenizer, tokenizer_files
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.types import AddedToken
from tests.model.pretrained.folders import bare_model

PIECES = [
    *("<|story|>", "<|story|>2", "[PAD]", "[L]", "[R]", "cat", "hello", "New York", "ry|> x", "<|endoftext|>"),
    *(" ", "  ", "\n", "\u3000", "\x1c", "x", "é", "e\u0301", "_", "2", "½", "<|", ".", "猫"),
]


@pytest.fixture(scope="module")
def files():
    return tokenizer_files()


def write(folder, files):
    for name, text in files.items():
        (folder / name).write_text(text, encoding="utf-8")


def added_and_roles(folder):
    tokenizer, roles = read_tokenizer(folder)
    assert tokenizer.name == GPT2_TOKENIZER.name
    return tokenizer.added, roles


@pytest.fixture(scope="module")
def tuned(tmp_path_factory, files):
    """A folder whose tokeniser transformers has extended and saved, and this tokeniser."""
    plain, folder = tmp_path_factory.mktemp("plain"), tmp_path_factory.mktemp("tuned")
    write(plain, files)
    theirs = transformers.AutoTokenizer.from_pretrained(plain)
    theirs.add_special_tokens({"pad_token": "[PAD]", "extra_special_tokens": ["<|story|>", "<|story|>2"]})
    stripping = [TheirToken("[L]", lstrip=True), TheirToken("[R]", rstrip=True)]
    theirs.add_tokens(["hello", "New York", "ry|> x", TheirToken("cat", single_word=True), *stripping])
    theirs.save_pretrained(folder)
    bare_model(folder, len(theirs))
    return folder, theirs


@pytest.mark.slow
def test_text_gets_the_tokens_that_transformers_gives_it_also_from_an_export(tuned, tmp_path):
    folder, theirs = tuned
    model, draw = open_any(folder), random.Random(0)  # noqa: S311
    write_model(tmp_path, model.settings, model.tokenizer, model.network.weights)
    exported, ours = transformers.AutoTokenizer.from_pretrained(tmp_path), model.tokenizer.for_prompts()
    for text in ("".join(draw.choices(PIECES, k=8)) for _ in range(1000)):
        tokens = theirs.encode(text)
        assert ours.encode(text).tolist() == tokens == exported.encode(text), text
        assert ours.decode(tokens).decode() == theirs.decode(tokens)
    assert (exported.pad_token_id, len(exported)) == (theirs.pad_token_id, len(theirs))
    assert set(exported.all_special_ids) == set(theirs.all_special_ids)
    config = transformers.AutoConfig.from_pretrained(tmp_path)
    assert (config.vocab_size, config.pad_token_id) == (len(theirs), theirs.pad_token_id)
    assert added_and_roles(tmp_path) == added_and_roles(folder)


def test_the_files_of_earlier_versions_of_transformers(tmp_path, files):
    special = {"pad_token": {"content": "<|pad|>", "lstrip": False}, "eos_token": "<|endoftext|>", "sep_token": "<s>"}
    write(tmp_path, {"vocab.json": files["vocab.json"], "merges.txt": files["merges.txt"].replace("\n", "\r\n")})
    write(tmp_path, {"added_tokens.json": '{"<|pad|>": 50258, "Frodo": 50257}'})
    write(tmp_path, {"special_tokens_map.json": json.dumps(special)})
    assert added_and_roles(tmp_path) == (
        (
            AddedToken(50257, "Frodo", normalized=True),
            AddedToken(50258, "<|pad|>", special=True),
            AddedToken(50259, "<s>", special=True),
        ),
        (("pad_token", "<|pad|>"), ("sep_token", "<s>")),
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rows", "added", "size", "notice"),
    [
        (50304, 2, 50259, ""),
        (50304, 0, 50257, ""),
        (50257, 2, 50259, "no embedding"),
        (50259, 0, 50259, "no tokeniser"),
    ],
)
def test_the_embedding_has_a_row_for_each_token(tmp_path, caplog, rows, added, size, notice):
    stored = bare_model(tmp_path, rows)["wte.weight"]
    if added:
        write(tmp_path, {"added_tokens.json": '{"<a>": 50257, "<b>": 50258}'})
    expected = torch.cat([stored, stored.mean(0).expand(2, -1)])[:size]
    assert torch.equal(open_any(tmp_path).network.wte.weight, expected)
    assert notice in caplog.text
    assert bool(notice) == bool(caplog.text)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new"),
    [
        ('"!": 0, "\\"": 1', '"!": 1, "\\"": 0'),
        ('"Ġ t", "Ġ a"', '"Ġ a", "Ġ t"'),
        ('"normalizer": null', '"normalizer": {"type": "Lowercase"}'),
        ('"use_regex": true', '"use_regex": false'),
    ],
)
def test_a_tokeniser_that_differs_in_any_way_is_not_taken_for_gpt2s(tmp_path, files, old, new):
    write(tmp_path, {"tokenizer.json": files["tokenizer.json"].replace(old, new)})
    ours, theirs = read_tokenizer(tmp_path)[0], tokenizers.Tokenizer.from_file(str(tmp_path / "tokenizer.json"))
    text = 'The "Cat" at!  a tree'
    assert ours.name != GPT2_TOKENIZER.name
    assert ours.encode(text).tolist() == theirs.encode(text).ids


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "old", "new", "why"),
    [
        ("vocab.json", '"Ġgazed": 50255', '"Ġgazing!": 50255', "merges.txt are missing"),
        ("vocab.json", '"!": 0', '"!": 0, "Ġnewword": 50257', "merges.txt are missing"),
        ("merges.txt", "Ġ t\nĠ a\n", "Ġ a\nĠ t\n", "vocab.json are missing"),
        ("added_tokens.json", "{}", '{"<s>": 0}', "vocab.json are missing"),
        ("added_tokens.json", "{}", '{"<far>": 65536}', "vocab.json are missing"),
        ("tokenizer_config.json", '"50256"', '"0"', "vocab.json are missing"),
        ("tokenizer.json", '"id": 50256', '"id": 0', "as 0, but it is 50256"),
        ("tokenizer.json", '"Ġ t"', '"Ġ nonsense!"', "cannot be loaded"),
        ("spiece.model", "", "", "add a tokenizer.json"),
    ],
)
def test_another_tokeniser_must_be_complete_and_consistent(tmp_path, files, name, old, new, why):
    write(tmp_path, {name: files.get(name, "").replace(old, new)})
    with pytest.raises(UsageError, match=why):
        read_tokenizer(tmp_path)


def test_a_file_that_is_too_large_is_not_parsed(tmp_path):
    with (tmp_path / "tokenizer.json").open("wb") as file:
        file.truncate(MOST_BYTES + 1)
    with pytest.raises(UsageError, match="too large"):
        read_tokenizer(tmp_path)
