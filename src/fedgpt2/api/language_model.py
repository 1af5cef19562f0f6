"""Open a model wherever it is: in a run, in a folder that transformers reads, or on the Hugging Face hub."""

import os
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec
import torch

from fedgpt2.api.runs import StoredRun, find_run, open_run, open_weights
from fedgpt2.api.settings import warn
from fedgpt2.config import Lora, Model
from fedgpt2.data.manifest import Manifest, read_manifest
from fedgpt2.errors import DeviceError, UsageError
from fedgpt2.model.chat.messages import SystemMessage
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.model.device.selection import device_errors
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.frozen_base import base_dtype
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.lora.spec import UNQUANTISED
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.pretrained.download import local_model
from fedgpt2.model.pretrained.extras import Usage
from fedgpt2.model.pretrained.generation_config import Generation, end_tokens, known_settings
from fedgpt2.model.pretrained.initial_model import (
    initial_extras,
    initial_template,
    initial_tokenizer,
    initial_weights,
    sized,
    stated_lora,
    with_base,
)
from fedgpt2.model.pretrained.tokenizer import role_ids
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.digests import model_digest
from fedgpt2.run.recipe import read_recipe, stored_usage
from fedgpt2.run.settings import stored_model
from fedgpt2.run.tokenizer import stored_tokenizer
from fedgpt2.types import Digest, ModelShape
from fedgpt2.units import volume

_WEIGHTS_SHARE = 0.75  # of a device's memory; activations need the rest
_SHOWN_CHARACTERS = 60
_CPU = torch.device("cpu")


@dataclass(frozen=True)
class LanguageModel:
    """A model with its tokeniser, its generation settings, and its chat template if it has one."""

    network: Network
    settings: Model
    tokenizer: Tokenizer
    usage: Usage = field(default_factory=Usage)
    manifest: Manifest | None = None  # of its training data, if it is read from a run
    name: str = ""  # as `--model` takes it

    @property
    def template(self) -> ChatTemplate | None:
        """The chat template."""
        return self.usage.template

    @property
    def generation(self) -> Generation:
        """The settings for sampling that the model states."""
        return known_settings(self.usage.extras.generation)

    @property
    def first_token(self) -> int:
        """The token from which transformers generates and scores a text that has no context."""
        if self.tokenizer.begin is not None:
            return self.tokenizer.begin
        return role_ids(self.tokenizer, self.settings.token_roles).get("bos_token", self.tokenizer.end_of_text)

    @property
    def end_tokens(self) -> list[int]:
        """The tokens at which generation stops."""
        return end_tokens(self.network.shape, self.tokenizer, self.settings.token_roles, self.generation)

    def system_message(self, typed: str | None) -> SystemMessage:
        """Return the `typed` message for all conversations; if it is None, that of the training data as a default."""
        return SystemMessage(self.usage.extras.system) if typed is None else SystemMessage(typed, replaces=True)

    def system_notice(self, typed: str | None) -> str | None:
        """Return a line that names the system message of the training data, if that is used."""
        trained = self.usage.extras.system
        if typed is not None or not trained:
            return None
        shown = trained if len(trained) <= _SHOWN_CHARACTERS else f"{trained[:_SHOWN_CHARACTERS]}…"
        return f"""using the system message of the training data, "{shown}"; --system '' leaves it out"""

    def digest(self) -> Digest:
        """Compute the digest of the trained weights."""
        return model_digest(self.network.weights.schema, self.network.weights.to("cpu").memory())


def open_any(model: str | os.PathLike[str], round_: int | None = None, device: torch.device = _CPU) -> LanguageModel:
    """Load a model, or an adapter with its base, to `device`. Raises UsageError if it is missing.

    `round_`: that of a run's checkpoint; None: the newest.
    """
    name = find_run(model)
    if not name:
        raise UsageError("--model is empty: name a run, a model's folder, or OWNER/NAME on the Hugging Face hub")
    if Path(os.path.expanduser(name), "ledger.sqlite").is_file():
        run = open_run(name)
        if not (run.checkpoints or round_) and any((run.path / "export").glob("*.safetensors")):  # they were deleted
            return replace(open_any(run.path / "export", None, device), name=name)
        _check_memory(name, run.shape, device)
        run, weights, _ = open_weights(run, round_)
        return replace(model_of(run, _network(run.shape, weights, device)), name=name)
    if round_:
        raise UsageError(f"--round {round_}: {name} is no run, so it has no rounds; leave --round out")
    settings = sized(Model(init=name), stated_lora(name))
    is_large = _bytes(settings.shape, device) > _WEIGHTS_SHARE * min(usable_memory(device), physical_memory())
    if is_large and not settings.shape.lora and base_dtype(device).itemsize == 2 and UNQUANTISED.available():
        # as the base of adapters that are all zero, it takes half the bytes, and never lies in the host's memory
        settings = sized(Model(init=name), Lora(rank=1, embeddings="missing"))
    _check_memory(name, settings.shape, device)
    settings = with_base(settings)
    network = _network(settings.shape, initial_weights(settings), device)
    usage = Usage(initial_extras(settings), initial_template(settings))
    return LanguageModel(network, settings, initial_tokenizer(settings), usage, name=name)


def _bytes(shape: ModelShape, device: torch.device) -> int:
    return 4 * shape.spec().parameters + (base_bytes(shape, base_dtype(device).itemsize) if shape.lora else 0)


def _check_memory(name: str, shape: ModelShape, device: torch.device) -> None:
    """Raise DeviceError if a frozen base does not fit `device`, before it is fetched. A full host would kill."""
    if shape.lora and _bytes(shape, device) > usable_memory(device):
        raise DeviceError(
            f"{name} needs {volume(_bytes(shape, device))} of memory on {device}, which has "
            f"{volume(usable_memory(device))}: use another --device, or quantise it for llama.cpp (docs/models.md)"
        )


def _network(shape: ModelShape, weights: FlatState | None, device: torch.device) -> Network:
    with device_errors(device):  # built there, so that a base never has to fit into the host's memory
        return build_network(shape, (weights or FlatState(shape.schema())).to(device))


def model_of(run: StoredRun, network: Network) -> LanguageModel:
    """Return weights of a run together with its tokeniser and chat template."""
    settings, tokenizer, usage = text_parts(run, at_home=True)
    return LanguageModel(network, settings, tokenizer, usage, read_manifest(run.path))


def text_parts(run: StoredRun, *, at_home: bool = False) -> tuple[Model, Tokenizer, Usage]:
    """Return all that a run's model has beside its weights. `at_home`: see `stored_usage`."""
    settings = stored_model(run.facts.get("settings", {}), run.shape)
    tokenizer = stored_tokenizer(run.path, settings)
    usage = stored_usage(run.path, at_home=at_home)
    recipe = read_recipe(run.path)
    # A follower keeps no extras, but the initial model may be on its machine.
    if recipe.init and recipe.extras is None and (folder := local_model(recipe.init)):
        initial = Model(init=str(folder))
        try:
            if initial_tokenizer(initial).name == tokenizer.name:
                extras = msgspec.structs.replace(initial_extras(initial), config={})  # it may now have another size
                usage = msgspec.structs.replace(usage, extras=extras)
        except UsageError as error:
            warn(f"going on without the generation settings of the initial model: {error}")
    return settings, tokenizer, usage
