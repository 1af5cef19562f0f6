"""Run `fedgpt2 COMMAND …`; print an error as one line, and return an exit code."""

import contextlib
import importlib
import os
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

from fedgpt2.cli.commands import COMMANDS, HELP_ALL, HELP_FLAGS, SECTIONS
from fedgpt2.config.flags import suggestion
from fedgpt2.errors import FedGPT2Error, UsageError
from fedgpt2.protocol.identity.invitation_links import SCHEME, without_secret
from fedgpt2.system.launch.start_and_exit import exit_process, importing, limit_spinning, prepare_streams
from fedgpt2.system.launch.supported_os import check_system
from fedgpt2.terminal import escaped, help_width, one_line
from fedgpt2.version import __version__

_EXPLAINED = 2  # sections
_GROUPS = {name.partition(" ")[0] for name in COMMANDS if " " in name}  # first words of two-word commands


def main(argv: Sequence[str] | None = None) -> int:
    """Run a command and return its exit code: 0 done, 2 bad usage, 1 any other failure, 130 interrupted."""
    words = list(sys.argv[1:] if argv is None else argv)
    _hide_links()
    group = words.pop(0) if words and words[0] in _GROUPS else ""
    name = f"{group} {words[0]}".strip() if words else ""
    if name in COMMANDS:
        return reported(f"fedgpt2 {name}", lambda: _run(name, words[1:]))
    return reported(f"fedgpt2 {group}".strip(), lambda: _overview(group, words))


def reported(prog: str, work: Callable[[], int]) -> int:
    """Run `work` and return its exit code; print a FedGPT2Error or OSError as one line on stderr: `PROG: MESSAGE`."""
    prepare_streams()
    limit_spinning()
    try:
        return work()
    except FedGPT2Error as error:
        return _report(prog, str(error), error.exit_code)
    except BrokenPipeError:
        return 1
    except OSError as error:
        return _report(prog, str(error), 1)
    except KeyboardInterrupt:
        return 130
    except SystemExit as left:  # raised by --help
        return left.code if isinstance(left.code, int) else 0


def console() -> NoReturn:
    """Entry point of the program `fedgpt2`: run its command, then end the process with the exit code."""
    exit_process(main())


def _hide_links() -> None:
    """Take the secrets of links out of this process's arguments, which every user of the machine can list."""
    if not any(SCHEME in word for word in sys.orig_argv):
        return
    os.environ.setdefault("SPT_NOENV", "1")  # the title is shorter, so it needs none of the environment's memory
    import setproctitle

    name = setproctitle.getthreadtitle()  # by which `top` and `pkill` know the process
    setproctitle.setproctitle(escaped(" ".join(map(without_secret, sys.orig_argv))))
    setproctitle.setthreadtitle(name)


def _run(name: str, argv: Sequence[str]) -> int:
    check_system()
    command = COMMANDS[name]
    count = 0 if HELP_FLAGS.intersection(argv) else len(command.arguments.split())
    module, _, function = command.function.partition(":")
    with importing():
        from fedgpt2.cli.parsing import parse, take_arguments

        prog = f"fedgpt2 {name} {command.arguments}".strip()
        example = f"fedgpt2 {name} {command.example}"
        arguments, flags = take_arguments(command.settings, argv, count)
        settings = parse(
            command.settings,
            flags,
            prog=prog,
            about=command.about,
            example=example,
            shown=command.shown,
            tolerated=command.tolerated,
        )
        run = getattr(importlib.import_module(f"fedgpt2.{module}"), function)
    code: int = run(settings, *arguments)
    return code


def _overview(group: str, words: Sequence[str]) -> int:
    """Print the commands of `group`, e.g. `data` (empty: all), or the version. Raises UsageError for unknown words."""
    prog, names = f"fedgpt2 {group}".strip(), [name for name in COMMANDS if name.startswith(group)]
    word = words[0] if words else ""
    if not word or word in HELP_FLAGS:
        print(f"usage: {prog} COMMAND [--NAME VALUE ...]\n")
        explained = [_command_lines(name.removeprefix(group).strip(), COMMANDS[name].about) for name in names]
        is_brief = not group and word != HELP_ALL
        print("\n".join(_sections() if is_brief else explained))
        print("\nfedgpt2 COMMAND --help shows a command's settings.")
        print(f"fedgpt2 {HELP_ALL} explains all commands; fedgpt2 --version shows the version.")
        return 0 if word else UsageError.exit_code
    if word == "--version" and not group:
        print(f"fedgpt2 {__version__}")
        return 0
    known = dict.fromkeys(name.removeprefix(group).split()[0] for name in names)
    kind = "flag" if word.startswith("-") else "command"
    hint = suggestion(word, [*known, "--help", "--version"]) or f"; one of {', '.join(known)}"
    raise UsageError(f"unknown {kind} {word}{hint}")


def _sections() -> Iterator[str]:
    """Yield the lines that list all commands. Only those of the first sections are explained, to fit one screen."""
    for place, (title, words) in enumerate(SECTIONS.items()):
        yield f"{title}:"
        if place < _EXPLAINED:
            yield from (_command_lines(word, COMMANDS[word].brief) for word in words)
        else:
            yield f"  {', '.join(words)}"


def _command_lines(name: str, about: str) -> str:
    """Format a command and what it does, for a list of commands."""
    return textwrap.fill(about, max(help_width(), 60), initial_indent=f"  {name:12} ", subsequent_indent=" " * 15)


def _report(prog: str, text: str, code: int) -> int:
    with contextlib.suppress(OSError):  # stderr may be closed
        print(f"{prog}: {one_line(text)}", file=sys.stderr, flush=True)
    return code
