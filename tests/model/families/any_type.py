"""A small random model of any type of transformers, and the comparison of all that we compute with the library."""

import copy
import re

import numpy as np
import pytest
import torch
from peft import AutoPeftModelForCausalLM
from torch.nn.functional import cross_entropy
from transformers import AutoConfig, AutoModelForCausalLM

from fedgpt2.api.language_model import open_any
from fedgpt2.batch import Batch
from fedgpt2.config import Model
from fedgpt2.config.model import Lora
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.generation import generate
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.network import Kernels, build_network, random_weights
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, initial_weights, sized, with_base
from fedgpt2.training.gradient.exact import Exact
from tests.model.families.models import CONTEXT, in_transformers, save_tokenizer
from tests.model.families.test_masks import with_kernels
from tests.support.packed_conversations import conversations, error, gradient_of, unequal

TOLERANCE = 2e-4  # of a whole gradient, relative to its norm
_WIDTH = (
    "hidden_size",
    "n_embd",
    "d_model",
    "word_embed_proj_dim",
    "embedding_dim",
    "attention_hidden_size",
    "lru_width",
)
_LAYERS = ("num_hidden_layers", "n_layer", "n_layers", "num_layers", "decoder_layers", "encoder_layers", "num_blocks")
_HEADS = ("num_attention_heads", "n_head", "n_heads", "decoder_attention_heads", "attention_heads")
_INNER = ("intermediate_size", "ffn_dim", "n_inner", "decoder_ffn_dim", "dff", "shared_intermediate_size")
_SIZES = {
    **dict.fromkeys(_WIDTH, 64),
    **dict.fromkeys(_LAYERS, 4),
    **dict.fromkeys(_HEADS, 4),
    **dict.fromkeys(_INNER, 96),
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), 300),
    **dict.fromkeys(("max_position_embeddings", "n_positions", "max_target_positions"), 2 * CONTEXT),
    **dict.fromkeys(("head_dim", "global_head_dim", "linear_key_head_dim", "linear_value_head_dim"), 16),
    **dict.fromkeys(("num_experts", "num_local_experts", "n_routed_experts", "linear_num_value_heads"), 4),
    **dict.fromkeys(("num_key_value_heads", "num_experts_per_tok", "linear_num_key_heads", "eos_token_id"), 2),
    **dict.fromkeys(("moe_intermediate_size", "shared_expert_intermediate_size"), 32),
    **dict.fromkeys(("rotary_dim", "hidden_size_per_layer_input", "mamba_n_heads", "mamba_d_state"), 8),
    **dict.fromkeys(("mamba_d_head", "mamba_chunk_size"), 16),
    **dict.fromkeys(("n_group", "topk_group", "bos_token_id"), 1),
    **dict.fromkeys(("pad_token_id", "num_kv_shared_layers", "decoder_start_token_id"), 0),
    "mamba_d_ssm": 128,
    "ffn_hidden_size": 96,
}
_FACTOR = re.compile(r"multiplier$|^logits?_scal(e|ing)$|^scale_(emb|depth)$")
_CAP = re.compile(r"soft_?cap")
_OWN = {  # what sets their published models apart, or what the common sizes do not reach
    "gemma4_text": {"num_kv_shared_layers": 2, "layer_types": ["sliding_attention", "full_attention"] * 2},
    "granitemoehybrid": {"num_local_experts": 0, "layer_types": ["mamba", "attention"] * 2},
    "lfm2": {"layer_types": ["conv", "full_attention"] * 2},
}
_IMAGES = {"depth": 1, "num_hidden_layers": 1, "hidden_size": 32, "num_heads": 2, "num_attention_heads": 2}
_IMAGES |= {"intermediate_size": 32, "out_hidden_size": 64, "position_embedding_size": 16}


def _small(kind):
    """Return the entries that make a model small, and give its factors, caps and windows values that matter."""
    usual = AutoConfig.for_model(kind).to_dict()
    entries = {name: size for name, size in _SIZES.items() if name in usual}
    for name, value in usual.items():
        if _FACTOR.search(name) and isinstance(value, int | float):
            entries[name] = type(value)(2 if isinstance(value, int) else 0.7)
        elif _CAP.search(name):
            entries[name] = 3.0
        elif name == "sliding_window" and value:
            entries[name] = 6
    return entries | _OWN.get(kind, {})


def small_config(kind):
    """Return the library's configuration. Raises any of its errors if the common sizes do not suit the type."""
    usual = AutoConfig.for_model(kind)
    if not hasattr(usual, "text_config"):
        return AutoConfig.for_model(kind, **_small(kind))
    text = "ministral3" if kind == "mistral3" else usual.text_config.model_type
    parts = {"text_config": {"model_type": text, **_small(text)}}
    if "vision_config" in usual.sub_configs:
        parts["vision_config"] = _IMAGES
    return AutoConfig.for_model(kind, **parts)


def save_random(folder, config, auto=AutoModelForCausalLM):
    """Write a model in which all that a checkpoint stores is random, with a tokeniser of bytes."""
    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = auto.from_config(config, dtype=torch.float32)
        for tensor in model.state_dict().values():
            if tensor.is_floating_point():
                tensor += 0.05 * torch.randn_like(tensor)
    model.save_pretrained(folder)
    save_tokenizer(folder)
    return folder


def library_gradient(model, batch, like):
    """Return the loss and the flat gradient of a batch, whose documents the library computes one by one."""
    model.zero_grad()
    total = 0.0
    for tokens, learnt in conversations(batch) if batch.is_masked else [(each, None) for each in batch.tokens]:
        ids = torch.from_numpy(tokens).long()
        losses = cross_entropy(model(ids[None, :-1], use_cache=False).logits[0].float(), ids[1:], reduction="none")
        total += (losses if learnt is None else losses[learnt[1:]]).sum() / batch.n_targets
    total.backward()
    gradients = {_own_name(name): each.grad for name, each in model.named_parameters(remove_duplicate=False)}
    wanted = FlatState(like.schema)
    for name, view in wanted.views.items():
        if gradients.get(name) is not None:
            view.copy_(gradients[name])
    return total.item(), wanted.flat


def assert_as_exact_in_bf16(network, theirs):
    """With random weights, some types are so sensitive that the error on one sequence differs tenfold by chance."""

    def errors(tokens):
        batch = Batch(tokens[None])
        _, exact = library_gradient(theirs, batch, network.weights)
        yield error(gradient_of(Exact(1, "bf16"), network, batch)[1].flat, exact)
        with torch.autocast("cpu", torch.bfloat16):
            coarse = library_gradient(theirs, batch, network.weights)[1]
        yield error(coarse, exact)

    tokens = unequal(CONTEXT).tokens[0]
    if next(errors(tokens)) > 0.1:
        ratios = [ours / library for ours, library in (errors(np.roll(tokens, shift)) for shift in range(5))]
        assert np.median(ratios) < 3, ratios


def assert_same_gradient(network, theirs):
    """On plain text and on packed conversations, also with recomputed activations and in the factors of an audit."""
    packed = unequal(CONTEXT)
    for batch in (Batch(packed.tokens), packed):
        loss, wanted = library_gradient(theirs, batch, network.weights)
        result, found = gradient_of(Exact(2, "fp32"), network, batch)
        assert result.loss == pytest.approx(loss, rel=1e-5)
        if error(found.flat, wanted) >= TOLERANCE:  # In fp32, the library's own rounding can be most of that (xLSTM).
            _, wanted = library_gradient(copy.deepcopy(theirs).double(), batch, network.weights)
        assert error(found.flat, wanted) < TOLERANCE
        assert error(with_kernels(network, batch, Kernels.recomputing()), wanted) < TOLERANCE

    whole = Batch(packed.tokens, ~packed.starts, packed.starts)  # an audit sees only the tokens with a loss
    _, found = gradient_of(Exact(2, "fp32"), network, whole)
    factors = token_factors(network, whole, whole.loss_mask, network.shape.spec().names("matrix", layer=1))
    products = torch.cat([(rows.T @ columns).flatten() for rows, columns in factors.values()]) / whole.n_targets
    assert error(products, torch.cat([found.views[name].flatten() for name in factors])) < TOLERANCE


def _own_name(name):
    return name.removeprefix("base_model.model.").replace("language_model.", "")


def assert_same_logits(network, theirs):
    tokens = torch.from_numpy(unequal(CONTEXT).tokens[:1, :-1]).long()
    with torch.no_grad():
        assert error(network.logits(network(tokens)), theirs(tokens, use_cache=False).logits) < 1e-5
        written = [*generate(network, tokens[0, :9], 5, temperature=0.0, generator=torch.Generator())]
        logits = theirs(torch.tensor([[*tokens[0, :9], *written]]), use_cache=False).logits[0, 8:-1]
    assert torch.allclose(logits[range(5), written], logits.amax(-1))


def frozen_as_built(model):
    """`from_pretrained` forgets which parameters a class freezes, such as Marian's sinusoidal positions."""
    with torch.device("meta"):
        built = type(model)(model.config)
    for name, parameter in built.named_parameters():
        model.get_parameter(name).requires_grad = parameter.requires_grad
    return model


def check_full_training(folder, out):
    ours = open_any(folder)
    theirs = frozen_as_built(in_transformers(folder))
    assert_same_gradient(ours.network, theirs)
    assert_as_exact_in_bf16(ours.network, theirs)
    write_model(out, ours.settings, ours.tokenizer, ours.network.weights)
    assert_same_logits(ours.network, in_transformers(out))
    assert torch.equal(initial_weights(sized(Model(init=str(out)))).flat, ours.network.weights.flat)
    assert random_weights(ours.network.shape, 0).flat.isfinite().all()


def check_adapters(folder, out):
    settings = with_base(sized(Model(init=str(folder)), Lora(4, embeddings="missing")))
    weights = random_weights(settings.shape, 0)
    weights.flat.add_(0.02 * torch.randn(len(weights.flat), generator=torch.Generator().manual_seed(0)))
    network = build_network(settings.shape, weights)
    tokenizer = initial_tokenizer(settings)
    write_model(out / "adapter", settings, tokenizer, weights, adapter=True)
    theirs = AutoPeftModelForCausalLM.from_pretrained(out / "adapter", is_trainable=True, attn_implementation="eager")
    assert_same_gradient(network, theirs.eval())
    assert_as_exact_in_bf16(network, theirs)
    assert torch.equal(open_any(out / "adapter").network.weights.flat, weights.flat)
    write_model(out / "merged", settings, tokenizer, weights)
    assert_same_logits(network, in_transformers(out / "merged"))
