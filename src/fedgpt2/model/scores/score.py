"""The tasks that `--tasks` names, their scores, and scores.json, which keeps these."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import msgspec

from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.settings import path_of
from fedgpt2.system.storage.files import write_durably
from fedgpt2.types import Digest

FILE = "scores.json"  # digest of the weights -> their scores


@dataclass(frozen=True)
class Score:
    """One metric of one task of lm-evaluation-harness."""

    task: str
    """The task or group of tasks, such as `lambada_openai`."""
    metric: str
    """The metric, such as `acc` (from 0 to 1) or `perplexity`."""
    value: float
    """Its value."""
    stderr: float | None
    """Its standard error; None if the harness gives none."""
    examples: int
    """The number of examples that were scored."""
    available: int
    """The number of examples that the task has."""
    file: str
    """The name of the local file with the examples; empty for the task's own data set."""
    harness: str
    """The version of the harness."""
    chat: bool = False
    """Whether the examples were asked in the model's chat template."""

    def shown(self) -> str:
        """Return the value with its standard error, as text; an accuracy is in per cent."""
        scale, unit = (100, " %") if self.metric.startswith("acc") else (1, "")
        error = "" if self.stderr is None else f" ± {scale * self.stderr:,.2f}"
        return f"{scale * self.value:,.2f}{error}{unit}"

    def scope(self) -> str:
        """Return which examples were scored, and how they were asked, as text."""
        part = f"all {self.examples:,}" if self.examples == self.available else f"first {self.examples:,}"
        whole = "" if self.examples == self.available else f" of {self.available:,}"
        file = f" in {self.file}" if self.file else ""
        prompts = ", with the chat template" if self.chat else ""
        return f"{part}{whole} examples{file}{prompts}"


def read_scores(folder: Path, weights: Digest) -> list[Score]:
    """Return the scores that a folder keeps for these weights. Raises RunDirectoryError if the file is damaged."""
    return _read(folder / FILE).get(weights, [])


def add_scores(folder: Path, weights: Digest, scores: Iterable[Score]) -> list[Score]:
    """Store scores, in place of earlier ones on the same prompts; returns all of these weights.

    Raises RunDirectoryError or DiskFullError.
    """
    stored = _read(folder / FILE)
    both = (*stored.get(weights, ()), *scores)
    latest = {(each.task, each.file, each.chat, each.examples, each.metric): each for each in both}
    stored[weights] = [latest[key] for key in sorted(latest)]
    write_durably(folder / FILE, msgspec.json.format(msgspec.json.encode(stored)) + b"\n")
    return stored[weights]


def _read(file: Path) -> dict[str, list[Score]]:
    try:
        return msgspec.json.decode(file.read_bytes(), type=dict[str, list[Score]])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} cannot be read ({error}); remove it to go on without its scores") from error


# --- The tasks that `--tasks` names.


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
