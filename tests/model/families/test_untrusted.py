"""A mistaken or hostile configuration gets no further than its examination, and is refused with the cause."""

import json
import sys

import msgspec
import pytest

from fedgpt2.config import Model
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.families import examination
from fedgpt2.model.families.building import config_of
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.model.stored_tensors import StoredTensors
from fedgpt2.types import ModelShape

SIZES = {
    "hidden_size": 16,
    "intermediate_size": 24,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
    "max_position_embeddings": 32,
    "vocab_size": 300,
}
PHI = {"model_type": "phi", **SIZES}


@pytest.fixture(autouse=True)
def _examined_anew(examined_here, monkeypatch):
    monkeypatch.setattr(examination, "_findings", examination._findings.__wrapped__)


def ordered(entries=(), **changes):
    """A small Phi as an order states it, with further `entries` in its configuration."""
    found = examination.examine(PHI)
    described = msgspec.structs.replace(found.description, config=PHI | dict(entries), **changes)
    return ModelShape(*found.sizes, architecture="transformers", options=msgspec.json.encode(described).decode())


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value"), [("_attn_implementation", "owner/kernel"), ("num_hidden_layers", 50)])
def test_an_order_cannot_set_an_entry_under_another_name(name, value):
    """The library sets entries in their order, and `a` would be renamed only where it comes last."""
    shape = ordered({"attribute_map": {"a": name}, "a": value})
    weights = random_weights(shape, 0)
    assert weights.flat.equal(random_weights(ordered(), 0).flat)
    assert len(build_network(shape, weights).model.layers) == 1


def test_the_order_of_two_names_for_one_setting_makes_no_difference():
    names = [("model_type", "bloom"), ("n_embed", 16), ("n_layer", 1), ("num_hidden_layers", 2)]
    assert config_of(dict(names)).n_layer == config_of(dict(reversed(names))).n_layer


def test_an_order_cannot_leave_out_the_bias_of_the_head():
    with pytest.raises(SetupError, match="other tensors"):
        build_network(ordered(head_bias=""))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("version", "advice"), [("5.99.0", "transformers==5.99.0"), ("4.0.0", "of fedgpt2"), ("6.1.0", "of fedgpt2")]
)
def test_a_miner_that_lacks_the_type_is_told_to_install_only_a_version_that_it_can_use(version, advice):
    with pytest.raises(SetupError, match=f"no model of the type 'future'; .*{advice}"):
        build_network(ordered({"model_type": "future"}, version=version))


DIFFERENT_BLOCKS = SIZES | {
    "model_type": "gemma3n_text",
    "num_hidden_layers": 45,
    "intermediate_size": list(range(8, 53)),
    "num_kv_shared_layers": 0,
    "head_dim": 8,
    "laurel_rank": 4,
    "hidden_size_per_layer_input": 4,
    "vocab_size_per_layer_input": 300,
}
MISTAKES = {
    "vocab_size.*expected int": json.dumps(PHI | {"vocab_size": "300"}),
    "no hidden_act 'GELU'": json.dumps(PHI | {"hidden_act": "GELU"}),
    "1 to 1,024 layers": json.dumps(PHI | {"num_hidden_layers": 0}),
    "vocabulary": json.dumps(PHI | {"vocab_size": 1 << 21}),
    "Unicode": json.dumps(PHI | {"note": "\ud800"}),
    "nested": '{"model_type": "phi", "a": ' * 600 + "1" + "}" * 600,
    "as JSON": "// mine\n" + json.dumps(PHI),
}


@pytest.mark.parametrize("cause", MISTAKES)
def test_a_file_is_refused_in_one_line_with_the_cause(tmp_path, cause):
    (tmp_path / "config.json").write_text(MISTAKES[cause])
    with pytest.raises(UsageError, match=rf"\A.*config\.json.*{cause}.*correct.*\Z"):
        sized(Model(config=str(tmp_path)))


@pytest.mark.slow(ci=False)
def test_a_model_with_more_kinds_of_tensors_than_an_order_holds_is_refused():
    with pytest.raises(UsageError, match="too many"):
        examination.examine(DIFFERENT_BLOCKS)


@pytest.mark.slow
def test_a_model_whose_queries_depend_on_their_place_in_a_long_sequence_does_not_pack():
    dense = SIZES | {"model_type": "llama4_text", "head_dim": 8, "intermediate_size_mlp": 24, "moe_layers": []}
    dense |= {"num_hidden_layers": 4, "floor_scale": 20}
    assert not examination.examine(dense).traits.packs
    assert examination.examine(dense | {"attn_temperature_tuning": False}).traits.packs


@pytest.mark.slow
def test_a_broken_library_is_not_blamed_on_the_model(tmp_path, monkeypatch):
    monkeypatch.undo()
    (tmp_path / "transformers.py").write_text("raise ImportError")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    with pytest.raises(SetupError, match="cannot be loaded"):
        examination.examine(PHI | {"note": "examined nowhere else"})


@pytest.mark.slow
def test_stored_layers_that_the_configuration_leaves_out_are_named(tmp_path, caplog):
    from transformers import PhiConfig, PhiForCausalLM

    for layers in (1, 2):
        PhiForCausalLM(PhiConfig(**SIZES | {"num_hidden_layers": layers})).save_pretrained(tmp_path)
        caplog.clear()
        StoredTensors([tmp_path / "model.safetensors"], ordered())
        assert ("model.layers.1." in caplog.text) == (layers == 2)
