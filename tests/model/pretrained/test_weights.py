"""GPT-2s in every layout of safetensors: read to the same weights, or refused in one line."""

import json
import struct

import pytest
import torch
import transformers
from safetensors.torch import load_file

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.pretrained.initial_model import sized
from tests.model.pretrained.folders import SIZE, bare_model, change_json, change_tensors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("vocabulary", "activation", "shard"), [(50257, "gelu_new", "1GB"), (50304, "gelu_pytorch_tanh", "4KB")]
)
def test_logits_are_those_of_transformers(tmp_path, vocabulary, activation, shard):
    torch.manual_seed(0)
    sizes = {"n_layer": 2, "n_head": 2, "n_embd": 16, "n_positions": 32, "vocab_size": vocabulary}
    config = transformers.GPT2Config(**sizes, activation_function=activation, initializer_range=0.3)
    theirs = transformers.GPT2LMHeadModel(config).eval()
    theirs.save_pretrained(tmp_path, max_shard_size=shard)
    assert (tmp_path / "model.safetensors.index.json").exists() == (shard == "4KB")
    ours = open_any(tmp_path).network
    tokens = torch.randint(0, 50257, (2, 32), generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        difference = theirs(tokens).logits[..., :50257] - ours.logits(ours(tokens))
    assert difference.abs().max() < 1e-4


def renamed(name_of):
    return lambda folder: change_tensors(folder, lambda tensors: {name_of(name): t for name, t in tensors.items()})


def converted(dtype):
    return lambda folder: change_tensors(folder, lambda tensors: {name: t.to(dtype) for name, t in tensors.items()})


def added(more):
    return lambda folder: change_tensors(folder, lambda tensors: tensors | more(tensors))


def configured(**changes):
    return lambda folder: change_json(folder / "config.json", **changes)


def named_in_config(folder):
    (folder / "model.safetensors").rename(folder / "mine.safetensors")
    change_json(folder / "config.json", transformers_weights="mine.safetensors")


def with_bom(folder):
    (folder / "config.json").write_text((folder / "config.json").read_text(), encoding="utf-8-sig")


LAYOUTS = {
    "prefix": renamed(lambda name: f"transformer.{name}"),
    "head only": renamed(lambda name: "lm_head.weight" if name == "wte.weight" else f"transformer.{name}"),
    "compiled": renamed(lambda name: f"_orig_mod.transformer.{name}"),
    "both names": added(lambda tensors: {"lm_head.weight": tensors["wte.weight"].clone()}),
    "masks and another head": added(lambda _: {"h.0.attn.bias": torch.ones(2).bool(), "score.weight": torch.ones(2)}),
    "fp16": converted(torch.float16),
    "bf16": converted(torch.bfloat16),
    "fp64": converted(torch.float64),
    "variant": lambda folder: (folder / "model.safetensors").rename(folder / "model.fp16.safetensors"),
    "named in config": named_in_config,
    "other names of sizes": configured(n_embd=768, hidden_size=4),
    "bom": with_bom,
}


@pytest.mark.slow
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_weights(tmp_path, layout):
    tensors = bare_model(tmp_path)
    LAYOUTS[layout](tmp_path)
    torch.testing.assert_close(dict(open_any(tmp_path).network.weights.views), tensors, rtol=0, atol=1e-7)


def test_the_size_is_that_of_the_model(tmp_path):
    bare_model(tmp_path)
    assert sized(Model(init=str(tmp_path))).preset == SIZE
    assert sized(Model("tiny")) == Model("tiny")


def edited(edit):
    return lambda folder: (folder / "model.safetensors").write_bytes(edit((folder / "model.safetensors").read_bytes()))


def with_header(edit):
    def apply(raw):
        end = 8 + struct.unpack("<Q", raw[:8])[0]
        header = edit(raw[8:end])
        return struct.pack("<Q", len(header)) + header + raw[end:]

    return edited(apply)


def indexed(file):
    def apply(folder):
        (folder / "model.safetensors").unlink()
        (folder / "model.safetensors.index.json").write_text(json.dumps({"weight_map": {"wte.weight": file}}))

    return apply


def pickled(folder):
    torch.save(load_file(folder / "model.safetensors"), folder / "pytorch_model.bin")
    (folder / "model.safetensors").unlink()


FAULTS = {
    "model_type is 'vit'": configured(model_type="vit"),
    "activation_function is 'relu'": configured(activation_function="relu"),
    "vocab_size is 32,000": configured(vocab_size=32000),
    "a multiple of its heads": configured(n_head=3),
    "n_layer is '2'": configured(n_layer="2"),
    "has the tensor h.1.": configured(n_layer=1),
    "tensor h.2.attn.c_attn.bias is missing": configured(n_layer=3),
    r"not \(24,\)": configured(n_embd=8),
    r"not \(50304, 4\)": configured(vocab_size=50304),
    "quantised": configured(quantization_config={"bits": 8}),
    "lm_head.weight is missing": configured(tie_word_embeddings=False),
    "config.json cannot be read": lambda folder: (folder / "config.json").write_text("{"),
    "holds no model": lambda folder: (folder / "config.json").unlink(),
    "holds an adapter": lambda folder: (folder / "config.json").rename(folder / "adapter_config.json"),
    "holds no weights": lambda folder: (folder / "model.safetensors").unlink(),
    "is not tied": added(lambda tensors: {"lm_head.weight": tensors["wte.weight"] + 1}),
    "ln_f.bias holds NaN": added(lambda tensors: {"ln_f.bias": tensors["ln_f.bias"] / 0}),
    "torch.int8": converted(torch.int8),
    "other formats are not read": pickled,
    "damaged or incomplete": edited(lambda raw: raw[:-100]),
    "damaged or": edited(lambda raw: raw + b"\0"),
    "damaged": with_header(lambda header: header.replace(b'"pt"', b"1")),
    "git lfs pull": edited(lambda _: b"version https://git-lfs.github.com/spec/v1\noid sha256:00\nsize 5\n"),
    "second.safetensors is missing": indexed("second.safetensors"),
    "outside this folder": indexed("../model.safetensors"),
}


@pytest.mark.slow
@pytest.mark.parametrize("why", FAULTS)
def test_anything_else_is_refused_in_one_line(tmp_path, why):
    bare_model(tmp_path)
    FAULTS[why](tmp_path)
    with pytest.raises(UsageError, match=why) as refused:
        open_any(tmp_path)
    assert "\n" not in str(refused.value)


def test_the_advice_converts_a_pickled_model(tmp_path):
    tensors = bare_model(tmp_path)
    pickled(tmp_path)
    with pytest.raises(UsageError) as refused:
        open_any(tmp_path)
    exec(str(refused.value).partition("convert it: ")[2], {"transformers": transformers})  # noqa: S102
    assert torch.equal(open_any(tmp_path).network.wte.weight, tensors["wte.weight"])


def test_a_file_in_place_of_its_folder(tmp_path):
    bare_model(tmp_path)
    with pytest.raises(UsageError, match="is a file") as refused:
        open_any(tmp_path / "model.safetensors")
    assert open_any(str(refused.value).rpartition(", ")[2]).settings.preset == SIZE


@pytest.mark.parametrize("name", ["a b", "./typo", "gpt2"])
def test_a_name_that_is_neither_folder_nor_repository(name):
    with pytest.raises(UsageError, match="no such folder, and no OWNER/NAME"):
        find_model(name)
