"""Generate text with a model."""

import os
from collections.abc import Iterator

import torch

from fedgpt2.api.dialogue import Dialogue
from fedgpt2.api.models import LanguageModel, open_any
from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.sample import Sampling, write

__all__ = ["check_chat", "continuation", "sample"]


def sample(
    model: str | os.PathLike[str],
    prompt: str = "",
    *,
    tokens: int = 100,
    temperature: float = 0.8,
    top_k: int = 50,
    seed: int = 0,
    round: int | None = None,
    device: str = "cpu",
    chat: bool = False,
    system: str = "",
) -> str:
    """Return `prompt` and its continuation by a run or another model (see `evaluate`), as `fedgpt2 sample` prints.

    With `chat`, return only the answer to `prompt`, after the message `system` if there is one.
    """
    check_chat(chat, system, has_question=bool(prompt))
    place, generator = resolve(device), torch.Generator().manual_seed(seed)
    sampling = Sampling(tokens=tokens, temperature=temperature, top_k=top_k, generator=generator)
    found = open_any(model, round).to(place)
    with device_errors(place):
        if chat:
            return "".join(Dialogue(found, sampling, system).answer(prompt))
        return prompt + "".join(continuation(found, prompt, sampling))


def check_chat(chat: bool, system: str, *, has_question: bool) -> None:
    """Raise UsageError unless `--chat`, `--system` and `--prompt` fit together."""
    if system and not chat:
        raise UsageError("--system is the first message of a conversation; add --chat")
    if chat and not has_question:
        raise UsageError("--chat needs a message to answer; give --prompt")


def continuation(model: LanguageModel, prompt: str, sampling: Sampling) -> Iterator[str]:
    """Yield the text that continues a document which begins with `prompt`, in pieces."""
    tokenizer = model.tokenizer.for_prompts()
    start = [model.first_token, *tokenizer.encode(prompt).tolist()]
    return write(model.network, tokenizer, start, sampling)
