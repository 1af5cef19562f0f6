"""Open a model wherever it is: in a run, in a folder that transformers reads, or on the Hugging Face hub."""

import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import torch
from msgspec import structs
from rich.console import Console
from rich.markup import escape
from rich.progress import Progress

from fedgpt2.api.runs import StoredRun, find_run, open_run, open_weights
from fedgpt2.api.settings import warn
from fedgpt2.config import Lora, Model
from fedgpt2.data.manifest import Manifest, read_manifest
from fedgpt2.errors import ChatTemplateError, DeviceError, UsageError
from fedgpt2.model.chat.messages import Chat, Message, SystemMessage
from fedgpt2.model.chat.render import OTHER_TEMPLATE, Failure, Rejection, Worker, render_chats
from fedgpt2.model.chat.stops import stops_of, until
from fedgpt2.model.chat.template import PLAIN, ChatTemplate
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.model.device.selection import device_errors
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.frozen import base_dtype
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.lora.spec import UNQUANTISED
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.pretrained.download import local_model
from fedgpt2.model.pretrained.extras import Generation, Usage, end_tokens, known_settings
from fedgpt2.model.pretrained.folder import (
    initial_extras,
    initial_template,
    initial_tokenizer,
    initial_weights,
    sized,
    stated_lora,
    with_base,
)
from fedgpt2.model.pretrained.tokenizer import added_ids, role_ids
from fedgpt2.model.sample import Sampling, write
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.tensors import model_digest
from fedgpt2.run.recipe import read_recipe, stored_tokenizer, stored_usage
from fedgpt2.run.settings import stored_model
from fedgpt2.terminal import escaped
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


# --- Ask a model in its chat template, as it was trained.


class Prompter:
    """Makes the prompts of conversations, in the model's chat template or in the plain one. All methods block."""

    def __init__(
        self, model: LanguageModel, system: str | None = None, variables: Mapping[str, Any] | None = None
    ) -> None:
        """Raises ChatTemplateError.

        `system`: see `LanguageModel.system_message`.
        `variables` of the template override those of a conversation, and those with which the model was trained.
        """
        self.tokenizer = model.tokenizer.for_prompts()
        self.template = model.template or PLAIN
        self.turn_ends = stops_of(self.template, added_ids(model.tokenizer))
        self.stops = [*self.turn_ends, *model.generation.stops]
        self._system = model.system_message(system)
        self._trained = model.usage.extras.variables
        self._typed = {**(variables or {}), "add_generation_prompt": True}

    def texts(self, chats: Iterable[Chat], worker: Worker | None = None) -> Iterator[str | Rejection]:
        """Yield the text after which the model answers each conversation. Raises ChatTemplateError."""
        asked = (
            structs.replace(self._system.added_to(chat), variables=self._trained | chat.variables | self._typed)
            for chat in chats
        )
        for reply in render_chats(self.template, asked, worker):
            if isinstance(reply, Failure):
                raise ChatTemplateError(f"the chat template fails: {reply.reason}; {OTHER_TEMPLATE}")
            yield reply if isinstance(reply, Rejection) else reply.text

    def encode(self, text: str) -> list[int]:
        """Return the tokens of `apply_chat_template`, which adds no BOS token: that is the template's task."""
        tokens: list[int] = self.tokenizer.encode(text).tolist()
        if not tokens:
            raise ChatTemplateError(f"the model's chat template makes no text of the conversation; {OTHER_TEMPLATE}")
        if self.template != PLAIN:
            return tokens
        begin = self.tokenizer.begin  # this template has no special token, and its text is trained on as a document
        return [self.tokenizer.end_of_text if begin is None else begin, *tokens]

    def prompts(self, chats: Iterable[Chat]) -> Iterator[list[int] | Rejection]:
        """Yield the tokens of each of the `texts`. Raises ChatTemplateError."""
        for text in self.texts(chats):
            yield text if isinstance(text, Rejection) else self.encode(text)

    def accepted_texts(self, chats: Iterable[Chat], worker: Worker | None = None) -> Iterator[str]:
        """Do as `texts`, but raise ChatTemplateError for a rejection too."""
        for text in self.texts(chats, worker):
            if isinstance(text, Rejection):
                raise ChatTemplateError(f"the chat template rejects the conversation: {text.reason}")
            yield text


class Dialogue:
    """A conversation with a model, which keeps its turns."""

    def __init__(
        self,
        model: LanguageModel,
        sampling: Sampling,
        system: str | None = None,
        variables: Mapping[str, Any] | None = None,
    ) -> None:
        """`system` and `variables`: see `Prompter`. Blocking. Raises ChatTemplateError."""
        self._network = model.network
        self._prompter = Prompter(model, system, variables)
        self._sampling = sampling
        self._messages: list[Message] = []

    def forget(self) -> None:
        """Begin a new conversation."""
        self._messages = []

    def answer(self, question: str) -> Iterator[str]:
        """Yield the answer in pieces; the conversation keeps it once it is whole. Raises ChatTemplateError."""
        prompter = self._prompter
        asked = [*self._messages, Message("user", question)]
        (text,) = prompter.accepted_texts([Chat(asked)])
        written = write(self._network, prompter.tokenizer, prompter.encode(text), self._sampling)
        answer = ""
        for piece in until(written, prompter.stops):
            shown = piece if answer else piece.lstrip()
            answer += shown
            yield shown
        self._messages = [*asked, Message("assistant", answer)]


# --- Show how far a long measurement has come, on stderr.

_LINE_SECONDS = 15.0


@contextmanager
def progress_bar(title: str) -> Iterator[Callable[[float], None]]:
    """Yield a function that takes the share of the work done. A log or a notebook gets a line from time to time."""
    if sys.stderr.isatty():
        with Progress(console=Console(file=sys.stderr), transient=True) as bar:
            task = bar.add_task(escape(escaped(title)), total=1.0)
            yield lambda share: bar.update(task, completed=share)
        return

    last = time.monotonic()

    def show(share: float) -> None:
        nonlocal last
        if share < 1 and time.monotonic() - last >= _LINE_SECONDS:
            last = time.monotonic()
            warn(f"{title}: {100 * share:.0f} %")

    yield show
