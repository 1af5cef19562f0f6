"""The commands that read a model or a run: `fedgpt2 sample`, `evaluate`, `export` and `backup`."""

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from functools import partial

import torch

from fedgpt2.api.backup import backup
from fedgpt2.api.evaluate import evaluate
from fedgpt2.api.export import export
from fedgpt2.api.runs import find_run, open_model, open_run
from fedgpt2.api.sample import continuation
from fedgpt2.cli.commands import BackupSettings, EvaluateSettings, ExportSettings, SampleSettings
from fedgpt2.errors import UsageError
from fedgpt2.model.hardware import device_errors, resolve

__all__ = ["run_backup", "run_evaluate", "run_export", "run_sample"]


def run_backup(settings: BackupSettings) -> int:
    """Copy a run; return the exit code."""
    copy = backup(settings.run_dir, _named(settings.out), round=settings.round or None)
    print(f"{settings.out}: {settings.run_dir} after round {copy}")
    return 0


def run_export(settings: ExportSettings) -> int:
    """Write a folder that transformers opens; return the exit code."""
    out = _named(settings.out)
    found = export(settings.run_dir, out, round=settings.round or None, overwrite=settings.overwrite)
    print(f"{found.path}: round {found.round} of {found.run}")
    return 0


def _named(out: str) -> str:
    if not out:
        raise UsageError("--out is missing: name the folder to write")
    return out


def run_evaluate(settings: EvaluateSettings) -> int:
    """Print loss, perplexity and bits per byte; return the exit code."""
    resolve(settings.device)  # so that a missing device is the only line
    model = find_run(settings.model)
    print(f"reading {model} and {settings.windows} windows of text; this may take minutes", file=sys.stderr)
    sizes = {"windows": settings.windows, "seq_len": settings.seq_len, "round": settings.round}
    found = evaluate(model, settings.data, device=settings.device, **sizes)
    if settings.json:
        print(json.dumps(asdict(found)))
        return 0
    print(f"{model} on {settings.data.source}, {found.tokens:,} tokens ({found.bytes:,} bytes)")
    for name in ("loss", "perplexity", "bits_per_byte"):
        print(f"{name.replace('_', ' '):14} {getattr(found, name):.4f}")
    print(f"{'simple models':14} unigram {found.unigram_loss:.4f}, bigram {found.bigram_loss:.4f} (loss)")
    return 0


def run_sample(settings: SampleSettings) -> int:
    """Continue `--prompt`, or each prompt that the user enters in the terminal; return the exit code."""
    device = resolve(settings.device)
    _, model, _ = open_model(open_run(settings.run_dir), settings.round or None)
    with device_errors(device):
        continued = partial(
            continuation,
            model.bind(model.weights.to(device)),
            tokens=settings.tokens,
            temperature=settings.temperature,
            top_k=settings.top_k,
            generator=torch.Generator().manual_seed(settings.seed),
        )
        if settings.prompt or not (sys.stdin.isatty() and sys.stdout.isatty()):
            _print(settings.prompt, continued)
        else:
            _ask(continued)
    return 0


def _ask(continued: Callable[[str], Iterator[str]]) -> None:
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
