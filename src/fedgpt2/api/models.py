"""Open a model wherever it is: in a run, in a folder that transformers reads, or on the Hugging Face hub."""

import os
from dataclasses import dataclass
from pathlib import Path

import torch

from fedgpt2.api.runs import StoredRun, find_run, open_model, open_run
from fedgpt2.chat.template import ChatTemplate
from fedgpt2.config import Model
from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import device_errors
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.pretrained.folder import initial_template, initial_tokenizer, initial_weights, sized
from fedgpt2.pretrained.tokenizer import role_ids
from fedgpt2.protocol.tensors import model_digest
from fedgpt2.types import Digest
from fedgpt2.validator.run.chat_template import stored_template
from fedgpt2.validator.run.settings import stored_model
from fedgpt2.validator.run.tokenizer import stored_tokenizer

__all__ = ["LanguageModel", "model_of", "open_any"]


@dataclass(frozen=True)
class LanguageModel:
    """A model with its tokeniser, and its chat template if it has one."""

    network: Network
    settings: Model
    tokenizer: Tokenizer
    template: ChatTemplate | None = None

    @property
    def first_token(self) -> int:
        """The token before a text. Llama and Gemma were trained with one of their own, and a run keeps that habit."""
        published = self.settings.init and self.network.shape.architecture
        roles = role_ids(self.tokenizer, self.settings.token_roles) if published else {}
        return roles.get("bos_token", self.tokenizer.end_of_text)

    def digest(self) -> Digest:
        """Compute the digest of the weights, which must be on the CPU."""
        return model_digest(self.network.weights.schema, self.network.weights.memory())

    def to(self, device: torch.device) -> "LanguageModel":
        """Move the weights to `device`; returns this model."""
        with device_errors(device):
            self.network.bind(self.network.weights.to(device))
        return self


def open_any(model: str | os.PathLike[str], round_: int | None = None) -> LanguageModel:
    """Load a model to the CPU. `round_`: that of a run's checkpoint; None: the newest. Raises UsageError if missing."""
    name = find_run(model)
    if not name:
        raise UsageError("--model is empty: name a run, a model's folder, or OWNER/NAME on the Hugging Face hub")
    if Path(os.path.expanduser(name), "ledger.sqlite").is_file():
        run, network, _ = open_model(open_run(name), round_)
        return model_of(run, network)
    if round_:
        raise UsageError(f"--round {round_}: {name} is no run, so it has no rounds; leave --round out")
    settings = sized(Model(init=name))
    network = build_network(settings.shape, initial_weights(settings))
    return LanguageModel(network, settings, initial_tokenizer(settings), initial_template(settings))


def model_of(run: StoredRun, network: Network) -> LanguageModel:
    """Return weights of a run together with its tokeniser and chat template."""
    settings = stored_model(run.facts.get("settings", {}), run.shape)
    return LanguageModel(network, settings, stored_tokenizer(run.path, settings), stored_template(run.path))
