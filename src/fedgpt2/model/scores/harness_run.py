"""Run tasks of lm-evaluation-harness (EleutherAI), which makes the prompts and computes the metrics.

Importing this module imports the harness, an optional dependency; `task.check_harness` says if it is missing.
"""

import gzip
import io
import json
import math
import os
import re
import sys
import zlib
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import replace
from pathlib import Path
from typing import Any

import lm_eval
import lm_eval.tasks
import pyarrow as pa
import pyarrow.parquet as pq
from datasets import Dataset
from lm_eval.defaults import DEFAULT_OTHER_SEED

from fedgpt2.config.flags import suggestion
from fedgpt2.errors import CorpusError, FedGPT2Error, UsageError
from fedgpt2.model.scores.harness_model import HarnessModel
from fedgpt2.model.scores.score import Score
from fedgpt2.model.scores.task import Task
from fedgpt2.registry import plugin_errors

Loaded = Mapping[str, Any]  # the harness's objects for one name in `--tasks`: "tasks" and "groups", each by name

_RESAMPLES = 1000  # for standard errors that need a bootstrap; the harness's 100,000 take minutes
_SPACE = re.compile(r"[\s\ufeff]*")  # joined files have a BOM in the middle


def load_tasks(tasks: Sequence[Task]) -> dict[Task, Loaded]:
    """Load the tasks and their examples. Raises UsageError for an unknown task, CorpusError for unreadable examples."""
    own = {task.name for task in tasks if task.name.endswith((".yaml", ".yml")) and os.path.isfile(task.name)}
    manager = _manager([task.name for task in tasks if task.name not in own])
    for task in tasks:
        if task.name not in manager.all_tasks and task.name not in own:
            hint = suggestion(task.name, manager.all_tasks) or "; lm-eval ls tasks lists them"
            raise UsageError(f"--tasks {task.name}: no such task{hint}")
        if task.file and task.name not in manager.all_subtasks:
            raise UsageError(f"--tasks {task.name}={task.file}: only a single task of the harness takes a file")
    return {task: _load(manager, task) for task in tasks}


def _manager(names: Sequence[str]) -> lm_eval.tasks.TaskManager:
    """Return an index with these tasks. That of all 14,000 is slow, so the folders of similar names are tried first."""
    folders = Path(lm_eval.tasks.__file__).parent.iterdir()
    likely = [folder for folder in folders if folder.is_dir() and any(name.startswith(folder.name) for name in names)]
    with _contained():
        manager = lm_eval.tasks.TaskManager(include_path=likely, include_defaults=False)
        return manager if {*names} <= {*manager.all_subtasks} else lm_eval.tasks.TaskManager()


def _load(manager: lm_eval.tasks.TaskManager, task: Task) -> Loaded:
    advice = f"; if you have its examples in a file, use --tasks {task.name}=FILE"
    with _contained(), _failures(task, advice if task.name in manager.all_subtasks else ""):
        loaded = manager.load([_with_file(task.name, task.file) if task.file else task.name])
    for each in loaded["tasks"].values():  # as `lm_eval.simple_evaluate` does, which also reseeds the whole process
        each.set_config(key="num_fewshot", value=each.get_config("num_fewshot") or 0)
        each.set_fewshot_seed(seed=DEFAULT_OTHER_SEED)
    return {"tasks": loaded["tasks"], "groups": {} if task.file else loaded["groups"]}


def _with_file(name: str, file: Path) -> dict[str, object]:
    """Describe a task with other examples. The harness lets only a group change the settings of a known task."""
    examples = read_examples(file)
    splits = {"training_split": None, "validation_split": None, "test_split": "test", "fewshot_split": "test"}
    return {"group": "local", "task": [{"task": name, "custom_dataset": lambda **_: {"test": examples}, **splits}]}


def run_task(task: Task, loaded: Loaded, model: HarnessModel, limit: int | None) -> list[Score]:
    """Score a model on the first `limit` examples of a task (None: all). Raises CorpusError if they do not fit it."""
    chat = model.chat is not None
    with _contained(), _failures(task):
        found = lm_eval.evaluate(
            model,
            loaded,
            limit=limit,
            bootstrap_iters=_RESAMPLES,
            log_samples=False,
            apply_chat_template=chat,
            fewshot_as_multiturn=chat,
        )
    file = task.file.name if task.file else ""
    return [replace(score, chat=chat) for name in found["results"] for score in _scores(name, found, file)]


def _scores(name: str, found: Mapping[str, Any], file: str) -> Iterator[Score]:
    """Yield the scores of a task or group from the harness's results, whose keys are "METRIC,FILTER"."""
    values, counts = found["results"][name], list(_counts(name, found))
    examples, available = (sum(count[key] for count in counts) for key in ("effective", "original"))
    for key, value in values.items():
        metric, comma, filter_ = key.partition(",")
        if comma and not metric.endswith("_stderr") and _finite(value) is not None:
            error = _finite(values.get(f"{metric}_stderr,{filter_}"))
            shown = metric if filter_ == "none" else key
            yield Score(
                name, shown, float(value), error, min(examples, available), available, file, lm_eval.__version__
            )


def _counts(name: str, found: Mapping[str, Any]) -> Iterator[Mapping[str, int]]:
    """Yield the numbers of examples of a task, or of each task of a group."""
    if name in found["n-samples"]:
        yield found["n-samples"][name]
    for member in found["group_subtasks"].get(name, ()):
        yield from _counts(member, found)


def _finite(value: object) -> float | None:
    return float(value) if isinstance(value, int | float) and math.isfinite(value) else None


@contextmanager
def _failures(task: Task, advice: str = "") -> Iterator[None]:
    """Report the failure of a task in one line. A task is a plugin: its own code and templates may raise anything."""
    what = f"{task.file} does not fit the task {task.name}" if task.file else f"the task {task.name} failed"
    advice = "; every example needs the fields that it has in the task's own data set" if task.file else advice
    try:
        with plugin_errors(lambda cause: CorpusError(f"{what} ({cause[:300]}){advice}")):
            yield
    except CorpusError as error:
        if isinstance(error.__cause__, FedGPT2Error):  # not the task's: a bad file, or a device without memory
            raise error.__cause__ from None
        raise


@contextmanager
def _contained() -> Iterator[None]:
    """Keep the harness from printing among our results, from drawing progress bars into a log, and from forking."""
    with ExitStack() as stack:
        if "DISABLE_MULTIPROC" not in os.environ:
            os.environ["DISABLE_MULTIPROC"] = "1"
            stack.callback(os.environ.pop, "DISABLE_MULTIPROC")
        stack.enter_context(redirect_stdout(io.StringIO()))
        if not sys.stderr.isatty():
            stack.enter_context(redirect_stderr(io.StringIO()))
        yield


def read_examples(file: Path) -> Dataset:
    """Read a task's examples from JSON, JSON Lines or parquet, also under gzip, by content. Raises CorpusError."""
    try:
        raw = file.read_bytes()
        raw = gzip.decompress(raw) if raw.startswith(b"\x1f\x8b") else raw
        rows = pq.read_table(pa.BufferReader(raw)).to_pylist() if raw.startswith(b"PAR1") else list(_json_rows(raw))
        if not rows or not all(isinstance(row, dict) for row in rows):
            raise ValueError("it is no list of objects" if rows else "it is empty")
        fields = dict.fromkeys(field for row in rows for field in row)
        return Dataset.from_dict({field: [row.get(field) for row in rows] for field in fields})
    except (OSError, ValueError, EOFError, RecursionError, OverflowError, zlib.error, pa.ArrowException) as error:
        raise CorpusError(f"{file}: no examples in JSON Lines, a JSON list or parquet: {error}") from error


def _json_rows(raw: bytes) -> Iterator[Any]:
    """Yield the JSON values that follow each other in UTF-8, -16 or -32; of a list, its items."""
    text, decoder, place = raw.decode(json.detect_encoding(raw)), json.JSONDecoder(), 0
    while (place := next(_SPACE.finditer(text, place)).end()) < len(text):
        value, place = decoder.raw_decode(text, place)
        yield from value if isinstance(value, list) else [value]
