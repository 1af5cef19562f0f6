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
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import lm_eval
import lm_eval.tasks
import pyarrow as pa
import pyarrow.parquet as pq
import torch
from datasets import Dataset
from lm_eval.api.instance import Instance
from lm_eval.api.model import TemplateLM
from lm_eval.defaults import DEFAULT_OTHER_SEED
from lm_eval.models.utils import normalize_gen_kwargs

from fedgpt2.config.flags import suggestion
from fedgpt2.errors import CorpusError, FedGPT2Error, UsageError
from fedgpt2.model.chat.stops import until
from fedgpt2.model.chat.template import Chat, Message
from fedgpt2.model.hardware import device_errors
from fedgpt2.model.loss import Likelihood, likelihoods
from fedgpt2.model.network import Network
from fedgpt2.model.sample import Sampling, write, write_each
from fedgpt2.model.scores.score import Score, Task
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.registry import plugin_errors

# --- A model of this package as a model of lm-evaluation-harness. It answers as the harness's own `hf` model does.

_TOP_K = 50  # what transformers, and so the harness's own model, samples from unless a task says otherwise
# The options of a request
_KNOWN = {"until", "max_gen_toks", "max_length", "do_sample", "temperature", "top_k", "top_p", "repetition_penalty"}
_NEUTRAL = {"num_beams": 1, "num_return_sequences": 1, "min_p": 0}  # values without effect


@dataclass(frozen=True)
class ChatPrompts:
    """How a model is asked in its chat template."""

    text: Callable[[Chat], str]  # up to the beginning of the answer
    encode: Callable[[str], list[int]]  # the tokens of such a text
    stops: Sequence[str]  # texts that end an answer
    gap: str  # what the template writes between its generation prompt and an answer


class _Question(NamedTuple):
    """A request for generation."""

    start: list[int]  # the tokens to continue
    sampling: Sampling
    stops: tuple[str, ...]
    gap: str  # what the prompt has already, although the model will write it


class HarnessModel(TemplateLM):  # type: ignore[misc]  # the harness has no types
    """Answers the three kinds of request: likelihood of a continuation, likelihood of a text, and generation."""

    def __init__(
        self,
        model: Network,
        tokenizer: Tokenizer,
        progress: Callable[[float], None],
        first_token: int | None = None,
        end_tokens: Sequence[int] = (),
        chat: ChatPrompts | None = None,
        repetition_penalty: float = 1.0,
    ) -> None:
        """`progress` gets the share of the current requests that is done.

        `first_token` stands before a text without context, and `end_tokens` end an answer; by default the end of text.
        With `chat`, the tasks are asked in the chat template. `repetition_penalty`: that of the model's settings.
        """
        super().__init__()
        self.chat = chat
        self._model = model
        self._tokenizer = tokenizer
        self._progress = progress
        self._first_token = tokenizer.end_of_text if first_token is None else first_token
        self._end_tokens = end_tokens
        self._repetition_penalty = repetition_penalty
        self._generator = torch.Generator().manual_seed(0)  # so that the scores can be repeated

    @property
    def eot_token_id(self) -> int:
        """The end of a text."""
        return self._tokenizer.end_of_text

    @property
    def prefix_token_id(self) -> int:
        """The token before a text without context."""
        return self._first_token

    @property
    def tokenizer_name(self) -> str:
        """A part of the key under which the harness could cache prompts; it is not asked to."""
        return "fedgpt2"

    def apply_chat_template(self, chat_history: Sequence[Mapping[str, str]], add_generation_prompt: bool = True) -> str:
        """Return the prompt of a conversation. Without `add_generation_prompt`, its last message begins the answer."""
        if self.chat is None:
            raise UsageError("a task needs the chat template; add --chat")
        messages = [Message(message["role"], message["content"]) for message in chat_history]
        begun = "" if add_generation_prompt else messages.pop().content
        # The harness puts nothing before the answers that it scores, and moves a space from the prompt to them.
        return self.chat.text(Chat(messages)) + self.chat.gap + begun

    def _encode_pair(self, context: str, continuation: str) -> tuple[list[int], list[int]]:
        if self.chat is None:
            return super()._encode_pair(context, continuation)  # type: ignore[no-any-return]
        start = self.chat.encode(context.rstrip())
        return start, self.chat.encode(context + continuation)[len(start) :]

    def tok_encode(self, string: str, add_special_tokens: bool | None = None, **_options: object) -> list[int]:
        """Tokenise a text, by default with the BOS token that transformers adds."""
        if add_special_tokens is not False:
            return self._tokenizer.encode_prompt(string)
        tokens: list[int] = self._tokenizer.encode(string).tolist()
        return tokens

    def loglikelihood_rolling(self, requests: Sequence[Instance]) -> list[float]:
        """Return the log-likelihood of each whole text."""
        # The harness's own model puts its prefix even before a BOS token, and scores compare only if we do the same.
        texts = [(None, [self._first_token], self.tok_encode(request.args[0])) for request in requests]
        return [found.log_probability for found in self._loglikelihood_tokens(texts)]

    def generate_until(self, requests: Sequence[Instance]) -> list[str]:
        """Continue each prompt as its task asks. Raises UsageError for an option that cannot be followed."""
        questions = [self._question(each.args[0], normalize_gen_kwargs(each.args[1])) for each in requests]
        answers: dict[int, str] = {}

        def progress(count: int, share: float) -> None:
            self._progress((len(answers) + share * count) / len(questions))

        for numbers in self._groups(questions):
            with device_errors(self._model.device):
                texts = self._write([questions[number] for number in numbers], partial(progress, len(numbers)))
            answers |= {each: text.removeprefix(questions[each].gap) for each, text in zip(numbers, texts, strict=True)}
            self._progress(len(answers) / len(questions))
        return [answers[number] for number in range(len(questions))]

    def _loglikelihood_tokens(
        self, requests: Sequence[tuple[object, list[int], list[int]]], **_options: object
    ) -> list[Likelihood]:
        pairs = [(context or [self._first_token], continuation) for _, context, continuation in requests]
        with device_errors(self._model.device):
            return likelihoods(self._model, pairs, self._progress)

    def _question(self, prompt: str, options: Mapping[str, Any]) -> _Question:
        _check(options)
        most = options["max_gen_toks"]
        room = self._model.shape.block_size - most  # for the prompt, if the whole answer is to fit the context
        tokens = self.chat.encode(prompt.removesuffix(self.chat.gap)) if self.chat else self.tok_encode(prompt)
        start = (tokens or [self._first_token])[-room if room > 0 else 0 :]
        sampling = Sampling(
            tokens=max(0, options["max_length"] - len(start)) if "max_length" in options else most,
            temperature=float(options.get("temperature", 0.0)),
            top_k=max(0, options.get("top_k", _TOP_K) or 0),
            top_p=options.get("top_p") or 1.0,
            repetition_penalty=options.get("repetition_penalty") or self._repetition_penalty,
            ends=tuple(self._end_tokens),
            generator=self._generator,
        )
        stops = (*options["until"], *(self.chat.stops if self.chat else ()))
        gap = self.chat.gap if self.chat and prompt.endswith(self.chat.gap) else ""
        return _Question(start, sampling, stops, gap)

    def _groups(self, questions: Sequence[_Question]) -> list[list[int]]:
        """Return the numbers of the questions that are answered together: on CUDA, greedy ones with equal settings.

        Random answers take their draws from one generator in turn.
        """
        groups: dict[object, list[int]] = defaultdict(list)
        for number, question in enumerate(questions):
            can_join = self._model.device.type == "cuda" and question.sampling.temperature == 0
            groups[(question.sampling, question.stops) if can_join else number].append(number)
        return list(groups.values())

    def _write(self, questions: Sequence[_Question], progress: Callable[[float], None]) -> list[str]:
        """Return the answers of one of the `_groups`."""
        start, sampling, stops, _ = questions[0]
        if len(questions) == 1:
            return ["".join(until(write(self._model, self._tokenizer, start, sampling), stops))]
        starts = [question.start for question in questions]
        return [each.text for each in write_each(self._model, self._tokenizer, starts, sampling, stops, progress)]


def _check(options: Mapping[str, Any]) -> None:
    """Raise UsageError for an option that would change the answers, and so must not be ignored."""
    for name, value in options.items():
        if name not in _KNOWN and value not in (None, _NEUTRAL.get(name)):
            raise UsageError(f"--tasks: a task generates with {name} {value}; give an export to lm_eval --model hf")


# --- harness ---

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
