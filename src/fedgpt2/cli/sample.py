"""`fedgpt2 sample`: generate text from a checkpoint."""

import codecs
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import takewhile

import torch

from fedgpt2.cli.commands import SampleSettings
from fedgpt2.cli.runs import find_run, open_model, open_run
from fedgpt2.data.tokenizer import EOT, load
from fedgpt2.data.tokens import encode
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.model.hardware import device_errors, resolve
from fedgpt2.model.sample import generate

__all__ = ["continuation", "run"]


def run(settings: SampleSettings) -> int:
    """Continue `--prompt`, or each prompt that the user enters in the terminal; return the exit code."""
    device = resolve(settings.device)
    _, model, _ = open_model(open_run(find_run(settings.run_dir)), settings.round or None)
    with device_errors(device):
        _continue_prompts(model.bind(model.weights.to(device)), settings)
    return 0


def _continue_prompts(model: GPT2, settings: SampleSettings) -> None:
    continued = partial(continuation, model, settings, torch.Generator().manual_seed(settings.seed))
    if settings.prompt or not (sys.stdin.isatty() and sys.stdout.isatty()):
        _print(settings.prompt, continued)
        return
    with suppress(ImportError):
        import readline  # noqa: F401  (gives `input` line editing and a history)
    print("Enter a text to continue; Ctrl-D ends.")
    with suppress(EOFError):
        while True:
            _print(input("\n> "), continued)
    print()


def _print(prompt: str, continued: Callable[[str], Iterator[str]]) -> None:
    """Print the prompt and its continuation, as it is generated."""
    print(prompt, end="", flush=True)
    for text in continued(prompt):
        print(text, end="", flush=True)
    print()


def continuation(model: GPT2, settings: SampleSettings, generator: torch.Generator, prompt: str) -> Iterator[str]:
    """Yield the text that continues the prompt, in pieces: up to an end-of-text token or `settings.tokens` tokens."""
    start = torch.tensor([EOT, *encode(prompt).tolist()])
    tokens = generate(
        model, start, settings.tokens, temperature=settings.temperature, top_k=settings.top_k, generator=generator
    )
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may be split into several tokens
    for token in takewhile(lambda token: token != EOT, tokens):
        yield decoder.decode(load().decode_single_token_bytes(token))
    yield decoder.decode(b"", final=True)
