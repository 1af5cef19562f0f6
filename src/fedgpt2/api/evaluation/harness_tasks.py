"""Score a model on tasks of lm-evaluation-harness, and keep the scores for its model card."""

import os
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path

from msgspec import structs

from fedgpt2.api.chat_prompts import Prompter
from fedgpt2.api.exporting.model_card import is_export, show_scores
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.progress_bar import progress_bar
from fedgpt2.api.provenance import origin_of
from fedgpt2.api.runs import find_run, holds_run
from fedgpt2.api.settings import warn
from fedgpt2.errors import FedGPT2Error, UsageError
from fedgpt2.model.chat.messages import Chat, SystemMessage, system_of
from fedgpt2.model.chat.render import Rejection, Worker
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.pretrained.extras import Usage
from fedgpt2.model.scores.score import Score, add_scores
from fedgpt2.model.scores.task import check_harness, parse_tasks
from fedgpt2.types import Digest


def score_tasks(
    model: str | os.PathLike[str],
    tasks: str | Sequence[str],
    limit: int | None,
    round_: int | None,
    device: str,
    *,
    chat: bool | None = None,
    system: str | None = None,
) -> list[Score]:
    """Do what `evaluate` does with `tasks`. Raises UsageError, or CorpusError if a task's examples cannot be read."""
    if limit is not None and limit < 1:
        raise UsageError(f"--limit {limit}: at least 1")
    place, named, name = resolve(device), parse_tasks(tasks), find_run(model)
    check_harness()
    found = open_any(name, round_, place)
    chat = _knows_conversations(found) if chat is None else chat
    if system and not chat:
        raise UsageError("--system is the first message of a conversation; add --chat")
    from fedgpt2.model.scores.harness_model import ChatPrompts, HarnessModel
    from fedgpt2.model.scores.harness_run import load_tasks, run_task

    loaded, weights, scores = load_tasks(named), found.digest(), []
    tokenizer = found.tokenizer.for_prompts()
    prompter = Prompter(replace(found, usage=_without_system(found.usage))) if chat else None
    if chat and (notice := found.system_notice(system)):
        warn(notice)
    for task in named:
        with progress_bar(task.name) as progress, closing(Worker()) as worker:
            prompts = (
                None
                if prompter is None
                else ChatPrompts(
                    text=partial(_prompt, prompter, worker, found.system_message(system).text),
                    encode=prompter.encode,
                    stops=prompter.stops,
                    gap=" " if prompter.template.built_in else "",
                )
            )
            adapter = HarnessModel(
                found.network,
                tokenizer,
                progress,
                found.first_token,
                found.end_tokens,
                prompts,
                found.generation.repetition_penalty or 1.0,
            )
            new = run_task(task, loaded[task], adapter, limit)
        _keep(Path(os.path.expanduser(name)), weights, new)  # the next task may fail
        scores += new
    return scores


def _knows_conversations(model: LanguageModel) -> bool:
    """Whether a model was trained in its chat template. Every export has one, but a published model only then."""
    return origin_of(model.name).had_conversations or not (model.template is None or model.template.built_in)


def _without_system(usage: Usage) -> Usage:
    return structs.replace(usage, extras=structs.replace(usage.extras, system=""))


def _prompt(prompter: Prompter, worker: Worker, system: str, asked: Chat) -> str:
    """Return the prompt as the harness's own model makes it. Raises ChatTemplateError.

    The `system` message stands before the task's description, and both are left out if the template rejects them.
    """
    joined = "\n\n".join(filter(None, (system, system_of(asked))))
    (text,) = prompter.texts([SystemMessage(joined, replaces=True).added_to(asked)], worker)
    if isinstance(text, Rejection):
        (text,) = prompter.accepted_texts([SystemMessage(replaces=True).added_to(asked)], worker)
    return text


def _keep(folder: Path, weights: Digest, scores: Sequence[Score]) -> None:
    """Store the scores in a run or an export; other people's models stay as they are. A failure is only a notice."""
    try:
        if holds_run(folder):
            add_scores(folder, weights, scores)
        elif is_export(folder):
            show_scores(folder, add_scores(folder, weights, scores))
    except (FedGPT2Error, OSError, UnicodeError) as error:
        warn(f"the scores are not saved for the model card: {error}")
