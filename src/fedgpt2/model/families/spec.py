"""The architecture `transformers`: any model that the library computes, once it has been examined. No torch."""

from collections.abc import Mapping
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.model.families import optional_libraries
from fedgpt2.model.families.description import ARCHITECTURE_NAME, description_of, harmless, spec_of, tensors_of
from fedgpt2.model.families.examination import Traits, examine
from fedgpt2.model.families.optional_libraries import import_library, is_supported, require_library
from fedgpt2.model_spec import ModelSpec
from fedgpt2.types import ARCHITECTURES, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network


class Family:
    """An `Architecture` whose models transformers computes. `known` derives one for the types that need no trial."""

    def available(self) -> bool:
        """See `Architecture`."""
        return optional_libraries.has_transformers()

    def stated(self, file: Path, config: Mapping[str, Any], generation: Mapping[str, Any]) -> ModelShape:
        """Return the model that `config`, the content of `file`, describes. Blocking.

        `generation`: the content of its generation_config.json, whose end tokens a known family keeps in its shape.
        Raises UsageError for one that cannot be trained, and SetupError without transformers.
        """
        require_library(config["model_type"])
        try:
            found = examine(config)
            options = msgspec.json.encode(found.description).decode()
            shape = ModelShape(*found.sizes, architecture=ARCHITECTURE_NAME, options=options)
            shape.spec()
        except UsageError as error:
            kind = printable(config["model_type"])
            advice = "name another model, or correct a mistake in this file"
            raise UsageError(f"{file}: this {kind} is refused: {error}; {advice}") from error
        return shape

    def spec(self, shape: ModelShape) -> ModelSpec:
        """See `Architecture`."""
        return spec_of(shape)

    def config(self, shape: ModelShape) -> dict[str, Any]:
        """Return the content of config.json. Raises UsageError."""
        described = description_of(shape)
        return described.config | {"architectures": [described.model_class]} | self.vocabulary(shape)

    def vocabulary(self, shape: ModelShape) -> dict[str, int]:
        """Return the entries of `config` that state the size of the vocabulary."""
        further = [name for name in description_of(shape).growing if name.isidentifier()]
        sizes: dict[str, int] = harmless(dict.fromkeys(["vocab_size", *further], shape.vocab_size))
        return sizes

    def end_tokens(self, shape: ModelShape) -> list[int]:
        """Return the tokens that end a generation by `config`, whatever the tokeniser says of them."""
        return []

    def is_wrapped(self, shape: ModelShape) -> bool:
        """Whether transformers keeps a checkpoint's layers for images or sound if it opens it for text."""
        return description_of(shape).wrapped

    def takes_offsets(self, shape: ModelShape) -> bool:
        """See `Network`. The trial of that way cuts a model to a few layers, which no description allows."""
        return False

    def traits(self, shape: ModelShape) -> Traits:
        """Return how this machine computes the model. Raises SetupError if it cannot, or not alike. Blocking."""
        described = description_of(shape)
        installed = metadata.version("transformers")
        advice = f'python -m pip install "transformers=={described.version}"'
        if installed == described.version:
            advice = "the run must begin anew, from an unchanged model"
        elif not is_supported("transformers", described.version):  # installing it would not help
            advice = f"the run uses {described.version}, so install the same version of fedgpt2 as its host"
        config = self.config(shape)
        try:
            found = examine(config)
        except UsageError as error:
            raise SetupError(f"transformers {installed} cannot train the run's model: {error}; {advice}") from error
        if found.description.config != harmless(config):  # of a wrapper, only the text model has been examined
            raise SetupError("the run's configuration is not that of a text model")
        if shape.block_size > found.sizes[3]:
            raise SetupError(f"the run's model reads {found.sizes[3]:,} tokens at most, not {shape.block_size:,}")
        built = tensors_of(found.description, shape.vocab_size)
        if built != shape.spec().tensors or found.description.head_bias != described.head_bias:
            raise SetupError(f"transformers {installed} gives the run's model other tensors; {advice}")
        return found.traits

    def network(self, shape: ModelShape, weights: "FlatState") -> "Network":
        """See `Architecture`. Raises SetupError."""
        require_library(str(shape.architecture))
        import_library()
        from fedgpt2.model.families.network import Adapter

        return Adapter(shape, weights)

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        """See `Architecture`. Raises SetupError."""
        require_library(str(shape.architecture))
        import_library()
        from fedgpt2.model.families.network import initialise

        return initialise(shape, seed)


ARCHITECTURE = Family()


def family_named(model_type: str) -> Family:
    """Return the family for the `model_type` of a config.json."""
    registered = ARCHITECTURES[model_type] if model_type in ARCHITECTURES.names else None
    return registered if isinstance(registered, Family) else ARCHITECTURE


def is_of_library(shape: ModelShape) -> bool:
    """Whether transformers computes the model, or the base of its adapters. That excludes GPT-2."""
    return isinstance(ARCHITECTURES[shape.architecture or "gpt2"], Family)


def family_of(shape: ModelShape) -> Family:
    """Return the family of a model that `is_of_library`."""
    return family_named(str(shape.architecture))
