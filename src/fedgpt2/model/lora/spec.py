"""The tensors that LoRA trains, and those that it only loads. No torch.

A linear layer with the frozen matrix W computes W x + (alpha / rank) B A x, with A [rank, in] and B [out, rank].
"""

from dataclasses import replace
from typing import TYPE_CHECKING

from fedgpt2.errors import SetupError
from fedgpt2.model.families import optional_libraries
from fedgpt2.model.lora.adapters import NEW_TOKENS, adapters_of, factor_names
from fedgpt2.model_spec import ModelSpec, TensorSpec
from fedgpt2.types import Adapters, Architecture, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network


INSTALL = (
    'run python -m pip install -e ".[transformers]" in the project\'s folder, '
    'or give uvx --with "transformers<6" --with peft --with bitsandbytes'
)


def require_libraries(adapters: Adapters) -> None:
    """Raise SetupError unless the packages for these adapters are installed. They are not imported."""
    if adapters.bits == 4 and not FOUR_BITS.available():
        raise SetupError(f"--lora.bits 4 needs bitsandbytes 0.51 or later: {INSTALL}")


class _LoraArchitecture:
    """See `Architecture`. It is registered twice, so that a miner can announce whether it has bitsandbytes."""

    def __init__(self, *packages: str) -> None:
        self._packages = packages

    def available(self) -> bool:
        return all(map(optional_libraries.is_installed, self._packages))

    def spec(self, shape: ModelShape) -> ModelSpec:
        adapters = adapters_of(shape)
        base = shape.without_lora().spec()
        tensors = {}
        for name, frozen in base.tensors.items():
            if frozen.role == "matrix":
                outputs = frozen.shape[frozen.output_axis]
                inputs = frozen.shape[1 - frozen.output_axis]
                a, b = factor_names(name)
                tensors[a] = TensorSpec((adapters.rank, inputs), "matrix", frozen.layer, output_axis=0)
                tensors[b] = replace(frozen, shape=(outputs, adapters.rank), output_axis=0)
            elif frozen.role in NEW_TOKENS and adapters.tokens:
                tensors[NEW_TOKENS[frozen.role]] = TensorSpec((len(adapters.tokens), shape.n_embd), "vector")
        return replace(base, tensors=tensors, frozen=base.tensors)

    def network(self, shape: ModelShape, weights: "FlatState") -> "Network":
        require_libraries(adapters_of(shape))
        from fedgpt2.model.lora.network import LoraNetwork

        return LoraNetwork(shape, weights)

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        from fedgpt2.model.lora.network import initialise

        return initialise(shape, seed)


UNQUANTISED: Architecture = _LoraArchitecture()
FOUR_BITS: Architecture = _LoraArchitecture("bitsandbytes")
