"""The commands that read a model or a run: `fedgpt2 sample`, `evaluate`, `export` and `backup`."""

import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from itertools import chain
from pathlib import Path
from typing import Any

import torch

from fedgpt2.api.backup import backup
from fedgpt2.api.chat_prompts import Dialogue, Prompter
from fedgpt2.api.evaluate import Evaluation, evaluate
from fedgpt2.api.export import export
from fedgpt2.api.exporting.multimodal_form import misreading, serving_advice
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.result_tables import table_path, write_table
from fedgpt2.api.runs import find_run, open_run, run_folder
from fedgpt2.api.sample import check_chat, continuation, prompts_in, sample_each, sampling_of
from fedgpt2.api.settings import warn
from fedgpt2.cli.commands import BackupSettings, EvaluateSettings, ExportSettings, SampleSettings
from fedgpt2.config import DataSource, path_of
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import typed_variables
from fedgpt2.model.device.selection import device_errors, prepare, resolve
from fedgpt2.model.generation import Sampling
from fedgpt2.model.scores.score import Score
from fedgpt2.setting_fields import Auto
from fedgpt2.terminal import escaped

_OPTIONAL = ("windows", "seq_len", "round", "tasks", "limit", "tokens", "out")  # of `evaluate`; 0 or "" leaves one out
_SAMPLED = ("prompt", "generated")  # the columns of `sample --out`
_INTRODUCERS = re.compile("[\x1b\x80-\x9f]")  # of escape codes


def run_backup(settings: BackupSettings) -> int:
    """Copy a run; return the exit code."""
    copy = backup(settings.run_dir, _named(settings.out), round=settings.round or None)
    print(escaped(f"{settings.out}: {settings.run_dir} after round {copy}"))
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
    remark = misreading(found.path, "--form text --overwrite")
    if settings.adapter:
        remark = remark or serving_advice(found.path, open_run(found.run))
    source = f"round {found.round} of {found.run}" if found.round else f"the model in {found.run}"
    print(escaped(f"{found.path}: {source}{remark}", keep="\n"))
    return 0


def _named(out: str) -> str:
    if not out:
        raise UsageError("--out is missing: name the folder to write")
    return out


def run_evaluate(settings: EvaluateSettings) -> int:
    """Print a model's loss, its right `--answers`, or its scores on `--tasks`; return the exit code."""
    if settings.tasks or settings.answers:  # these take minutes: use the fast kernels of training
        prepare(settings.device, torch.get_num_threads())
    if settings.tasks and not isinstance(settings.data.source, Auto):
        warn("--tasks does not read --data.source; a task takes a local file as NAME=FILE")
    resolve(settings.device)  # so that a missing device is the only line
    model = find_run(settings.model)
    if not (settings.tasks or settings.limit):
        warn(f"reading {model} and the data set; this may take minutes")
    choices: dict[str, Any] = {name: getattr(settings, name) or None for name in _OPTIONAL}
    choices |= {name: getattr(settings, name) for name in ("only_held_out", "device", "answers", "baseline")}
    choices["chat"] = False if settings.no_chat else settings.chat or None
    found: Any = evaluate(model, settings.data, system=_typed(settings.system), **choices)
    if settings.tasks:
        _print_scores(found, as_json=settings.json)
    elif settings.answers:
        print(json.dumps(found.summary()) if settings.json else found)
        if settings.out:
            warn(f"all answers are in {settings.out}")
    elif settings.json:
        print(json.dumps(asdict(found)))
    else:
        is_of_run = settings.only_held_out and isinstance(settings.data.source, Auto)
        _print_loss(found, f"{model} on {'held-out data' if is_of_run else settings.data.source}")
    return 0


def _typed(system: str) -> str | None:
    return None if isinstance(system, Auto) else system


def _print_loss(found: Evaluation, subject: str) -> None:
    print(f"{escaped(subject)}, {found.tokens:,} tokens ({found.bytes:,} bytes) in sequences of {found.seq_len:,}")
    for name in ("loss", "perplexity", "bits_per_byte"):
        print(f"{name.replace('_', ' '):14} {getattr(found, name):.4f}")
    print(f"{'simple models':14} unigram {found.unigram_loss:.4f}, bigram {found.bigram_loss:.4f} (loss)")
    if found.held_out_loss is not None:
        print(f"{'held out':14} {found.held_out_loss:.4f} (loss); the model was trained on the rest")


def _print_scores(scores: Sequence[Score], *, as_json: bool) -> None:
    if as_json:
        print(json.dumps({"scores": [asdict(score) for score in scores]}))
        return
    rows = [(score.task, score.metric, score.shown(), score.scope()) for score in scores]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    for row in rows:
        print(escaped("  ".join(map(str.ljust, row, widths)).rstrip()))


def run_sample(settings: SampleSettings) -> int:
    """Continue or answer `--prompt`, `--prompts`, or each text that the user enters; return the exit code."""
    if settings.prompt and settings.prompts:
        raise UsageError("--prompt is one text, and --prompts a file of them; give only one of both")
    has_prompt = bool(settings.prompt or settings.prompts)
    asks = not has_prompt and sys.stdin.isatty() and sys.stdout.isatty()
    system = _typed(settings.system)
    variables = typed_variables(settings.chat_template_kwargs)
    check_chat(settings.chat, system, has_question=asks or has_prompt, has_variables=bool(variables))
    if not has_prompt and _has_piped_input():
        warn("standard input is not read; --prompts - takes a prompt from each of its lines")
    if settings.out and not settings.prompts:
        warn("no effect without --prompts: --out")
    out = table_path(settings.out, _SAMPLED) if settings.out and settings.prompts else None
    reading = DataSource(
        column=settings.column, format=settings.format, encoding=settings.encoding, sheet=settings.sheet
    )
    prompts = prompts_in(settings.prompts, reading) if settings.prompts else []

    device = resolve(settings.device)
    name = settings.model or _run_or_export(settings.run_dir)
    if sys.stderr.isatty():  # a large model takes minutes
        warn(f"loading {name}")
    model = open_any(name, settings.round or None, device)
    sampling = _sampling(model, settings)
    if settings.chat and model.template is None:
        warn('the model has no chat template; using the plain one, "User: ... Assistant: ..."')
    if settings.chat and (notice := model.system_notice(system)):
        warn(notice)

    with device_errors(device):
        if prompts:
            texts = sample_each(model, prompts, sampling, Prompter(model, system, variables) if settings.chat else None)
            _show_each(prompts, texts, out, chat=settings.chat)
            return 0
        dialogue = Dialogue(model, sampling, system, variables) if settings.chat else None

        def reply(prompt: str) -> Iterable[str]:
            return dialogue.answer(prompt) if dialogue else chain([prompt], continuation(model, prompt, sampling))

        if asks:
            _ask(reply, dialogue)
        else:
            _print(reply(settings.prompt))
    return 0


def _has_piped_input() -> bool:
    """Whether standard input is a pipe or a file, and not a terminal or /dev/null."""
    try:
        mode = os.fstat(sys.stdin.fileno()).st_mode
    except OSError:  # a program has replaced it
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISREG(mode)


def _sampling(model: LanguageModel, settings: SampleSettings) -> Sampling:
    flags = {
        name: getattr(settings, name) for name in ("tokens", "temperature", "top_k", "top_p", "repetition_penalty")
    }
    given = {name: value for name, value in flags.items() if not isinstance(value, Auto)}
    return sampling_of(model, settings.seed, **given)


def _show_each(prompts: Sequence[Chat], texts: Sequence[str], out: Path | None, *, chat: bool) -> None:
    """Print the results of `sample_each` with an empty line between them, or write them to the table `out`."""
    pairs = [(prompt.messages[-1].content, text) for prompt, text in zip(prompts, texts, strict=True)]
    if out:
        rows = [(prompt, text if chat else text.removeprefix(prompt)) for prompt, text in pairs]
        write_table(out, [dict(zip(_SAMPLED, row, strict=True)) for row in rows])
        warn(f"the texts are in {out}")
    else:
        _print(["\n\n".join(f"> {prompt}\n{text}" if chat else text for prompt, text in pairs)])


def _run_or_export(folder: str) -> str:
    """Return the folder that `--run.dir` names. Raises RunDirectoryError if it is neither a run nor a model."""
    name = find_run(folder)
    return name if any(path_of("--run.dir", name).glob("*.safetensors")) else str(run_folder(name))


def _ask(reply: Callable[[str], Iterable[str]], dialogue: Dialogue | None) -> None:
    """Reply to each line that the user enters. In a `dialogue`, a single word after a slash is a command."""
    with suppress(ImportError):
        import readline  # noqa: F401  (gives `input` line editing and a history)
    print("Enter a message, or /help; Ctrl-D ends." if dialogue else "Enter a text to continue; Ctrl-D ends.")
    with suppress(EOFError):
        while True:
            line = input("\n> ")
            command = line.strip().lower()
            if dialogue is None or not re.fullmatch(r"/[a-z?]+", command):
                _print(reply(line))
            elif command in ("/exit", "/quit", "/bye"):
                return
            elif command in ("/new", "/clear"):
                dialogue.forget()
                print("A new conversation begins.")
            else:
                print("/new begins a new conversation, and /exit ends the program.")
    print()


def _print(pieces: Iterable[str]) -> None:
    """Print a text as it is generated. A pipe may end in a terminal, so even there no escape code stays."""
    is_terminal = sys.stdout.isatty()
    for piece in pieces:
        if is_terminal:
            print(escaped(piece, keep="\n\t"), end="", flush=True)
        else:
            print(_INTRODUCERS.sub(lambda found: escaped(found[0]), piece), end="", flush=True)
    print()
