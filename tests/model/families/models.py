"""A tiny random model of each family, made and saved by transformers."""

import shutil

import torch
from tokenizers import Tokenizer
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from tests.model.pretrained.folders import change_json

CONTEXT = 32
_SIZES = {
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "hidden_size": 32,
    "head_dim": 8,
    "intermediate_size": 48,
    "max_position_embeddings": CONTEXT,
    "vocab_size": 272,
    "tie_word_embeddings": True,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "pad_token_id": None,
}
_SLIDING = {"sliding_window": 5, "layer_types": ["sliding_attention", "full_attention"]}
_LLAMA_3 = {"rope_type": "llama3", "rope_theta": 500.0, "factor": 4.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
_YARN = {"rope_type": "yarn", "rope_theta": 1e4, "factor": 2.0, "original_max_position_embeddings": 16}
_LONGROPE = {"rope_type": "longrope", "partial_rotary_factor": 0.5, "short_factor": [1, 2], "long_factor": [3, 5]}
_GEMMA_3 = {
    "sliding_attention": {"rope_type": "default", "rope_theta": 100.0},
    "full_attention": {"rope_type": "linear", "rope_theta": 1e6, "factor": 8.0},
}

# Each has what sets its published models apart, with values that matter at this size.
MODELS = {
    "llama": {"model_type": "llama", "rope_parameters": _LLAMA_3 | {"original_max_position_embeddings": 16}},
    "untied": {"model_type": "llama", "tie_word_embeddings": False, "attention_bias": True, "mlp_bias": True},
    "mistral": {"model_type": "mistral", "sliding_window": 5, "tie_word_embeddings": False},
    "qwen2": {"model_type": "qwen2", "use_sliding_window": True, "sliding_window": 5, "max_window_layers": 1},
    "qwen3": {"model_type": "qwen3", "head_dim": 16, "rope_parameters": _YARN},
    "gemma": {"model_type": "gemma", "num_key_value_heads": 1, "pad_token_id": 0},
    "gemma2": {"model_type": "gemma2", "attn_logit_softcapping": 0.3, "final_logit_softcapping": 4.0, **_SLIDING},
    "gemma3": {"model_type": "gemma3_text", "query_pre_attn_scalar": 12, "rope_parameters": _GEMMA_3, **_SLIDING},
    "ministral": {"model_type": "ministral", **_SLIDING},
    "smollm3": {"model_type": "smollm3", "no_rope_layer_interval": 2},
    "phi3": {"model_type": "phi3", "sliding_window": 5, "tie_word_embeddings": False},
    "phi4 mini": {"model_type": "phi3", "rope_parameters": _LONGROPE, "original_max_position_embeddings": 24},
    "150000 tokens": {"model_type": "qwen2", "vocab_size": 150_000, "hidden_size": 16, "head_dim": 4},
}


def save_model(folder, name="llama", **changes):
    """Write a model with a tokeniser of bytes. Norms and biases are random too, so that no test passes without them."""
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**_SIZES | MODELS[name] | changes))
        for parameter in model.parameters():
            parameter.data += 0.1 * torch.randn_like(parameter)
    model.save_pretrained(folder)
    save_tokenizer(folder)
    return folder


def save_tokenizer(folder, **roles):
    tokenizer = Tokenizer.from_buffer(train_bpe([], 257))
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END_OF_TEXT, **roles).save_pretrained(folder)


def copy_of(folder, parent, **changes):
    """Copy a model into a folder of `parent`, with changes of its config.json."""
    copy = shutil.copytree(folder, parent / "model")
    change_json(copy / "config.json", **changes)
    return copy


def in_transformers(folder):
    """Open a model with the plain attention, which is the only one that caps its scores."""
    return AutoModelForCausalLM.from_pretrained(folder, attn_implementation="eager")
