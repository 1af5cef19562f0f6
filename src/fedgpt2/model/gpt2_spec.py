"""The tensors of GPT-2, named and shaped as in the checkpoints on the Hugging Face hub. No torch."""

from functools import partial
from typing import TYPE_CHECKING

from fedgpt2.errors import UsageError
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.types import Architecture, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.gpt2 import GPT2


UNTIED = '{"tie_word_embeddings":false}'  # the options of a GPT-2 whose output head is not its embedding
_ACTIVATION_BYTES = 64  # that a block saves for the backward pass, per token and unit of width


class _GPT2Architecture:
    """See `Architecture`. The planner and `--help` need `spec` alone, so `gpt2` is imported late."""

    def available(self) -> bool:
        return True

    def spec(self, shape: ModelShape) -> ModelSpec:
        if shape.options and shape.options != UNTIED:
            raise UsageError("a GPT-2 has no options beside its sizes and an untied head")
        width = shape.n_embd
        tensors = {
            "wte.weight": TensorSpec((shape.vocab_size, width), "embedding"),
            "wpe.weight": TensorSpec((shape.block_size, width), "positions"),
            "ln_f.weight": TensorSpec((width,), "vector"),
            "ln_f.bias": TensorSpec((width,), "vector"),
        }
        if shape.options:
            tensors["lm_head.weight"] = TensorSpec((shape.vocab_size, width), "head")
        for layer in range(shape.n_layer):
            tensors |= {f"h.{layer}.{name}": tensor for name, tensor in _block(width, layer).items()}
        all_widths = shape.n_layer * width
        return ModelSpec(tensors, attention_width=all_widths, activation_bytes=_ACTIVATION_BYTES * all_widths)

    def network(self, shape: ModelShape, weights: "FlatState") -> "GPT2":
        from fedgpt2.model.gpt2 import GPT2

        return GPT2(shape, weights)

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        from fedgpt2.model.gpt2 import initialise

        return initialise(shape, seed)


def _block(c: int, layer: int) -> dict[str, TensorSpec]:
    """Return the tensors of a block of width `c`."""
    matrix = partial(TensorSpec, role="matrix", layer=layer)
    vector = partial(TensorSpec, role="vector", layer=layer)
    return {
        "ln_1.weight": vector((c,)),
        "ln_1.bias": vector((c,)),
        "attn.c_attn.weight": matrix((c, 3 * c), parts=3),
        "attn.c_attn.bias": vector((3 * c,)),
        "attn.c_proj.weight": matrix((c, c), residual=True),
        "attn.c_proj.bias": vector((c,), residual=True),
        "ln_2.weight": vector((c,)),
        "ln_2.bias": vector((c,)),
        "mlp.c_fc.weight": matrix((c, 4 * c)),
        "mlp.c_fc.bias": vector((4 * c,)),
        "mlp.c_proj.weight": matrix((4 * c, c), residual=True),
        "mlp.c_proj.bias": vector((c,), residual=True),
    }


ARCHITECTURE: Architecture = _GPT2Architecture()
