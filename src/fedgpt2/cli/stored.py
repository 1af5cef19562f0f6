"""The commands that read a model or a run: `fedgpt2 sample`, `evaluate`, `export` and `backup`."""

import json
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from itertools import chain

import torch

from fedgpt2.api.backup import backup
from fedgpt2.api.dialogue import Dialogue
from fedgpt2.api.evaluate import evaluate
from fedgpt2.api.export import export
from fedgpt2.api.export_form import misreading, serving_advice
from fedgpt2.api.models import LanguageModel, open_any
from fedgpt2.api.runs import find_run, open_run, run_folder
from fedgpt2.api.sample import check_chat, continuation, sampling_of
from fedgpt2.cli.commands import BackupSettings, EvaluateSettings, ExportSettings, SampleSettings
from fedgpt2.config import DataSource, path_of
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.variables import typed_variables
from fedgpt2.model.hardware import device_errors, prepare, resolve
from fedgpt2.settings import Auto
from fedgpt2.terminal import escaped

__all__ = ["run_backup", "run_evaluate", "run_export", "run_sample"]


def run_backup(settings: BackupSettings) -> int:
    """Copy a run; return the exit code."""
    copy = backup(settings.run_dir, _named(settings.out), round=settings.round or None)
    print(f"{settings.out}: {settings.run_dir} after round {copy}")
    return 0


def run_export(settings: ExportSettings) -> int:
    """Write a folder that transformers opens; return the exit code."""
    out = _named(settings.out)
    found = export(
        settings.run_dir,
        out,
        round=settings.round or None,
        overwrite=settings.overwrite,
        dtype=settings.dtype,
        adapter=settings.adapter,
        bases=settings.bases,
        form=settings.form,
        chat_template_kwargs=typed_variables(settings.chat_template_kwargs),
    )
    remark = misreading(found.path) or serving_advice(found.path, open_run(found.run))
    print(f"{found.path}: round {found.round} of {found.run}{remark}")
    return 0


def _named(out: str) -> str:
    if not out:
        raise UsageError("--out is missing: name the folder to write")
    return out


def run_evaluate(settings: EvaluateSettings) -> int:
    """Print loss, perplexity and bits per byte, or the scores on `--tasks`; return the exit code."""
    if settings.tasks:
        return _run_tasks(settings)
    if settings.limit:
        raise UsageError("--limit counts the examples of --tasks; for a data set, use --windows")
    resolve(settings.device)  # so that a missing device is the only line
    model = find_run(settings.model)
    print(f"reading {model} and the data set; this may take minutes", file=sys.stderr)
    sizes = {"windows": settings.windows or None, "seq_len": settings.seq_len, "round": settings.round}
    found = evaluate(model, settings.data, only_held_out=settings.only_held_out, device=settings.device, **sizes)
    if settings.json:
        print(json.dumps(asdict(found)))
        return 0
    amount = f"{found.tokens:,} tokens ({found.bytes:,} bytes) in sequences of {found.seq_len:,}"
    print(f"{model} on {settings.data.source}, {amount}")
    for name in ("loss", "perplexity", "bits_per_byte"):
        print(f"{name.replace('_', ' '):14} {getattr(found, name):.4f}")
    print(f"{'simple models':14} unigram {found.unigram_loss:.4f}, bigram {found.bigram_loss:.4f} (loss)")
    return 0


def _run_tasks(settings: EvaluateSettings) -> int:
    prepare(settings.device, torch.get_num_threads())  # a task takes minutes: use the fast kernels of training
    if settings.data.source != DataSource().source:
        print("--tasks does not read --data.source; a task takes a local file as NAME=FILE", file=sys.stderr)
    choices = {"limit": settings.limit or None, "round": settings.round}
    scores = evaluate(settings.model, tasks=settings.tasks, device=settings.device, **choices)
    if settings.json:
        print(json.dumps({"scores": [asdict(score) for score in scores]}))
        return 0
    rows = [(score.task, score.metric, score.shown(), score.scope()) for score in scores]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print("  ".join(map(str.ljust, row, widths)).rstrip())
    return 0


def run_sample(settings: SampleSettings) -> int:
    """Continue or answer `--prompt`, or each text that the user enters in the terminal; return the exit code."""
    asks = not settings.prompt and sys.stdin.isatty() and sys.stdout.isatty()
    variables = typed_variables(settings.chat_template_kwargs)
    check_chat(
        settings.chat, settings.system, has_question=asks or bool(settings.prompt), has_variables=bool(variables)
    )
    device = resolve(settings.device)
    name = settings.model or _run_or_export(settings.run_dir)
    if sys.stderr.isatty():  # a large model takes minutes
        print(f"loading {name}", file=sys.stderr)
    model = open_any(name, settings.round or None, device)
    reply = _replier(model, settings, variables)
    with device_errors(device):
        if asks:
            _ask(reply, "a message" if settings.chat else "a text to continue")
        else:
            _print(reply(settings.prompt))
    return 0


def _replier(
    model: LanguageModel, settings: SampleSettings, variables: dict[str, object]
) -> Callable[[str], Iterable[str]]:
    """Return the function that gives what is printed for a prompt."""
    flags = {
        name: getattr(settings, name) for name in ("tokens", "temperature", "top_k", "top_p", "repetition_penalty")
    }
    given = {name: value for name, value in flags.items() if not isinstance(value, Auto)}
    sampling = sampling_of(model, settings.seed, **given)
    if not settings.chat:
        return lambda prompt: chain([prompt], continuation(model, prompt, sampling))
    if model.template is None:
        print('the model has no chat template; using the plain one, "User: ... Assistant: ..."', file=sys.stderr)
    return Dialogue(model, sampling, settings.system, variables).answer


def _run_or_export(folder: str) -> str:
    """Return the folder that `--run.dir` names. Raises RunDirectoryError if it is neither a run nor a model."""
    name = find_run(folder)
    return name if any(path_of("--run.dir", name).glob("*.safetensors")) else str(run_folder(name))


def _ask(reply: Callable[[str], Iterable[str]], wanted: str) -> None:
    with suppress(ImportError):
        import readline  # noqa: F401  (gives `input` line editing and a history)
    print(f"Enter {wanted}; Ctrl-D ends.")
    with suppress(EOFError):
        while True:
            _print(reply(input("\n> ")))
    print()


def _print(pieces: Iterable[str]) -> None:
    """Print a text as it is generated. A terminal shows its control characters; a pipe gets it unchanged."""
    is_terminal = sys.stdout.isatty()
    for piece in pieces:
        print(escaped(piece, keep="\n\t") if is_terminal else piece, end="", flush=True)
    print()
