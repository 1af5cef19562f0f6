"""An export behaves in transformers as its run does in `fedgpt2 sample`."""

import json
import shutil

import msgspec
import pytest
import torch
from msgspec import structs
from safetensors.torch import load_file
from transformers import AutoTokenizer

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.config import Model
from fedgpt2.model.chat.stops import end_of_turn
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.families.known.options import library_config
from fedgpt2.model.pretrained.export import with_end_of_turn, write_model
from fedgpt2.model.pretrained.extras import Extras
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.recipe_file import write_recipe
from tests.model.families.chat_model import END, OVER, save_chat_model, write_conversations
from tests.model.families.models import in_transformers
from tests.model.pretrained.folders import change_json

GENERATION = {"do_sample": True, "temperature": 0.6, "top_p": 0.1, "max_new_tokens": 30, "typical_p": 0.99}
QUESTION = {"role": "user", "content": "7?"}


def read(file):
    return json.loads(file.read_text())


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    """A folder with a run that has learnt to say `yes`, and the export of its backup; the initial model has moved."""
    home = tmp_path_factory.mktemp("export")
    initial = save_chat_model(home / "initial")
    change_json(initial / "generation_config.json", **GENERATION)
    (initial / "tokenizer.model").write_bytes(b"\xff\x00 pieces")
    fedgpt2.run_simulation(
        miners=1,
        rounds=15,
        model={"init": str(initial)},
        data={"source": str(write_conversations(home / "a.jsonl")), "cache": str(home / "cache"), "windows": 4},
        optimizer={"lr": 0.02},
        ranking={"rule": "off"},
        run={"dir": str(home / "run"), "eval_windows": 2, "threads": 1},
    )
    initial.rename(home / "moved")
    fedgpt2.backup(home / "run", home / "copy")
    fedgpt2.export(home / "copy", home / "export")
    return home


def test_phi_is_written_with_the_positions_in_their_published_form(saved):
    """transformers 4 refuses any other keys, and Ollama reads only `type`."""
    config = library_config(sized(Model(init=str(saved("phi4 mini")))).shape)
    assert config["rope_scaling"] == {"type": "longrope", "short_factor": [1, 2], "long_factor": [3, 5]}
    assert config["original_max_position_embeddings"] == 24


@pytest.mark.slow
def test_generate_stops_where_sample_does(home):
    tokenizer = AutoTokenizer.from_pretrained(home / "export")
    prompt = tokenizer.apply_chat_template([QUESTION], add_generation_prompt=True, return_tensors="pt")
    (tokens,) = in_transformers(home / "export").generate(**prompt)
    assert tokenizer.decode(tokens) == "<go>u:7?<over>a:yes<over>"
    assert fedgpt2.sample(home / "run", "7?", chat=True) == "yes"


def test_llama_cpp_finds_the_end_of_a_turn_and_the_template_keeps_its_text(home):
    exported, initial = (AutoTokenizer.from_pretrained(home / name) for name in ("export", "moved"))
    assert exported.eos_token_id == OVER
    assert read(home / "export" / "tokenizer_config.json")["added_tokens_decoder"][str(OVER)]["special"]
    assert exported.apply_chat_template([QUESTION]).input_ids == initial.apply_chat_template([QUESTION]).input_ids


def test_settings_and_files_outlive_the_initial_model(home):
    initial = read(home / "moved" / "generation_config.json") | {"eos_token_id": [END, OVER]}
    assert initial.items() <= read(home / "export" / "generation_config.json").items()
    assert (home / "export" / "tokenizer.model").read_bytes() == b"\xff\x00 pieces"
    assert AutoTokenizer.from_pretrained(home / "export").padding_side == "left"


@pytest.mark.slow
def test_a_run_without_extras_takes_them_from_its_initial_model(home, tmp_path):
    fedgpt2.backup(home / "run", tmp_path / "run")
    recipe = structs.replace(read_recipe(tmp_path / "run"), extras=None)
    write_recipe(tmp_path / "run", recipe)
    assert open_any(tmp_path / "run").generation.temperature is None
    write_recipe(tmp_path / "run", structs.replace(recipe, init=str(home / "moved")))
    assert open_any(tmp_path / "run").generation.temperature == 0.6


@pytest.mark.slow
def test_a_model_that_has_learnt_no_conversations_keeps_its_end_of_text(home, tmp_path):
    model = open_any(home / "moved")
    usage = with_end_of_turn(model.usage, model.tokenizer)
    write_model(tmp_path, model.settings, model.tokenizer, model.network.weights, usage)
    assert AutoTokenizer.from_pretrained(tmp_path).eos_token_id == END
    assert (tmp_path / "chat_template.jinja").read_text() == model.template.source


def test_bf16(home, tmp_path, capsys):
    command = ["export", "--run.dir", str(home / "run"), "--out", str(tmp_path), "--dtype"]
    assert main([*command, "int4"]) == 2
    assert "bf16" in capsys.readouterr().err
    assert main([*command, "bf16"]) == 0
    rounded = in_transformers(tmp_path)
    assert rounded.dtype == torch.bfloat16
    for name, exact in load_file(home / "export" / "model.safetensors").items():
        assert torch.equal(rounded.get_parameter(name), exact.bfloat16())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stated", "flags", "equivalent"),
    [
        ({"do_sample": False, "repetition_penalty": 3.0, "max_new_tokens": 30}, "", {"repetition_penalty": 3.0}),
        ({"do_sample": True, "min_p": 1, "top_k": -1}, "--tokens 30", {}),
        ({"top_p": 0.9, "repetition_penalty": 3.0}, "--tokens 30 --top_p 0 --repetition_penalty 1", {}),
    ],
)
def test_sample_follows_the_model_unless_flags_say_otherwise(home, tmp_path, capsys, stated, flags, equivalent):
    folder = shutil.copytree(home / "moved", tmp_path / "model")
    (folder / "generation_config.json").unlink()
    tokenizer = AutoTokenizer.from_pretrained(folder)
    prompt = tokenizer("So", return_tensors="pt").input_ids
    (tokens,) = in_transformers(folder).generate(prompt, max_new_tokens=30, **equivalent)
    (folder / "generation_config.json").write_text(json.dumps(stated))
    assert main(["sample", "--model", str(folder), "--prompt", "So", *flags.split()]) == 0
    assert capsys.readouterr().out == tokenizer.decode(tokens[1:]).removesuffix(tokenizer.eos_token) + "\n"


@pytest.mark.slow
@pytest.mark.parametrize(("closing", "token"), [(" </s>\n", "</s>"), ("\n\n", None), (" ## End<end></s>", "<end>")])
def test_the_end_of_a_turn_is_the_first_token_after_an_answer(closing, token):
    template = ChatTemplate("{% for m in messages %}<start>{{ m.content }}" + closing + "{% endfor %}")
    assert end_of_turn(template, [" ", "\n\n", "<start>", "</s>", "<end>"]) == token


@pytest.mark.parametrize("extras", [{"files": {"../a.py": ""}}, {"tokenizer_settings": {"tokenizer_class": "Own"}}])
def test_a_validator_can_name_no_other_file_or_setting_to_a_friend(extras):
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(json.dumps(extras), type=Extras)
