"""An export is the model that the user brought, with new weights."""

import json
import re
import shutil
import textwrap
from contextlib import chdir
from pathlib import Path

import pytest
import torch
import transformers
from msgspec import structs
from peft import AutoPeftModelForCausalLM, LoraConfig, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.published_form import find_original
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.recipe_file import write_recipe
from tests.model.families.any_type import assert_same_logits, save_random, small_config
from tests.model.families.chat_model import write_conversations
from tests.model.families.models import save_model, save_tokenizer

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("examined_here", "short_samples", "in_fp32"),
    pytest.mark.filterwarnings("ignore:Model (has|with) `tie_word_embeddings"),
    pytest.mark.filterwarnings("ignore:Found unexpected adapter keys"),  # those for Qwen3.5's other class
]

WRAPPERS = ["qwen3_5", "gemma4", "mistral3", "qwen3_vl"]
KINDS = [*WRAPPERS, "lfm2", "granitemoehybrid"]


def save_published(folder, kind):
    """Write a small model with a draft layer that transformers ignores, and with the settings of a processor."""
    save_random(folder, small_config(kind), AutoModelForImageTextToText if kind in WRAPPERS else AutoModelForCausalLM)
    draft = {"mtp.fc.weight": torch.full((3, 3), 0.5), "mtp.places": torch.arange(3)}
    save_file(load_file(folder / "model.safetensors") | draft, folder / "draft", {"format": "pt"})
    (folder / "draft").replace(folder / "model.safetensors")
    save_tokenizer(folder, extra_special_tokens={"image_token": "<image>"})
    (folder / "preprocessor_config.json").write_text('{"do_resize": false}')
    return folder


def config_in(folder):
    return json.loads((folder / "config.json").read_text())


def settings_in(folder):
    return transformers.AutoConfig.from_pretrained(folder).to_diff_dict()


def train(model, **lora):
    home = model.parent
    fedgpt2.run_simulation(
        miners=1,
        rounds=1,
        model={"init": str(model)},
        lora=lora,
        data={"source": str(write_conversations(home / "a.jsonl")), "cache": str(home / "cache"), "windows": 1},
        optimizer={"lr": 0.003},
        ranking={"rule": "off"},
        run={"dir": str(home / "run"), "eval_windows": 1, "threads": 1},
    )
    return home / "run"


def by_its_card(export, card=None):
    """Run the code on the model card, or on another `card`, and return its model."""
    lines = Path(card or Path(export, "README.md")).read_text().splitlines()
    names = {}
    with chdir(export):
        exec(textwrap.dedent("\n".join(line for line in lines if line.startswith("    "))), names)  # noqa: S102
    return names["model"]


@pytest.mark.parametrize("kind", KINDS)
def test_without_training_it_equals_the_original(kind, tmp_path):
    folder = save_published(tmp_path / "model", kind)
    out = tmp_path / "out"
    model = open_any(folder)
    original = find_original(model.network.shape, model.usage.extras, "published", [str(folder)])
    write_model(out, model.settings, model.tokenizer, model.network.weights, model.usage, original=original)
    torch.testing.assert_close(*(load_file(each / "model.safetensors") for each in (out, folder)), rtol=0, atol=0)
    assert settings_in(out) == settings_in(folder)
    assert (out / "preprocessor_config.json").read_bytes() == (folder / "preprocessor_config.json").read_bytes()
    assert AutoTokenizer.from_pretrained(out).image_token_id == AutoTokenizer.from_pretrained(folder).image_token_id


@pytest.mark.parametrize("kind", KINDS)
def test_adapter_and_merged_model_give_our_logits_on_the_class_of_the_base(kind, tmp_path):
    folder = save_published(tmp_path / "model", kind)
    own_class = getattr(transformers, config_in(folder)["architectures"][0])
    run = train(folder, rank=4)
    ours = open_any(run).network
    assert all(view.any() for view in ours.weights.views.values())

    adapted = by_its_card(fedgpt2.export(run, tmp_path / "adapter", adapter=True))
    merged = by_its_card(fedgpt2.export(run, tmp_path / "merged", form="published"))
    assert type(merged) is type(adapted.get_base_model()) is own_class
    assert_same_logits(ours, adapted)
    assert_same_logits(ours, merged)
    assert torch.equal(open_any(tmp_path / "adapter").network.weights.flat, ours.weights.flat)
    if kind != "qwen3_vl":  # transformers has no such class for it
        assert_same_logits(ours, AutoModelForCausalLM.from_pretrained(fedgpt2.export(run, tmp_path / "usual")))
        assert_same_logits(ours, by_its_card(fedgpt2.export(run, tmp_path / "text", form="text")))
        assert_same_logits(ours, by_its_card(fedgpt2.export(run, tmp_path / "part", adapter=True, form="text")))
    if kind == "qwen3_5":
        for auto in (AutoPeftModelForCausalLM, AutoModelForCausalLM):
            assert_same_logits(ours, auto.from_pretrained(tmp_path / "adapter"))


@pytest.mark.parametrize(
    ("kind", "auto", "options"),
    [
        ("qwen3_5", AutoModelForCausalLM, {}),
        ("qwen3_5", AutoModelForImageTextToText, {}),
        ("gemma4", AutoModelForCausalLM, {}),  # it has a linear layer outside its blocks
        ("gemma4", AutoModelForCausalLM, {"use_dora": True}),
    ],
)
def test_an_adapter_of_peft_is_read_whichever_class_it_was_trained_on(kind, auto, options, tmp_path):
    base = auto.from_pretrained(save_published(tmp_path / "model", kind))
    layers = [name for name, _ in base.named_modules() if name.endswith(("up_proj", "per_layer_model_projection"))]
    alphas = {name: 3 for name in layers if "vision" not in name}
    settings = LoraConfig(target_modules="all-linear", alpha_pattern=alphas, init_lora_weights=False, **options)
    theirs = get_peft_model(base, settings).eval()
    theirs.save_pretrained(tmp_path / "adapter")
    assert_same_logits(open_any(tmp_path / "adapter").network, theirs)


def test_without_the_original_the_text_model_is_exported_and_a_copy_helps(tmp_path, caplog):
    run = train(save_published(tmp_path / "model", "gemma4"))
    moved = (tmp_path / "model").rename(tmp_path / "moved")
    assert config_in(fedgpt2.export(run, tmp_path / "text").path)["model_type"] == "gemma4_text"
    assert "--base.allow" in caplog.text
    with pytest.raises(UsageError, match=r"--base\.allow"):
        fedgpt2.export(run, tmp_path / "whole", form="published")
    whole = fedgpt2.export(run, tmp_path / "whole", bases=[str(moved)])
    assert settings_in(whole.path) == settings_in(moved)
    assert config_in(whole.path)["text_config"]["global_head_dim"] == 512  # for Ollama
    assert_same_logits(open_any(run).network, by_its_card(whole))


def overwrite(folder, part):
    """Give other values to the tensors that have `part` in their names."""
    tensors = load_file(folder / "model.safetensors")
    save_file({name: each + (part in name) for name, each in tensors.items()}, folder / "draft", {"format": "pt"})
    (folder / "draft").replace(folder / "model.safetensors")


def test_untrained_parts_come_only_from_a_model_in_which_they_are_unchanged(tmp_path, caplog):
    folder = save_published(tmp_path / "model", "gemma4")
    images = {name: each.clone() for name, each in load_file(folder / "model.safetensors").items() if "vision" in name}
    run = train(folder)
    overwrite(folder, "language_model")  # as in the export of a run that goes on
    whole = fedgpt2.export(run, tmp_path / "whole").path

    overwrite(folder, "vision")
    assert config_in(fedgpt2.export(run, tmp_path / "text").path)["model_type"] == "gemma4_text"
    assert "has changed" in caplog.text
    with pytest.raises(UsageError, match="has changed"):
        fedgpt2.export(run, tmp_path / "other", form="published")
    written = load_file(fedgpt2.export(run, whole, overwrite=True).path / "model.safetensors")
    torch.testing.assert_close({name: written[name] for name in images}, images, rtol=0, atol=0)


@pytest.mark.parametrize("form", ["text", "published"])
@pytest.mark.parametrize("lora", [{}, {"rank": 4}], ids=["whole", "adapter"])
def test_an_export_keeps_its_form_and_hands_it_on(lora, form, tmp_path):
    run = train(save_published(tmp_path / "model", "qwen3_5"), **lora)

    def names(out, **options):
        (file,) = fedgpt2.export(run, out, adapter=bool(lora), overwrite=True, **options).path.glob("*.safetensors")
        return load_file(file).keys()

    first = names(tmp_path / "out", form=form)
    assert names(tmp_path / "out") == first
    shutil.move(tmp_path / "out", run / "export")
    assert names(tmp_path / "new") == first


@pytest.mark.parametrize(("kind", "text_class"), [("gemma4", "Gemma4ForCausalLM"), ("qwen3_5", None)])
def test_the_line_of_an_export_names_a_text_class_that_would_misread_it(kind, text_class, tmp_path, capsys):
    run = train(save_published(tmp_path / "model", kind))
    for form in ("auto", "text"):
        capsys.readouterr()
        assert main(["export", "--run.dir", str(run), "--out", str(tmp_path / form), "--form", form]) == 0
        named = re.findall(r"\w+ForCausalLM", capsys.readouterr().out)
        assert named == ([text_class] if text_class and form == "auto" else [])


def test_train_refuses_an_unknown_form_before_it_begins(tmp_path):
    with pytest.raises(UsageError, match="--form"):
        fedgpt2.train(form="whole", run={"dir": tmp_path / "run"})
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize("lora", [{}, {"rank": 4}], ids=["all weights", "adapters"])
def test_every_table_grows_for_added_tokens_and_a_repeated_head_follows(lora, tmp_path):
    folder = save_published(tmp_path / "model", "gemma4")
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokenizer.add_tokens([f"<{i}>" for i in range(50)] + ["yes"])
    tokenizer.save_pretrained(folder)
    tensors = {name: values.clone() for name, values in load_file(folder / "model.safetensors").items()}
    tensors["lm_head.weight"] = tensors["model.language_model.embed_tokens.weight"].clone()
    save_file(tensors, folder / "model.safetensors", {"format": "pt"})

    run = train(folder, **lora)
    ours = open_any(run).network
    tokens = torch.tensor([[5, len(tokenizer) - 1, 7]])
    theirs = by_its_card(fedgpt2.export(run, tmp_path / "out"))
    torch.testing.assert_close(ours.logits(ours(tokens)), theirs(tokens).logits, rtol=1e-3, atol=1e-4)


def test_a_run_from_before_the_published_form_takes_no_model_of_another_size_for_its_original(tmp_path):
    run = train(save_model(tmp_path / "model"))
    recipe = read_recipe(run)
    write_recipe(run, structs.replace(recipe, extras=structs.replace(recipe.extras, config={})))
    save_model(tmp_path / "model", intermediate_size=16)
    assert_same_logits(open_any(run).network, by_its_card(fedgpt2.export(run, tmp_path / "out")))
