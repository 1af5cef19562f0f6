"""Models that only transformers knows are computed as it does, or refused with the reason."""

import json
import os

import msgspec
import pytest
import torch
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForImageTextToText

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.errors import Reason, Refused, SetupError, UsageError
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.families.description import description_of
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.training.gradient.exact import Exact
from tests.miner.test_order_checks import check, model
from tests.model.families.any_type import (
    assert_same_logits,
    check_adapters,
    check_full_training,
    save_random,
    small_config,
)
from tests.model.families.models import copy_of, in_transformers
from tests.model.families.test_runs import Records

pytestmark = [
    pytest.mark.usefixtures("in_fp32"),
    pytest.mark.filterwarnings("ignore:fan_in_fan_out", "ignore:Model (has|with) `tie_word_embeddings"),
]


@pytest.fixture(scope="module")
def random_model(tmp_path_factory):
    root = tmp_path_factory.mktemp("types")

    def folder_of(kind):
        auto = {"auto": AutoModelForImageTextToText} if kind == "qwen3_5" else {}  # with its layers for images
        return root / kind if (root / kind).exists() else save_random(root / kind, small_config(kind), **auto)

    return folder_of


def with_options(shape, **changes):
    described = msgspec.structs.replace(description_of(shape), **changes)
    return msgspec.structs.replace(shape, options=msgspec.json.encode(described).decode())


# a wrapper with recurrent layers that mix packed documents; a bias in the head; scaled logits
@pytest.mark.usefixtures("examined_here")
@pytest.mark.filterwarnings("ignore:Found unexpected adapter keys.*language_model")  # those for the whole Qwen3.5
@pytest.mark.parametrize("kind", ["qwen3_5", "phi", "granite"])
def test_all_weights_and_adapters_train_as_in_the_library(random_model, kind, tmp_path):
    check_full_training(random_model(kind), tmp_path / "full")
    check_adapters(random_model(kind), tmp_path)


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
@pytest.mark.parametrize("lora", [{}, {"rank": 4, "bits": 4}], ids=["all weights", "4 bits"])
def test_a_run_learns_passes_its_audits_and_is_exported(random_model, words, tmp_path, monkeypatch, lora):
    monkeypatch.setattr("fedgpt2.validator.run_summary._SMALL_PAGES", 0)
    text = tmp_path / "words.txt"
    text.write_text(words.read_text()[:100_000])
    records = Records()
    result = fedgpt2.run_simulation(
        observer=records,
        miners=2,
        rounds=6,
        model={"init": str(random_model("phi"))},
        lora=lora,
        data={"source": str(text), "cache": str(tmp_path), "max_slots": 5},
        gradient={"precision": "fp32"},
        optimizer={"lr": 0.01},
        run={"dir": str(tmp_path / "run"), "threads": 1, "eval_windows": 4},
    )
    assert result.final_val_loss < records.rounds[0].initial_val_loss - 0.1
    assert [miner.pay for miner in result.miners] == pytest.approx([0.5, 0.5], rel=0.05)
    fedgpt2.export(tmp_path / "run", tmp_path / "export")
    ours = open_any(tmp_path / "run").network
    tokens = torch.arange(12)[None]
    torch.testing.assert_close(ours.logits(ours(tokens)), in_transformers(tmp_path / "export")(tokens).logits)
    assert "PhiForCausalLM" in (tmp_path / "export" / "README.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({"model_type": "qwen3_moe", "num_hidden_layers": 1}, "experts"),
        pytest.param(
            {"model_type": "bert", "num_hidden_layers": 1}, "causal|block by block", marks=pytest.mark.slow(ci=False)
        ),
        ({"model_type": "gemma3n_text", "num_hidden_layers": 10**9}, "memory"),
    ],
    ids=["experts", "not causal", "huge"],
)
def test_a_model_is_refused_in_one_line_by_its_configuration_alone(tmp_path, config, why):
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(UsageError, match=why) as refused:
        sized(Model(config=str(tmp_path)))
    assert len(str(refused.value).splitlines()) == 1


def test_entries_that_name_kernels_or_code_reach_transformers_neither_from_a_file_nor_from_an_order(
    random_model, tmp_path
):
    naming = {"_attn_implementation": "owner/kernel", "attn_implementation": "owner/kernel", "architectures": ["Own"]}
    shape = sized(Model(init=str(random_model("phi")))).shape
    assert sized(Model(init=str(copy_of(random_model("phi"), tmp_path, **naming)))).shape == shape
    config = description_of(shape).config
    hostile = with_options(shape, config=config | naming | {"auto_map": {"AutoModelForCausalLM": "own.Model"}})
    assert description_of(hostile).config == config


def test_a_miner_whose_library_builds_other_tensors_names_the_version_to_install(random_model):
    shape = sized(Model(init=str(random_model("phi")))).shape
    other = with_options(shape, version="5.99.0", tensors=description_of(shape).tensors[:-3], head_bias="")
    with pytest.raises(Refused, match=r"transformers==5\.99\.0") as refused:
        Trainer(torch.device("cpu"), Exact(1, "fp32")).model_with(other, FlatState(other.schema()))
    assert refused.value.reason is Reason.UNSUPPORTED_MODEL


def test_a_miner_refuses_longer_sequences_than_the_model_reads(random_model):
    shape = msgspec.structs.replace(sized(Model(init=str(random_model("phi")))).shape, block_size=4096)
    with pytest.raises(SetupError, match="at most"):
        build_network(shape)


@pytest.mark.slow
def test_a_miner_builds_no_layers_for_images(random_model):
    """Their sizes are not examined, so they could exhaust its memory."""
    folder = random_model("qwen3_5")
    shape = with_options(sized(Model(init=str(folder))).shape, config=json.loads((folder / "config.json").read_text()))
    with pytest.raises(SetupError, match="text model"):
        build_network(shape)


@pytest.mark.slow
def test_an_adapter_keeps_a_trained_head_whose_checkpoints_have_another_name(random_model, tmp_path):
    settings = LoraConfig(target_modules=["dense"], modules_to_save=["lm_head"], task_type="CAUSAL_LM")
    theirs = get_peft_model(in_transformers(random_model("gpt_neox")), settings).eval()
    for parameter in theirs.parameters():
        parameter.data += 0.1 * parameter.requires_grad * torch.randn_like(parameter)
    theirs.save_pretrained(tmp_path)
    assert_same_logits(open_any(tmp_path).network, theirs)


@pytest.mark.parametrize("options", ["{}", "[" * 5000, " " * 100_000 + "{}", '{"config": {}, "tensors": [["a"]]}'])
def test_a_miner_refuses_a_malformed_description(options):
    with pytest.raises(Refused) as refused:
        check(model(architecture="transformers", options=options))
    assert refused.value.reason is Reason.UNSUPPORTED_MODEL


def test_without_transformers_the_extra_is_named(random_model, monkeypatch):
    monkeypatch.setattr("fedgpt2.model.families.optional_libraries.has_transformers", lambda: False)
    with pytest.raises(SetupError, match=r"\.\[transformers\]"):
        fedgpt2.sample(random_model("phi"))


@pytest.mark.slow
def test_installed_kernels_for_gpus_do_not_get_a_model_refused(tmp_path, monkeypatch):
    kernels = "def causal_conv1d_fn(*_, **__): raise RuntimeError('no GPU')\ncausal_conv1d_update = causal_conv1d_fn"
    (tmp_path / "causal_conv1d.py").write_text(kernels)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    config = small_config("lfm2")
    config.vocab_size += 1  # so that no other test has examined it
    config.save_pretrained(tmp_path)
    assert sized(Model(config=str(tmp_path))).shape.n_layer == config.num_hidden_layers


def test_sampling_past_the_original_context_of_longrope_reads_the_text_again(saved):
    network = open_any(saved("phi4 mini")).network
    text = torch.arange(27)
    read = network.reader()
    states = [read(part) for part in text.split([23, 1, 1, 1, 1])]
    torch.testing.assert_close(states[-1], network(text[None])[:, -1])
