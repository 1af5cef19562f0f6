"""Adapters on their way to peft and transformers, and from peft."""

import json
import shutil
from dataclasses import replace
from functools import partial

import pytest
import torch
from peft import AutoPeftModelForCausalLM, IA3Config, LoHaConfig, LoraConfig, PromptTuningConfig, get_peft_model
from transformers import AutoConfig, AutoTokenizer, Gemma3Config, Gemma3ForConditionalGeneration

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.config import Lora, Model
from fedgpt2.config.model import preset_of
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.network import build_network
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, initial_weights, sized, with_base
from tests.model.families.models import MODELS, in_transformers
from tests.model.lora.bases import adapted, save_base, trained_weights
from tests.model.pretrained.bases.hub import COMMIT, NAME
from tests.model.pretrained.bases.test_fetching import flip_a_bit
from tests.model.pretrained.folders import change_json

pytestmark = pytest.mark.usefixtures("in_fp32")

TOKENS = torch.arange(12)[None]
QUICK = ("gpt2", "untied")
PLAIN = partial(LoraConfig, r=2)


@torch.no_grad()
def ours(network):
    return network.logits(network(TOKENS))


@torch.no_grad()
def theirs(model):
    return model.float().eval()(TOKENS).logits


def assert_same(found, expected):
    torch.testing.assert_close(found, expected, atol=2e-5, rtol=1e-4)


def in_peft(folder):
    return AutoPeftModelForCausalLM.from_pretrained(folder, attn_implementation="eager", dtype=torch.float32)


def exported(base, **changes):
    """Write trained adapters beside `base`, as `adapter` and as `merged`; return their logits."""
    shape = adapted(base, **changes)
    weights = trained_weights(shape)
    settings = replace(sized(Model(init=str(base))), preset=preset_of(shape))
    for name in ("adapter", "merged"):
        write_model(base.parent / name, settings, initial_tokenizer(settings), weights, adapter=name == "adapter")
    return ours(build_network(shape, weights))


def saved_by_peft(base, rows=None, kind=PLAIN, **options):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = in_transformers(base)
        model.resize_token_embeddings(rows, mean_resizing=False)
        model = get_peft_model(model, kind(task_type="CAUSAL_LM", **options))
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter.data += 0.05 * torch.randn_like(parameter)
    model.save_pretrained(base.parent / "adapter")
    return base.parent / "adapter", theirs(model)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [*QUICK, *(pytest.param(name, marks=pytest.mark.slow(ci=False)) for name in MODELS if name not in QUICK)]
)
def test_adapter_and_merged_export_give_the_logits_of_the_run(tmp_path, name):
    base = save_base(tmp_path / "base", name)
    expected = exported(base, tokens=(3, 7))
    assert not torch.allclose(theirs(in_transformers(base)), expected, atol=0.01)
    assert_same(theirs(in_transformers(tmp_path / "merged")), expected)
    assert_same(theirs(in_peft(tmp_path / "adapter")), expected)
    assert_same(ours(open_any(tmp_path / "adapter").network), expected)


@pytest.mark.slow
def test_tokens_beyond_the_base_are_exported(base, tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(base)
    tokenizer.add_tokens([f"<{number}>" for number in range(17)], special_tokens=True)
    tokenizer.save_pretrained(base)
    expected = exported(base)
    assert expected.shape[-1] == 274
    assert_same(theirs(in_transformers(tmp_path / "merged")), expected)
    assert_same(theirs(in_peft(tmp_path / "adapter")), expected)
    assert_same(ours(open_any(tmp_path / "adapter").network), expected)


@pytest.mark.slow
def test_adapters_on_four_bits_keep_their_logits(base, tmp_path):
    expected = exported(base, bits=4)
    assert_same(theirs(in_transformers(tmp_path / "merged")), expected)
    assert_same(ours(open_any(tmp_path / "adapter").network), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        pytest.param({}, marks=pytest.mark.slow(ci=False)),
        {"target_modules": "all-linear", "use_rslora": True, "trainable_token_indices": [7, 3]},
        {"layers_to_transform": [1], "rank_pattern": {"q_proj": 3}, "alpha_pattern": {"1.self_attn.v_proj": 5}},
    ],
)
def test_an_adapter_of_peft_is_used_continued_or_merged(base, options):
    folder, expected = saved_by_peft(base, **options)
    assert_same(ours(open_any(folder).network), expected)
    for lora in (Lora(rank=8), Lora()):
        model = with_base(sized(Model(init=str(folder)), lora))
        assert_same(ours(build_network(model.shape, initial_weights(model))), expected)
    with pytest.raises(UsageError, match="at least"):
        sized(Model(init=str(folder)), Lora(rank=1))


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"use_dora": True, "rows": 275, "modules_to_save": ["lm_head"]},
        {"init_lora_weights": "pissa"},
        {"kind": IA3Config},
        {"kind": LoHaConfig, "target_modules": ["q_proj"]},
    ],
    ids=["DoRA", "PiSSA", "IA3", "LoHa"],
)
@pytest.mark.filterwarnings("ignore::UserWarning:peft")
def test_an_adapter_of_another_kind_is_merged_and_a_run_goes_on_from_that(base, options):
    folder, expected = saved_by_peft(base, **options)
    assert_same(ours(open_any(folder).network), expected)
    for lora in (Lora(rank=1, embeddings="missing"), Lora()):
        model = with_base(sized(Model(init=str(folder)), lora))
        assert_same(ours(build_network(model.shape, initial_weights(model))), expected)


@pytest.mark.slow
@pytest.mark.parametrize("with_config", [False, True])
def test_an_adapter_comes_from_the_hub(base, hub, with_config):
    hub.folder, expected = saved_by_peft(base)
    if with_config:
        shutil.copy(base / "config.json", hub.folder)
    assert_same(ours(open_any(NAME).network), expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "changes", "words"),
    [
        ({}, {"alora_invocation_tokens": [3]}, "alora_invocation_tokens"),
        ({}, {"megatron_config": {"a": 1}, "megatron_core": "any.module"}, "megatron_config"),
        ({"use_dora": True}, {"target_modules": ["q_proj"]}, "fits no layer"),
        ({"kind": PromptTuningConfig, "num_virtual_tokens": 2}, {}, "prompt"),
        ({}, {"lora_alpha": float("nan")}, "lora_alpha"),
        ({}, {"r": 3}, "check the rank"),
        ({}, {"base_model_name_or_path": "gone"}, "base_model_name_or_path"),
    ],
)
def test_an_adapter_that_would_be_misread_is_refused(base, options, changes, words):
    folder, _ = saved_by_peft(base, **options)
    change_json(folder / "adapter_config.json", **changes)
    with pytest.raises(UsageError, match=words):
        open_any(folder)


@pytest.mark.slow
def test_an_export_notices_another_base(base, tmp_path):
    exported(base)
    flip_a_bit(base)
    with pytest.raises(UsageError, match="other weights"):
        open_any(tmp_path / "adapter")


def simulated(folder, init, words):
    fedgpt2.run_simulation(
        miners=1,
        rounds=2,
        model={"init": str(init)},
        lora={"rank": 2},
        data={"source": str(words), "cache": str(words.parent / "cache")},
        ranking={"rule": "off"},
        run={"dir": str(folder), "eval_windows": 2, "threads": 1},
    )
    return folder


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples")
def test_a_run_is_exported_after_its_base_has_moved(base, tmp_path, words):
    run = simulated(tmp_path / "run", base, words)
    with pytest.raises(UsageError, match="still needs"):
        fedgpt2.export(run, base, overwrite=True)
    moved = base.rename(tmp_path / "moved")
    out = tmp_path / "out"
    with pytest.raises(SetupError, match=r"--base\.allow"):
        fedgpt2.export(run, out)
    assert main(["export", "--run.dir", str(run), "--out", str(out), "--adapter", "--base.allow", str(moved)]) == 0
    assert fedgpt2.sample(out, "ta", tokens=4) == fedgpt2.sample(run, "ta", tokens=4)
    fedgpt2.export(run, out, overwrite=True)
    assert_same(theirs(in_transformers(out)), ours(open_any(run).network))


@pytest.mark.slow
@pytest.mark.usefixtures("short_samples", "hub")
def test_a_backup_finds_its_revision_on_another_machine(tmp_path, words, move_to):
    run = tmp_path / "copy"
    fedgpt2.backup(simulated(tmp_path / "run", NAME, words), run)
    move_to("another")
    out = fedgpt2.export(run, tmp_path / "out", adapter=True).path
    config = json.loads((out / "adapter_config.json").read_text())
    assert (config["base_model_name_or_path"], config["revision"]) == (NAME, COMMIT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "rows", "options"),
    [
        ("llama", 275, {}),
        ("llama", 260, {"modules_to_save": ["embed_tokens", "lm_head", "norm"]}),
        ("llama", 275, {"modules_to_save": ["embed_tokens"]}),
        ("llama", 275, {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True}),
        ("llama", 275, {"trainable_token_indices": [3, 273]}),
        ("llama", None, {"target_modules": ["q_proj", "embed_tokens"]}),
        ("untied", 275, {"target_modules": ["q_proj", "embed_tokens", "lm_head"], "bias": "all"}),
        ("gpt2", 275, {"fan_in_fan_out": True}),
        ("gpt2", None, {"modules_to_save": ["lm_head"], "fan_in_fan_out": True}),
    ],
)
@pytest.mark.filterwarnings("ignore::UserWarning:peft")
def test_an_adapter_with_whole_embeddings_computes_what_peft_does_and_is_exported(tmp_path, name, rows, options):
    base = save_base(tmp_path / "base", name)
    change_json(base / "config.json", dtype="float32")
    folder, expected = saved_by_peft(base, rows, **options)
    found = open_any(folder)
    torch.testing.assert_close(ours(found.network), expected, atol=0.05, rtol=0)  # some CPUs hold a base in bf16
    for adapter, load in ((True, in_peft), (False, in_transformers)):
        write_model(tmp_path / "out", found.settings, found.tokenizer, found.network.weights, adapter=adapter)
        assert_same(theirs(load(tmp_path / "out")), expected)


@pytest.mark.slow
def test_the_text_model_of_a_gemma_that_reads_images_is_adapted(tmp_path):
    base = save_base(tmp_path / "base", "gemma3")
    vision = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
    config = Gemma3Config(text_config=AutoConfig.from_pretrained(base), vision_config=vision, mm_tokens_per_image=4)
    whole = Gemma3ForConditionalGeneration(config)
    whole.model.language_model.load_state_dict(in_transformers(base).model.state_dict())
    whole.save_pretrained(base)
    assert_same(ours(open_any(base).network), theirs(in_transformers(base)))
    expected = exported(base)
    assert_same(theirs(in_peft(tmp_path / "adapter")), expected)
    assert_same(theirs(in_transformers(tmp_path / "merged")), expected)
    folder, expected = saved_by_peft(base, target_modules=["q_proj"])
    assert_same(ours(open_any(folder).network), expected)


def test_a_gated_model_gets_the_way_in(hub, monkeypatch):
    hub.gated = True
    monkeypatch.delenv("HF_TOKEN")
    with pytest.raises(UsageError, match=r"gated.*hf auth login"):
        open_any(NAME)
