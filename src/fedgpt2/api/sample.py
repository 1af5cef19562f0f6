"""Generate text with a model."""

import os
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from fedgpt2.api.dialogue import Dialogue
from fedgpt2.api.models import LanguageModel, open_any
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.stops import until
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.sample import Sampling, write

__all__ = ["check_chat", "continuation", "sample", "sampling_of"]


def sample(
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
    system: str = "",
    chat_template_kwargs: Mapping[str, Any] | None = None,
) -> str:
    """Return `prompt` and its continuation by a run or another model (see `evaluate`), as `fedgpt2 sample` prints.

    With `chat`, return only the answer to `prompt`, after the message `system` if there is one. A setting that is
    None is that of the model's generation_config.json; without one, 100 tokens, temperature 0.8 and `top_k` 50.
    `chat_template_kwargs` override the variables with which the model was trained, such as `enable_thinking`.
    """
    check_chat(chat, system, has_question=bool(prompt), has_variables=bool(chat_template_kwargs))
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
        if chat:
            return "".join(Dialogue(found, sampling, system, chat_template_kwargs).answer(prompt))
        return prompt + "".join(continuation(found, prompt, sampling))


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


def check_chat(chat: bool, system: str, *, has_question: bool, has_variables: bool = False) -> None:
    """Raise UsageError unless `--chat` and the flags that depend on it fit together."""
    if system and not chat:
        raise UsageError("--system is the first message of a conversation; add --chat")
    if has_variables and not chat:
        raise UsageError("--chat_template_kwargs are the variables of a chat template; add --chat")
    if chat and not has_question:
        raise UsageError("--chat needs a message to answer; give --prompt")


def continuation(model: LanguageModel, prompt: str, sampling: Sampling) -> Iterator[str]:
    """Yield the text that continues a document which begins with `prompt`, in pieces."""
    tokenizer = model.tokenizer.for_prompts()
    start = tokenizer.encode_prompt(prompt)
    is_published = model.settings.init and model.network.shape.architecture
    if tokenizer.begin is None and not is_published:  # GPT-2 and runs from random weights have it before each document
        start = [tokenizer.end_of_text, *start]
    return until(write(model.network, tokenizer, start or [model.first_token], sampling), model.generation.stops)
