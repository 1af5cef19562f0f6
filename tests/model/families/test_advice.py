"""Whoever does what the refusal of a model says gets that model: its tokens and its predictions."""

import json
import re
import shutil
import tomllib

import pytest
import torch
import transformers
from safetensors.torch import load_file

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.chat.template import MOST_BYTES
from fedgpt2.model.families.optional_libraries import INSTALL
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, sized
from tests.model.families.models import copy_of, in_transformers
from tests.model.families.test_refusals import CODE
from tests.model.pretrained.folders import change_json
from tests.support.documents import ROOT

TEXT = "Zoë counts 12 sheep."


@pytest.fixture
def original(saved):
    return saved("untied")


@pytest.fixture
def copy(original, tmp_path):
    return copy_of(original, tmp_path)


def advice(folder, pattern):
    """Return what `pattern` finds in the refusal of a model."""
    with pytest.raises((UsageError, SetupError), match=pattern) as refused:
        open_any(folder)
    return re.search(pattern, str(refused.value))


def assert_is(folder, original):
    ours, tokens = open_any(folder), transformers.AutoTokenizer.from_pretrained(original).encode(TEXT)
    assert ours.tokenizer.encode(TEXT).tolist() == tokens
    read = torch.tensor([tokens])
    torch.testing.assert_close(ours.network.logits(ours.network(read)), in_transformers(original)(read).logits)


def remove_entry(file, name):
    file.write_text(json.dumps({key: value for key, value in json.loads(file.read_bytes()).items() if key != name}))


@pytest.mark.slow
def test_remove_the_entry_that_names_code(copy, original):
    change_json(copy / "config.json", auto_map=CODE)
    name, file = advice(copy, r"(\w+) in (\S+) names code.*remove that entry").groups()
    remove_entry(copy / file, name)
    assert_is(copy, original)


@pytest.mark.slow
def test_remove_a_template_that_is_too_long(copy, original):
    change_json(copy / "tokenizer_config.json", chat_template="x" * (MOST_BYTES + 1))
    file, name = advice(copy, r"(\S+): (\w+) is .*; remove it").groups()
    remove_entry(copy / file, name)
    assert_is(copy, original)


def test_update_transformers_for_a_type_that_it_lacks(copy):
    change_json(copy / "config.json", model_type="next_year")
    kind, package = advice(copy, r"model_type is '(\w+)'.*pip install -U .(\w+)").groups()
    assert (kind, package) == ("next_year", "transformers")


@pytest.mark.slow
def test_untie_the_head(copy, original):
    change_json(copy / "config.json", tie_word_embeddings=True)
    name, value, file = advice(copy, r"set (\w+) to (\w+) in (\S+)").groups()
    change_json(copy / file, **{name: json.loads(value)})
    assert_is(copy, original)


@pytest.mark.slow
def test_save_the_missing_tokeniser(copy, original):
    for file in copy.glob("tokenizer*"):
        file.unlink()
    advice(copy, "save the model's tokeniser there with save_pretrained")
    transformers.AutoTokenizer.from_pretrained(original).save_pretrained(copy)
    assert_is(copy, original)


@pytest.mark.slow
def test_save_the_models_own_tokeniser_over_another(copy, original):
    other = transformers.AutoTokenizer.from_pretrained(original)
    document = json.loads((copy / "tokenizer.json").read_bytes())
    document["model"]["vocab"] |= {f"word{number}": number for number in range(257, 300)}
    (copy / "tokenizer.json").write_text(json.dumps(document))
    advice(copy, "save the model's own there")
    other.save_pretrained(copy)
    assert_is(copy, original)


@pytest.mark.slow
def test_save_a_contradictory_tokeniser_again(copy, original):
    change_json(copy / "tokenizer_config.json", added_tokens_decoder={"260": {"content": "<|endoftext|>"}})
    advice(copy, "save the tokeniser again")
    transformers.AutoTokenizer.from_pretrained(copy).save_pretrained(copy)
    assert_is(copy, original)


def test_convert_a_tokeniser_of_another_format(copy):
    for file in copy.glob("tokenizer*"):
        file.unlink()
    (copy / "vocab.txt").write_text("[PAD]\n[UNK]\n[CLS]\n[SEP]\n[MASK]\ncounts\nsheep\n")
    (copy / "tokenizer_config.json").write_text('{"tokenizer_class": "BertTokenizer"}')
    program = advice(copy, r"with (AutoTokenizer\S+) of transformers")[1]
    exec(program, {"AutoTokenizer": transformers.AutoTokenizer, "FOLDER": copy})  # noqa: S102
    assert open_any(copy).tokenizer.encode("sheep counts").tolist() == [6, 5]


@pytest.mark.slow
def test_convert_pickled_weights(copy, original):
    torch.save(load_file(copy / "model.safetensors"), copy / "pytorch_model.bin")
    (copy / "model.safetensors").unlink()
    exec(advice(copy, "convert it: (.*)")[1], {"transformers": transformers})  # noqa: S102
    assert_is(copy, original)


@pytest.mark.slow
@pytest.mark.parametrize(
    "content",
    [
        pytest.param(b"", marks=pytest.mark.slow(ci=False)),
        b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 5\n",
    ],
)
def test_fetch_damaged_weights_again(copy, original, content):
    (copy / "model.safetensors").write_bytes(content)
    file = advice(copy, r"(\S+): .*(again|git lfs pull)")[1]
    shutil.copy(original / "model.safetensors", file)
    assert_is(copy, original)


def test_name_the_folder_of_a_file(original):
    assert_is(advice(original / "config.json", "name the model's folder, (.*)")[1], original)


@pytest.mark.slow
def test_train_from_random_weights_if_there_are_none(copy, original):
    (copy / "model.safetensors").unlink()
    settings = sized(Model(**{advice(copy, r"use --model\.(\w+)")[1]: str(copy)}))
    assert settings.shape == open_any(original).network.shape
    assert initial_tokenizer(settings).encode(TEXT).tolist() == open_any(original).tokenizer.encode(TEXT).tolist()


def test_leave_out_one_of_two_origins(original):
    with pytest.raises(UsageError, match="leave one out"):
        sized(Model(init=str(original), config=str(original)))
    assert sized(Model(init=str(original))).shape == sized(Model(config=str(original))).shape


def test_the_extra_that_is_named_installs_transformers():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    requirements = extras[re.search(r"\[(\w+)\]", INSTALL)[1]]
    assert any(each.startswith("transformers>=5") for each in requirements)
