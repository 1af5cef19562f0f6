"""The tensors of the models of `FAMILIES`, named and shaped as in their checkpoints. No torch.

It states only what the modules of transformers have; `adapter` refuses to build a model whose modules differ.
"""

import re
from functools import cache, partial
from importlib import import_module, metadata, util
from typing import TYPE_CHECKING

from fedgpt2.errors import SetupError
from fedgpt2.model.families.options import FAMILIES, Family, Options, options_of
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.types import Architecture, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState

__all__ = ["ARCHITECTURE", "INSTALL", "import_library", "is_installed", "require_library"]

INSTALL = (  # a validator also gives this advice to its miners, and does not know how they were installed
    'run python -m pip install -e ".[transformers]" in the project\'s folder, or give uvx --with "transformers<6"'
)
# the lowest version of each optional package, and the first that is too new, as in pyproject.toml
_VERSIONS = {"transformers": ((5, 23), (6, 0)), "peft": ((0, 22), (1, 0)), "bitsandbytes": ((0, 51), (1, 0))}


@cache
def is_installed(package: str) -> bool:
    """Whether transformers, peft or bitsandbytes is installed in a supported version. It is not imported."""
    if util.find_spec(package) is None:
        return False
    lowest, too_new = _VERSIONS[package]
    return lowest <= tuple(map(int, re.findall(r"\d+", metadata.version(package))[:2])) < too_new


def _has_library() -> bool:
    return is_installed("transformers")


@cache
def import_library() -> None:
    """Import what transformers imports if it is there. Raises SetupError if that was built for another torch."""
    for package in filter(util.find_spec, ("torchvision", "torchaudio")):
        try:
            import_module(package)
        except (AttributeError, ImportError, OSError, RuntimeError) as error:
            raise SetupError(
                f"transformers imports {package}, which does not fit the installed torch ({str(error)[:80]}): "
                "run python -m pip uninstall -y torchvision torchaudio"
            ) from error


def require_library(architecture: str) -> None:
    """Raise SetupError unless transformers is installed. It is not imported, which would take seconds."""
    if not _has_library():
        raise SetupError(f"a {FAMILIES[architecture].title} model needs transformers 5.23 or a later 5: {INSTALL}")


class _FamilyArchitecture:
    """See `Architecture`; one object serves all families."""

    def available(self) -> bool:
        return _has_library()

    def spec(self, shape: ModelShape) -> ModelSpec:
        family, options = FAMILIES[str(shape.architecture)], options_of(shape)
        tensors = {
            "model.embed_tokens.weight": TensorSpec((shape.vocab_size, shape.n_embd), "embedding"),
            "model.norm.weight": TensorSpec((shape.n_embd,), "vector"),
        }
        if not options.tie_word_embeddings:
            tensors["lm_head.weight"] = TensorSpec((shape.vocab_size, shape.n_embd), "head")
        for layer in range(shape.n_layer):
            block = _block(shape, family, options, layer)
            tensors |= {f"model.layers.{layer}.{name}": tensor for name, tensor in block.items()}
        return ModelSpec(
            tensors,
            attention_width=shape.n_layer * shape.n_head * options.head_dim,
            activation_bytes=shape.n_layer * _activation_bytes(shape, family, options),
        )

    def network(self, shape: ModelShape, weights: "FlatState") -> "Network":
        require_library(str(shape.architecture))
        import_library()
        from fedgpt2.model.families.adapter import Adapter

        return Adapter(shape, weights)

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        from fedgpt2.model.families.adapter import initialise

        return initialise(shape, seed)


def _block(shape: ModelShape, family: Family, options: Options, layer: int) -> dict[str, TensorSpec]:
    width, inner = shape.n_embd, options.intermediate_size
    queries, keys = shape.n_head * options.head_dim, options.num_key_value_heads * options.head_dim
    linear = {  # [out, in]
        "self_attn.q_proj": (queries, width),
        "self_attn.k_proj": (keys, width),
        "self_attn.v_proj": (keys, width),
        "self_attn.o_proj": (width, queries),
        "mlp.gate_proj": (inner, width),
        "mlp.up_proj": (inner, width),
        "mlp.down_proj": (width, inner),
    }
    if family.fused:
        linear = {
            "self_attn.qkv_proj": (queries + 2 * keys, width),
            "self_attn.o_proj": (width, queries),
            "mlp.gate_up_proj": (2 * inner, width),
            "mlp.down_proj": (width, inner),
        }
    vector = partial(TensorSpec, role="vector", layer=layer)
    norms = ("input_layernorm", "post_attention_layernorm", *family.norms)
    tensors = {f"{name}.weight": vector((width,)) for name in norms}
    if family.head_norms:
        tensors |= {f"self_attn.{name}.weight": vector((options.head_dim,)) for name in ("q_norm", "k_norm")}
    for name, size in linear.items():
        part, _, leaf = name.partition(".")
        residual = leaf in ("o_proj", "down_proj")
        tensors[f"{name}.weight"] = TensorSpec(size, "matrix", layer, output_axis=0, residual=residual)
        if leaf in family.biases or (options.mlp_bias if part == "mlp" else options.attention_bias):
            tensors[f"{name}.bias"] = vector(size[:1], residual=residual)
    return tensors


def _activation_bytes(shape: ModelShape, family: Family, options: Options) -> int:
    """Estimate what a token leaves in a block: three vectors for each norm, and four each in attention and MLP."""
    queries = shape.n_head * options.head_dim
    normalised = (2 + len(family.norms)) * shape.n_embd + (2 * queries if family.head_norms else 0)
    return 4 * (3 * normalised + 4 * queries + 4 * options.intermediate_size)


ARCHITECTURE: Architecture = _FamilyArchitecture()
