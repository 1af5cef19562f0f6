"""Load a model in each rival's way, and as fast as its library makes it.

The libraries are imported here, on demand: most machines lack some, and Unsloth must come before transformers.
"""

from typing import Any, TypeAlias

import torch

from benchmarks.gpu.rivals.order import Order

Library: TypeAlias = Any  # a model or tokeniser of transformers

_LINEAR = ["q_proj", "k_proj", "v_proj", "o_proj", "gate_proj", "up_proj", "down_proj"]
_LONGEST = 8192  # tokens in a row; Unsloth would cut a longer one unless it is flat


def load(order: Order, device: torch.device, dtype: torch.dtype) -> tuple[Library, Library]:
    """Return the model, ready for training without gradient checkpointing, and its tokeniser."""
    model = _unsloth(order, dtype) if order.rival == "unsloth" else _transformers(order, device, dtype)
    from transformers import AutoTokenizer

    model.config.use_cache = False
    return model.train(), AutoTokenizer.from_pretrained(order.model)


def recompute_activations(order: Order, model: Library) -> None:
    """Turn gradient checkpointing on."""
    options = {"use_reentrant": False, "preserve_rng_state": False}  # nothing is drawn, and a graph could not save that
    if order.rival == "unsloth":
        model.for_training(use_gradient_checkpointing=True)
    elif hasattr(model, "activation_checkpointing_enable"):  # its name in newer versions of transformers
        model.activation_checkpointing_enable(options)
    else:
        model.gradient_checkpointing_enable(options)


def _unsloth(order: Order, dtype: torch.dtype) -> Library:
    from unsloth import FastLanguageModel

    model, _ = FastLanguageModel.from_pretrained(
        order.model,
        max_seq_length=_LONGEST,
        dtype=dtype,
        load_in_4bit=False,
        full_finetuning=not order.rank,
        use_gradient_checkpointing=False,
    )
    if not order.rank:
        return model
    return FastLanguageModel.get_peft_model(
        model, r=order.rank, lora_alpha=2 * order.rank, target_modules=_LINEAR, use_gradient_checkpointing=False
    )


def _transformers(order: Order, device: torch.device, dtype: torch.dtype) -> Library:
    from transformers import AttentionInterface, AutoModelForCausalLM

    from benchmarks.gpu.rivals.attention import attend

    if order.rival == "liger":
        from liger_kernel.transformers import apply_liger_kernel_to_llama

        apply_liger_kernel_to_llama()
    AttentionInterface.register("offsets", attend)  # transformers makes no mask for a name of ours
    model = AutoModelForCausalLM.from_pretrained(
        order.model,
        dtype=dtype if order.rank else torch.float32,
        device_map=device,
        attn_implementation="offsets",
    )
    if order.rival in ("compiled", "graphed"):
        _compile(model, is_dynamic=not order.is_static)
    return _with_adapters(model, order.rank) if order.rank else model


def _compile(model: Library, *, is_dynamic: bool) -> None:
    """Compile the loss, and one layer for all. The whole model would take minutes, and hardly be faster."""
    torch._dynamo.config.recompile_limit = 64
    model.enable_input_require_grads()  # or the first layer would be compiled apart
    for layer in model.model.layers:
        layer.compile(dynamic=is_dynamic)
    model.loss_function = torch.compile(model.loss_function, dynamic=is_dynamic)


def _with_adapters(model: Library, rank: int) -> Library:
    from peft import LoraConfig, get_peft_model
    from peft.tuners.lora import LoraLayer

    model = get_peft_model(model, LoraConfig(r=rank, lora_alpha=2 * rank, target_modules=_LINEAR))
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            layer.cast_input_dtype_enabled = False  # peft would copy each input to fp32, and autocast back again
    return model
