"""Score a model on tasks of lm-evaluation-harness, and keep the scores for its model card."""

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console
from rich.progress import Progress

from fedgpt2.api.card import is_export, show_scores
from fedgpt2.api.models import open_any
from fedgpt2.api.runs import find_run, holds_run
from fedgpt2.api.settings import warn
from fedgpt2.errors import FedGPT2Error, UsageError
from fedgpt2.model.hardware import resolve
from fedgpt2.model.scores.score import Score, add_scores
from fedgpt2.model.scores.task import check_harness, parse_tasks
from fedgpt2.types import Digest

__all__ = ["score_tasks"]


def score_tasks(
    model: str | os.PathLike[str], tasks: str | Sequence[str], limit: int | None, round_: int | None, device: str
) -> list[Score]:
    """Do what `evaluate` does with `tasks`. Raises UsageError, or CorpusError if a task's examples cannot be read."""
    if limit is not None and limit < 1:
        raise UsageError(f"--limit {limit}: at least 1")
    place, named, name = resolve(device), parse_tasks(tasks), find_run(model)
    check_harness()
    found = open_any(name, round_, place)
    from fedgpt2.model.scores.adapter import HarnessModel
    from fedgpt2.model.scores.harness import load_tasks, run_task

    loaded, weights, scores = load_tasks(named), found.digest(), []
    tokenizer = found.tokenizer.for_prompts()
    for task in named:
        with _progress(task.name) as progress:
            adapter = HarnessModel(found.network, tokenizer, progress, found.first_token, found.end_tokens)
            new = run_task(task, loaded[task], adapter, limit)
        _keep(Path(os.path.expanduser(name)), weights, new)  # the next task may fail
        scores += new
    return scores


@contextmanager
def _progress(task: str) -> Iterator[Callable[[float], None]]:
    """Yield a function that shows the share of the work done, as a bar on a terminal."""
    with Progress(console=Console(file=sys.stderr), transient=True, disable=not sys.stderr.isatty()) as bar:
        line = bar.add_task(task, total=1.0)
        yield lambda share: bar.update(line, completed=share)


def _keep(folder: Path, weights: Digest, scores: Sequence[Score]) -> None:
    """Store the scores in a run or an export; other people's models stay as they are. A failure is only a notice."""
    try:
        if holds_run(folder):
            add_scores(folder, weights, scores)
        elif is_export(folder):
            show_scores(folder, add_scores(folder, weights, scores))
    except (FedGPT2Error, OSError, UnicodeError) as error:
        warn(f"the scores are not saved for the model card: {error}")
