"""A configuration that is hostile, unknown or too large is refused in one line, from a folder and in an order."""

import json
import subprocess
import sys

import msgspec
import pytest

import fedgpt2
from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.errors import Reason, Refused, SetupError, UsageError
from fedgpt2.model.families import optional_libraries
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.types import ModelShape
from fedgpt2.validator.miners.compatibility import unsupported
from tests.miner.test_order_checks import check, model
from tests.model.families.models import copy_of
from tests.validator.miners.test_codec_agreement import info

CODE = {"AutoConfig": "own.Config", "AutoModel": "own.Model", "AutoModelForCausalLM": "own.Model"}
LLAMA_405B = {
    "num_hidden_layers": 126,
    "hidden_size": 16384,
    "num_attention_heads": 128,
    "head_dim": 128,
    "intermediate_size": 53248,
}
HOSTILE = {  # a part of the refusal -> the changes of config.json
    "num_hidden_layers is 1000000000": {"num_hidden_layers": 10**9},
    "auto_map": {"auto_map": CODE},
    "model_type is 'own'": {"model_type": "own", "auto_map": CODE},
    "B of memory": LLAMA_405B,
}
WRONG = {
    "model_type is ['llama']": {"model_type": ["llama"]},
    "hidden_size is '32'": {"hidden_size": "32"},
    "intermediate_size": {"intermediate_size": 10**12},
    "hidden_act": {"hidden_act": "os.system"},
    "does not divide": {"num_key_value_heads": 3},
    "head_dim": {"head_dim": 7},
    "pad_token_id": {"pad_token_id": 272},
    "rope_type": {"rope_parameters": {"rope_type": "own", "rope_theta": 10.0}},
    "transformers refuses": {"rope_parameters": 3},
    "is_causal": {"is_causal": False},
    "partial_rotary_factor": {"partial_rotary_factor": 0.5},
    "quantised": {"quantization_config": {"bits": 4}},
}
# The child may take 2 GB, and 30 s of a processor, most of which the imports need.
CAPPED = """
import resource, runpy
resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30))
resource.setrlimit(resource.RLIMIT_CPU, (30, 30))
runpy.run_module("fedgpt2", run_name="__main__")
"""


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("why", HOSTILE)
def test_train_refuses_under_a_cap_on_memory_and_time(saved, tmp_path, why):
    folder = copy_of(saved("llama"), tmp_path, **HOSTILE[why])
    (folder / "own.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    flags = ["--model.init", str(folder), "--data.source", "sample", "--device", "cpu", "--validator.port", "0"]
    command = [sys.executable, "-c", CAPPED, "train", *flags]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    (line,) = ended.stderr.splitlines()
    assert why in line
    assert ended.returncode in (1, 2)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("why", HOSTILE | WRONG)
def test_a_folder_is_refused_in_one_line(saved, tmp_path, why):
    folder = copy_of(saved("llama"), tmp_path, **(HOSTILE | WRONG)[why])
    with pytest.raises((UsageError, SetupError)) as refused:
        fedgpt2.sample(folder)
    (line,) = str(refused.value).splitlines()
    assert why in line


def test_a_simulation_of_too_large_a_model_states_the_memory(saved, tmp_path):
    folder = copy_of(saved("llama"), tmp_path, **LLAMA_405B)
    with pytest.raises(SetupError, match=r"needs [\d.,]+ [GT]B of memory"):
        fedgpt2.run_simulation(model={"config": str(folder)})


def test_entries_that_name_kernels_or_classes_do_not_reach_transformers(saved, tmp_path):
    naming = {"_attn_implementation": "owner/kernel", "attn_implementation": "owner/kernel", "architectures": ["Own"]}
    folder = copy_of(saved("llama"), tmp_path, **naming)
    assert sized(Model(init=str(folder))).preset == sized(Model(init=str(saved("llama")))).preset


ORDERS = {
    "n_layer 1000000000": {"n_layer": 10**9},
    "architecture 'os.path'": {"architecture": "os.path"},
    "auto_map": {"options": json.dumps({"auto_map": CODE})},
    "_attn_implementation": {"options": '{"_attn_implementation": "owner/kernel"}'},
    "characters": {"options": " " * 100_000 + "{}"},
    "options": {"options": '{"rope_scaling":' + "[" * 2000},
    "limits.model_parameters": {"n_layer": 1024, "options": '{"intermediate_size": 1048576}'},
    "Llama has no sliding_window": {"options": '{"sliding_window": 4}'},
    "no sliding_window": {"architecture": "qwen3", "options": '{"layer_types": "s"}'},
    "low_freq_factor": {"options": '{"rope_scaling": {"rope_type": "llama3", "factor": 2}}'},
    "GPT-2 has no options": {"architecture": msgspec.UNSET, "options": "{}"},
}


@pytest.mark.parametrize("why", ORDERS)
def test_a_miner_refuses_an_order(why):
    with pytest.raises(Refused) as refused:
        check(model(**{"architecture": "llama"} | ORDERS[why]))
    assert refused.value.reason is Reason.UNSUPPORTED_MODEL
    assert why in refused.value.detail


def test_without_transformers_the_extra_is_named(saved, monkeypatch):
    monkeypatch.setattr(optional_libraries, "has_transformers", lambda: False)
    with pytest.raises(SetupError, match=r"\.\[transformers\]"):
        fedgpt2.sample(saved("llama"))
    with pytest.raises(Refused, match="known: gpt2"):
        check(model(architecture="llama"))


@pytest.mark.parametrize(("listed", "takes_part"), [(None, False), (["gpt2"], False), (["gpt2", "llama"], True)])
def test_only_miners_that_build_the_architecture_get_orders(listed, takes_part):
    miner = msgspec.structs.replace(info(), ext={"architectures": listed})
    why = unsupported(ValidatorConfig(model=Model("llama:1x2x8x16")), miner)
    assert why is None if takes_part else "llama" in why


def test_the_orders_of_a_gpt2_have_no_new_field():
    assert len(msgspec.to_builtins(ModelShape(1, 2, 8, 16))) == 5
