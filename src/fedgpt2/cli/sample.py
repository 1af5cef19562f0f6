"""`fedgpt2 sample`: let a model continue texts, or chat with it."""

import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path

from fedgpt2.api.chat_prompts import Dialogue, Prompter
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.result_tables import table_path, write_table
from fedgpt2.api.runs import find_run, run_folder
from fedgpt2.api.sample import check_chat, continuation, prompts_in, sample_each, sampling_of
from fedgpt2.api.settings import warn
from fedgpt2.cli.command_settings import SampleSettings
from fedgpt2.config import DataSource, path_of
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import typed_variables
from fedgpt2.model.device.selection import device_errors, resolve
from fedgpt2.model.generation import Sampling
from fedgpt2.setting_fields import Auto
from fedgpt2.terminal import escaped

_SAMPLED = ("prompt", "generated")  # the columns of `sample --out`
_INTRODUCERS = re.compile("[\x1b\x80-\x9f]")  # of escape codes


def run(settings: SampleSettings) -> int:
    """Continue or answer `--prompt`, `--prompts`, or each text that the user enters; return the exit code."""
    if settings.prompt and settings.prompts:
        raise UsageError("--prompt is one text, and --prompts a file of them; give only one of both")
    has_prompt = bool(settings.prompt or settings.prompts)
    asks = not has_prompt and sys.stdin.isatty() and sys.stdout.isatty()
    system = None if isinstance(settings.system, Auto) else settings.system
    variables = typed_variables(settings.chat_template_kwargs)
    check_chat(settings.chat, system, has_question=asks or has_prompt, has_variables=bool(variables))
    if not has_prompt and _has_piped_input():
        warn("standard input is not read; --prompts - takes a prompt from each of its lines")
    if settings.out and not settings.prompts:
        warn("no effect without --prompts: --out")
    out = table_path(settings.out, _SAMPLED) if settings.out and settings.prompts else None
    reading = DataSource(
        column=settings.column,
        question=settings.question,
        format=settings.format,
        encoding=settings.encoding,
        sheet=settings.sheet,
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
