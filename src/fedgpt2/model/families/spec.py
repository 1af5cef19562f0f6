"""The architecture `transformers`, and the check that the library is installed. No torch."""

import os
import re
from collections.abc import Mapping
from functools import cache, lru_cache
from importlib import import_module, metadata, util
from pathlib import Path
from subprocess import DEVNULL, PIPE
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec import Struct

from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.model.families.description import Description, description_of, harmless, spec_of, tensors_of
from fedgpt2.model_spec import ModelSpec
from fedgpt2.system.launch.child import Child, python_command, with_same_imports
from fedgpt2.types import ARCHITECTURES, ModelShape

if TYPE_CHECKING:
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState


# --- Have a model of transformers examined in a process of its own, within limits. No torch.
# Its configuration is untrusted: a number in it may make the library allocate or loop without end. A model is built in
# this process only after that one has built and run it.

_EXAMINER = "fedgpt2.model.families.examiner"
_PYTHON_FAILED = 1  # the exit status after a traceback
_ISOLATED = {
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": "65536",  # or the heap would keep gigabytes of freed activations
}


class Traits(Struct, frozen=True):
    """How a model is computed with the installed transformers. A logit is cap * tanh(scale * z / cap)."""

    attention: str  # the name of its kernel in transformers
    logit_scale: float = 1.0
    logit_cap: float | None = None
    packs: bool = True  # whether a position 0 keeps a document from seeing the one before
    caches: bool = True  # whether it can write with a `DynamicCache`
    pads: bool = False  # whether it then ignores padding before a text, which a recurrent state may not
    shares: bool = False  # whether texts can share the computation of their common beginning


class Findings(Struct, frozen=True):
    """All that an examination has found out about a model that can be trained."""

    sizes: tuple[int, int, int, int, int]  # those of `ModelShape`
    description: Description
    traits: Traits


def examine(config: Mapping[str, Any]) -> Findings:
    """Examine the model with this config.json. It takes some seconds, once in each process. Blocking.

    Raises UsageError with the reason if the model cannot be trained, and SetupError if no process can examine it.
    """
    try:
        stated = msgspec.json.encode(harmless(dict(config)), order="sorted")
    except (RecursionError, UnicodeError) as error:
        raise UsageError("an entry is nested too deeply, or is no valid Unicode") from error
    found = _findings(stated)
    if isinstance(found, str):
        raise UsageError(printable(found))
    return found


@lru_cache(maxsize=16)
def _findings(config: bytes) -> Findings | str:
    command = python_command(_EXAMINER)
    try:
        child = Child(
            command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, environment=with_same_imports(os.environ) | _ISOLATED
        )
    except OSError as error:
        raise SetupError(f"the process that examines a model cannot be started: {error.strerror}") from error
    with child:
        reply, _ = child.process.communicate(config)
    if child.process.returncode == _PYTHON_FAILED:  # the examiner reports all errors of a model, so its imports failed
        raise SetupError(f"transformers cannot be loaded; to see why, run python -c 'import {_EXAMINER}'")
    if child.process.returncode:
        return "building it takes more memory or time than any published model needs"
    try:
        found: Findings | str = msgspec.json.decode(reply, type=Findings | str)
    except msgspec.DecodeError as error:
        return f"its tensors are too many or too large to be described to miners ({error})"
    return found


# --- spec ---

_NAME = "transformers"  # in `ARCHITECTURES`
INSTALL = (  # a validator also gives this advice to its miners, and does not know how they were installed
    'run python -m pip install -e ".[transformers]" in the project\'s folder, or give uvx --with "transformers<6"'
)
# the lowest version of each optional package, and the first that is too new, as in pyproject.toml
_VERSIONS = {"transformers": ((5, 25), (6, 0)), "peft": ((0, 22), (1, 0)), "bitsandbytes": ((0, 51), (1, 0))}


@cache
def is_installed(package: str) -> bool:
    """Whether transformers, peft or bitsandbytes is installed in a supported version. It is not imported."""
    if util.find_spec(package) is None:
        return False
    return _is_supported(package, metadata.version(package))


def _is_supported(package: str, version: str) -> bool:
    lowest, too_new = _VERSIONS[package]
    return lowest <= tuple(map(int, re.findall(r"\d+", version)[:2])) < too_new


def _has_library() -> bool:
    return is_installed("transformers")


@cache
def import_library() -> None:
    """Import what transformers imports if it is there. Raises SetupError if that was built for another torch."""
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # some models would download code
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
        kind = "this model" if architecture == _NAME else f"a model of the type {architecture}"
        raise SetupError(f"{kind} needs transformers 5.25 or a later 5: {INSTALL}")


class Family:
    """An `Architecture` whose models transformers computes. `known` derives one for the types that need no trial."""

    def available(self) -> bool:
        """See `Architecture`."""
        return _has_library()

    def stated(self, file: Path, config: Mapping[str, Any], generation: Mapping[str, Any]) -> ModelShape:
        """Return the model that `config`, the content of `file`, describes. Blocking.

        `generation`: the content of its generation_config.json, whose end tokens a known family keeps in its shape.
        Raises UsageError for one that cannot be trained, and SetupError without transformers.
        """
        require_library(config["model_type"])
        try:
            found = examine(config)
            options = msgspec.json.encode(found.description).decode()
            shape = ModelShape(*found.sizes, architecture=_NAME, options=options)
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
        elif not _is_supported("transformers", described.version):  # installing it would not help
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
        from fedgpt2.model.families.adapter import Adapter

        return Adapter(shape, weights)

    def initialise(self, shape: ModelShape, seed: int) -> "FlatState":
        """See `Architecture`. Raises SetupError."""
        require_library(str(shape.architecture))
        import_library()
        from fedgpt2.model.families.adapter import initialise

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
