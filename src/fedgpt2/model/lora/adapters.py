"""The names of the adapters' tensors, and the check that adapters suit their model. No torch."""

from fedgpt2.errors import UsageError
from fedgpt2.types import Adapters, ModelShape

NF4_BLOCK = 64  # values that share a scale
NEW_TOKENS = {"embedding": "new_tokens.embedding", "head": "new_tokens.head"}
"""By the role of a frozen matrix: the tensor [tokens, width] that is added to its rows `Adapters.tokens`."""


def factor_names(matrix: str) -> tuple[str, str]:
    """Return the names of A and B for the frozen `matrix`, as peft names them in a module."""
    layer = matrix.removesuffix(".weight")
    return f"{layer}.lora_A.default.weight", f"{layer}.lora_B.default.weight"


def target_modules(shape: ModelShape) -> list[str]:
    """Return the layers with adapters as peft selects them: by their last name, unless other modules have that too."""
    tensors = shape.without_lora().spec().tensors
    layers = {name.rpartition(".")[0] for name, tensor in tensors.items() if tensor.role == "matrix"}
    others = {name.rpartition(".")[0] for name in tensors} - layers
    parents = {path.rpartition(".")[0] for path in layers}
    taken = {part for path in others | parents for part in path.split(".")}
    return sorted({path if (leaf := path.rpartition(".")[2]) in taken else leaf for path in layers})


def adapters_of(shape: ModelShape) -> Adapters:
    """Return `shape.lora`. Raises UsageError if there is none, or if it does not suit the model."""
    if not shape.lora:
        raise UsageError("LoRA is no model of its own: name one with --model.init, and add --lora.rank")
    tokens = list(shape.lora.tokens)
    if tokens != sorted(set(tokens)) or any(token >= shape.vocab_size for token in tokens):
        raise UsageError(f"the adapters' tokens are not ascending ids below {shape.vocab_size:,}")
    if shape.lora.rank > shape.n_embd:
        raise UsageError(f"--lora.rank {shape.lora.rank}: at most the model's width, {shape.n_embd}; 16 is usual")
    return shape.lora
