"""Generate text with a model."""

import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, overload

import torch

from fedgpt2.api.chat_prompts import Dialogue, Prompter
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.progress_bar import progress_bar
from fedgpt2.api.settings import warn
from fedgpt2.config import DataSource, path_of
from fedgpt2.data.files.prompts import as_chat, read_prompts
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.stops import until
from fedgpt2.model.device.selection import device_errors, resolve
from fedgpt2.model.generation import Sampling, write, write_each

_MAX_BYTES = 64 << 20  # of a file of prompts


@overload
def sample(  # type: ignore[overload-overlap]  # a text is an iterable of texts
    model: str | os.PathLike[str],
    prompt: str = "",
    *,
    tokens: int | None = None,
    temperature: float | None = None,
    top_k: int | None = None,
    top_p: float | None = None,
    repetition_penalty: float | None = None,
    seed: int = 0,
    round: int | None = None,
    device: str = "auto",
    chat: bool = False,
    system: str | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None,
) -> str: ...
@overload
def sample(
    model: str | os.PathLike[str],
    prompt: Iterable[str] | os.PathLike[str],
    *,
    tokens: int | None = None,
    temperature: float | None = None,
    top_k: int | None = None,
    top_p: float | None = None,
    repetition_penalty: float | None = None,
    seed: int = 0,
    round: int | None = None,
    device: str = "auto",
    chat: bool = False,
    system: str | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None,
) -> list[str]: ...
def sample(
    model: str | os.PathLike[str],
    prompt: str | Iterable[str] | os.PathLike[str] = "",
    *,
    tokens: int | None = None,
    temperature: float | None = None,
    top_k: int | None = None,
    top_p: float | None = None,
    repetition_penalty: float | None = None,
    seed: int = 0,
    round: int | None = None,
    device: str = "auto",
    chat: bool = False,
    system: str | None = None,
    chat_template_kwargs: Mapping[str, Any] | None = None,
) -> str | list[str]:
    """Return `prompt` and its continuation by a run or another model (see `evaluate`), as `fedgpt2 sample` prints.

    For a list of prompts, or the `Path` of a file of them, return a list of texts. The model is loaded only once.
    With `chat`, return only the answer to `prompt`, after the message `system`. By default, that is the one which all
    training conversations had; "" leaves it out. Any other setting that is None is that of the model's
    generation_config.json; without one, 100 tokens, temperature 0.8 and `top_k` 50.
    `chat_template_kwargs` override the variables with which the model was trained, such as `enable_thinking`.
    """
    check_chat(
        chat, system, has_question=not isinstance(prompt, str) or bool(prompt), has_variables=bool(chat_template_kwargs)
    )
    prompts = [] if isinstance(prompt, str) else _many(prompt)
    place = resolve(device)
    found = open_any(model, round, place)
    sampling = sampling_of(
        found,
        seed,
        tokens=tokens,
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        repetition_penalty=repetition_penalty,
    )
    with device_errors(place):
        if not isinstance(prompt, str):
            return sample_each(
                found, prompts, sampling, Prompter(found, system, chat_template_kwargs) if chat else None
            )
        if chat:
            return "".join(Dialogue(found, sampling, system, chat_template_kwargs).answer(prompt))
        return prompt + "".join(continuation(found, prompt, sampling))


def _many(prompts: Iterable[str] | os.PathLike[str]) -> list[Chat]:
    if isinstance(prompts, os.PathLike):
        return prompts_in(os.fspath(prompts), DataSource())
    if isinstance(prompts, Mapping) or hasattr(prompts, "columns"):  # these would give the names of their columns
        raise UsageError(f"prompt is a {type(prompts).__name__}: give a text, or one column of texts")
    chats = []
    for number, prompt in enumerate(prompts, 1):
        if not isinstance(prompt, str):
            raise UsageError(f"prompt {number} is no text, but {prompt!r:.40}: give a list of texts")
        chats.append(as_chat(prompt))
    return chats


def prompts_in(file: str, config: DataSource) -> list[Chat]:
    """Read the prompts of a file, or with "-" of standard input, and say on stderr how. Raises as `read_prompts` does.

    `config`: the format, column and encoding, if the user names them.
    """
    try:
        if file == "-":
            content = sys.stdin.buffer.read(_MAX_BYTES + 1)
        else:
            with path_of("--prompts", file).open("rb") as stream:
                content = stream.read(_MAX_BYTES + 1)
    except OSError as error:
        advice = "name a file of prompts, or give a single one with --prompt"
        raise UsageError(f"--prompts {file}: {error.strerror}; {advice}") from error
    name = "standard input" if file == "-" else file
    if len(content) > _MAX_BYTES:
        raise UsageError(f"{name}: has more than {_MAX_BYTES >> 20} MiB of prompts; divide it")
    prompts, how = read_prompts(name, content, config)
    warn(f"prompts in {name}: {len(prompts):,}, {how}")
    return prompts


def sample_each(
    model: LanguageModel, prompts: Sequence[Chat], sampling: Sampling, prompter: Prompter | None
) -> list[str]:
    """Return the answer to each conversation; without a `prompter`, its last message with the continuation."""
    asked = [chat.messages[-1].content for chat in prompts]
    if prompter:
        starts = [prompter.encode(text) for text in prompter.accepted_texts(prompts)]
    else:
        starts = [_document_start(model, text) for text in asked]
    stops = prompter.stops if prompter else model.generation.stops
    with progress_bar("sampling") as progress:
        written = write_each(model.network, model.tokenizer.for_prompts(), starts, sampling, stops, progress)
    if prompter:
        return [each.text.lstrip() for each in written]
    return [text + each.text for text, each in zip(asked, written, strict=True)]


def sampling_of(model: LanguageModel, seed: int, **given: float | None) -> Sampling:
    """Return the `given` fields of `Sampling`; for those that are None, the model's settings or else the defaults."""
    stated = model.generation
    defaults = {"tokens": 100, "temperature": 1.0 if stated.do_sample else 0.8, "top_k": 50}  # 1.0 as in transformers
    own = {
        "tokens": stated.max_new_tokens,
        "temperature": 0.0 if stated.do_sample is False else stated.temperature,
        "top_k": stated.top_k,
        "top_p": stated.top_p,
        "min_p": stated.min_p,
        "repetition_penalty": stated.repetition_penalty,
    }
    chosen: dict[str, Any] = {}
    for settings in (defaults, own, given):
        chosen |= {name: value for name, value in settings.items() if value is not None}
    return Sampling(**chosen, ends=model.end_tokens, generator=torch.Generator().manual_seed(seed))


def check_chat(chat: bool, system: str | None, *, has_question: bool, has_variables: bool = False) -> None:
    """Raise UsageError unless `--chat` and the flags that depend on it fit together."""
    if system and not chat:
        raise UsageError("--system is the first message of a conversation; add --chat")
    if has_variables and not chat:
        raise UsageError("--chat_template_kwargs are the variables of a chat template; add --chat")
    if chat and not has_question:
        raise UsageError("--chat needs a message; give --prompt, or --prompts FILE (--prompts - reads standard input)")


def continuation(model: LanguageModel, prompt: str, sampling: Sampling) -> Iterator[str]:
    """Yield the text that continues a document which begins with `prompt`, in pieces."""
    written = write(model.network, model.tokenizer.for_prompts(), _document_start(model, prompt), sampling)
    return until(written, model.generation.stops)


def _document_start(model: LanguageModel, prompt: str) -> list[int]:
    tokenizer = model.tokenizer.for_prompts()
    start = tokenizer.encode_prompt(prompt)
    is_published = model.settings.init and model.network.shape.architecture
    if tokenizer.begin is None and not is_published:  # GPT-2 and runs from random weights have it before each document
        start = [tokenizer.end_of_text, *start]
    return start or [model.first_token]
