"""The score of a model on a task, and scores.json, which keeps the scores of a folder's weights."""

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

import msgspec

from fedgpt2.errors import RunDirectoryError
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
