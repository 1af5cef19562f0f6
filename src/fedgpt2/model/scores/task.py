"""Parse `--tasks`, and check that the harness is installed to run them. No torch."""

from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import path_of


class Task(NamedTuple):
    """A task of the harness, and where its examples are."""

    name: str  # of a task, group or tag; or the path of a single task's YAML file
    file: Path | None = None  # None: the task's own data set


def parse_tasks(tasks: str | Sequence[str]) -> list[Task]:
    """Parse `NAME` or `NAME=FILE` for each task; in one text, commas separate them. Raises UsageError."""
    words = [word.strip() for word in (tasks.split(",") if isinstance(tasks, str) else tasks)]
    found = [_task(word) for word in dict.fromkeys(words) if word]
    if not found:
        raise UsageError("--tasks is empty: name tasks such as lambada_openai,hellaswag")
    if len({task.name for task in found}) < len(found):
        raise UsageError("--tasks names a task twice: evaluate its files one after the other")
    return found


def _task(word: str) -> Task:
    name, equals, place = word.partition("=")
    file = path_of(f"the file in --tasks {word}", place) if equals else None
    if file and not file.is_file():
        raise UsageError(f"--tasks {word}: {'a folder, not a file' if file.is_dir() else 'no such file'}")
    return Task(name, file)


def check_harness() -> None:
    """Raise UsageError unless lm-evaluation-harness is installed."""
    if find_spec("lm_eval") is None:
        raise UsageError(
            '--tasks needs lm-evaluation-harness; install it with: python -m pip install "lm_eval~=0.4.13"'
        )
