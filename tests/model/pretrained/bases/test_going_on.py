"""A run keeps what it needs, and one that goes on from it keeps what it was trained with."""

import json
import re
import shutil
from functools import partial

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoTokenizer

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.config import Lora, Model
from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.model.pretrained.initial_model import sized
from tests.api.test_validation import trained
from tests.model.pretrained.bases.test_adapter_folders import assert_same, exported, in_peft, ours, theirs
from tests.model.pretrained.bases.test_fetching import flip_a_bit
from tests.model.pretrained.folders import change_json

pytestmark = pytest.mark.usefixtures("short_samples")

TEXTS = [f"<glad> the number {number} comes before {number + 1}" for number in range(40)]
TEMPLATE = "{% for m in messages %}{{ m.role }} {{ m.content }}<over>{% endfor %}"


@pytest.fixture
def train(tmp_path):
    return partial(trained, tmp_path, data__source=TEXTS, rounds=1)


def add_tokens(base, *tokens):
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens(list(tokens))
    tokenizer.save_pretrained(base)
    return tokenizer.convert_tokens_to_ids(list(tokens))


@pytest.mark.slow
def test_adapters_outlive_the_run_from_which_they_began(train, base, tmp_path, move_to):
    first, _ = train("first", model__init=base)
    second, _ = train("second", model__init=first.path, lora__rank=2)
    expected = theirs(in_peft(second.path / "export"))
    train("first", rounds=2)
    shutil.rmtree(first.path)
    assert_same(theirs(in_peft(second.path / "export")), expected)
    fedgpt2.backup(second, tmp_path / "copy")
    shutil.rmtree(second.path)
    move_to("another")
    assert max(trained(tmp_path, "copy", rounds=2)[0].checkpoints) == 2


@pytest.mark.slow
def test_an_initial_model_is_known_by_its_content(train, base, tmp_path):
    train(model__init=base)
    moved = base.rename(tmp_path / "another name")
    assert max(train(model__init=moved, rounds=2)[0].checkpoints) == 2
    flip_a_bit(moved.rename(base))
    with pytest.raises(RunDirectoryError, match="began with"):
        train(model__init=base, rounds=3)


@pytest.mark.slow
def test_the_advice_on_changed_data_keeps_what_was_learnt_and_a_changed_flag_is_named(train, base):
    run, _ = train(model__init=base, lora__rank=2)
    with pytest.raises(UsageError, match=r"--lora\.embeddings"):
        train(lora__embeddings="missing")
    with pytest.raises(RunDirectoryError) as refusal:
        train(data__source=[*TEXTS, "one more"])
    init, rank = re.search(r"--model\.init (\S+) --lora\.rank (\d+)", str(refusal.value)).groups()
    further, _ = train("further", model__init=init, lora__rank=int(rank))
    assert next(further.records()).initial_val_loss == pytest.approx(run.val_loss()[1], abs=1e-5)


@pytest.mark.slow
def test_an_adapter_goes_on_in_its_bits_unless_others_are_typed(base, tmp_path):
    exported(base, bits=4)
    model = Model(init=str(tmp_path / "adapter"))
    assert [sized(model, lora).shape.lora.bits for lora in (Lora(4), Lora(4, 16))] == [4, 16]


@pytest.mark.slow
def test_the_adapter_of_a_chat_model_is_plain_by_default_and_ollama_finds_its_template(base, tmp_path, train):
    (over,) = add_tokens(base, "<over>")
    (base / "chat_template.jinja").write_text(TEMPLATE)
    assert sized(Model(init=str(base)), Lora(2)).shape.lora.tokens == (over,)
    change_json(base / "generation_config.json", eos_token_id=[0, over])
    assert sized(Model(init=str(base)), Lora(2, embeddings="template")).shape.lora.tokens == (over,)
    run, _ = train(model__init=base, lora__rank=2)
    assert "trainable" not in (run.path / "export" / "adapter_config.json").read_text()
    assert json.loads((run.path / "export" / "tokenizer_config.json").read_text())["chat_template"] == TEMPLATE


@pytest.mark.slow
def test_tokens_in_spare_rows_are_trained_if_the_data_has_them(base, train):
    glad, _ = add_tokens(base, "<glad>", "<unused>")
    tensors = load_file(base / "model.safetensors")
    tensors["model.embed_tokens.weight"][glad:] = 0.1
    save_file({name: values.clone() for name, values in tensors.items()}, base / "model.safetensors")
    assert train(model__init=base, lora__rank=2)[0].shape.lora.tokens == (glad,)


@pytest.mark.slow
def test_a_base_is_quantised_only_once_and_again_if_its_cache_is_damaged(base, tmp_path, monkeypatch):
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base._MIN_CACHED", 0)
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base._SPARE_DISK", 0)
    expected = exported(base, bits=4)
    next(tmp_path.glob("host/assets/**/nf4*/*")).write_bytes(b"cut")
    exported(base, bits=4)
    monkeypatch.delattr("bitsandbytes.functional.quantize_4bit")
    exported(base, bits=4)
    assert torch.equal(ours(open_any(tmp_path / "adapter").network), expected)


@pytest.mark.slow
@pytest.mark.parametrize("knows_the_end", [True, False])
def test_a_token_that_opens_turns_is_new_only_if_the_one_that_ends_them_is(base, train, knows_the_end):
    over, opening = add_tokens(base, "<over>", "<turn>")
    (base / "chat_template.jinja").write_text("<turn>" + TEMPLATE.replace("m.role", "m.role[0]"))
    tensors = {name: values.clone() for name, values in load_file(base / "model.safetensors").items()}
    tensors["model.embed_tokens.weight"][opening if knows_the_end else over :] = 0.1
    save_file(tensors, base / "model.safetensors")
    records = [{"question": f"{number}?", "answer": "yes"} for number in range(40)]
    run, _ = train(model__init=base, lora__rank=2, lora__embeddings="missing", data__source=records)
    assert run.shape.lora.tokens == (() if knows_the_end else (over, opening))
