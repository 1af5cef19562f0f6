"""The models of the jobs, from transformers and peft."""

import torch
from torch import Tensor, nn
from transformers import GPT2Config, GPT2LMHeadModel

from benchmarks.race.rivals.recipes import BASE, LENGTH, LORA_RANK

# GPT-2's activation in one kernel, and no dropout, which only slows a single pass over a text.
_FAST = {
    "activation_function": "gelu_pytorch_tanh",
    "attn_pdrop": 0.0,
    "embd_pdrop": 0.0,
    "resid_pdrop": 0.0,
    "use_cache": False,
}
_PADDED_VOCABULARY = 50_304  # a multiple of 64, which a GPU's fastest kernels need


def load_gpt2(name: str, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Load a model from a folder or from the hub's cache."""
    model: nn.Module = GPT2LMHeadModel.from_pretrained(name, local_files_only=True, dtype=dtype, **_FAST)
    return model


def build_model(job: str, dtype: torch.dtype = torch.float32) -> nn.Module:
    """Return the model with which a job begins. Frozen weights are held in `dtype`, and trained ones in fp32."""
    model: nn.Module
    if job == "nano":
        model = GPT2LMHeadModel(GPT2Config(n_layer=4, n_head=4, n_embd=128, n_positions=LENGTH, **_FAST))
    elif job == "small":
        model = GPT2LMHeadModel(GPT2Config(vocab_size=_PADDED_VOCABULARY, **_FAST))
    else:
        from peft import LoraConfig, get_peft_model  # pretraining should not pay for this import

        config = LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear", fan_in_fan_out=True)
        model = get_peft_model(load_gpt2(BASE, dtype), config)
    return model


def trained_weights(model: nn.Module) -> dict[str, nn.Parameter]:
    """Return the weights that are not frozen, by their names."""
    return {name: weight for name, weight in model.named_parameters() if weight.requires_grad}


def mean_loss(model: nn.Module, batch: Tensor) -> Tensor:
    """Return the cross-entropy of all tokens but the first of each row."""
    logits = model(batch[:, :-1]).logits
    return nn.functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())
