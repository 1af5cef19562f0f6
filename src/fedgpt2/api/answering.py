"""Let a model and a baseline answer questions greedily, for `evaluate --answers`."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch

from fedgpt2.api.answers import Answer, Answers
from fedgpt2.api.dialogue import Prompter
from fedgpt2.api.models import LanguageModel, open_any
from fedgpt2.api.origin import Origin, origin_of
from fedgpt2.api.progress import progress_bar
from fedgpt2.api.questions import Question, read_questions
from fedgpt2.api.runs import find_run, holds_run
from fedgpt2.api.sample import sampling_of
from fedgpt2.api.settings import warn
from fedgpt2.config import DataSource
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.render import Rejection
from fedgpt2.model.chat.stops import end_of_thought, until
from fedgpt2.model.hardware import release_memory
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.sample import write_each

__all__ = ["BASE", "NO_BASELINE", "count_answers"]

# values of `--baseline`
BASE = "base"
NO_BASELINE = "none"

_SPARE_TOKENS = 8  # beyond the longest expected answer, so that most wrong ones are whole too


def count_answers(
    name: str,
    source: DataSource,
    device: torch.device,
    *,
    round_: int | None,
    only_held_out: bool,
    limit: int | None,
    tokens: int | None,
    system: str | None,
    baseline: str,
) -> Answers:
    """Do what `evaluate` does with `answers`; it explains the arguments. Blocking. Raises UsageError or CorpusError."""
    for flag, value in (("--limit", limit), ("--tokens", tokens)):
        if value is not None and value < 1:
            raise UsageError(f"{flag} {value}: at least 1")
    if baseline not in (BASE, NO_BASELINE, ""):
        baseline = _found(baseline)  # now, and not after the first model's minutes
    model = open_any(name, round_, device)
    origin = origin_of(model.name)
    questions, place = read_questions(model, origin, source, only_held_out=only_held_out)
    if limit and limit < len(questions):
        place = f"of the {len(questions):,} {place}"
        questions = [questions[number * len(questions) // limit] for number in range(limit)]
    if notice := model.system_notice(system):
        warn(notice)
    answers = replace(_answer(model, questions, tokens, system), place=place)
    if baseline in (NO_BASELINE, ""):
        return answers

    if baseline == BASE and _has_adapter_on_base(model, origin):
        model.network.weights.flat.zero_()  # an adapter of zeros changes nothing, so no second model is loaded
        other: LanguageModel | None = replace(model, name="the base model")
    else:
        usage = model.usage
        del model  # the device may have room for only one
        release_memory(device)
        other = _initial_model(origin, device) if baseline == BASE else open_any(baseline, None, device)
        if other and baseline == BASE:  # it gets the same prompts, also if only the run has given it a template
            other = replace(other, usage=usage)
    return replace(answers, baseline=_answer(other, questions, tokens, system)) if other else answers


def _found(baseline: str) -> str:
    """Return the name of the model that `--baseline` names. Raises UsageError if there is none."""
    name = find_run(baseline)
    if not holds_run(Path(os.path.expanduser(name))):
        try:
            find_model(name, with_weights=False)
        except UsageError as error:
            raise UsageError(f"--baseline: {error}") from error
    return name


def _has_adapter_on_base(model: LanguageModel, origin: Origin) -> bool:
    """Whether the model is a trained adapter, and its run did not go on from an earlier one that is still here."""
    has_adapter = bool(model.network.shape.lora and model.network.weights.flat.any())
    return has_adapter and not (origin.init and is_adapter(Path(origin.init)))


def _initial_model(origin: Origin, device: torch.device) -> LanguageModel | None:
    """Open the model from which a run began. If there is none, say so, since the model's own answers still count."""
    cause = "no base model is known"
    if origin.init:
        try:
            return replace(open_any(origin.init, None, device), name=_shown(origin.init))
        except UsageError as error:
            cause = f"the base model cannot be opened: {error}"
    warn(f"{cause}; --baseline names a model to compare with")
    return None


def _shown(name: str) -> str:
    return os.path.relpath(name) if Path(name).is_relative_to(Path.cwd()) else name


def _answer(model: LanguageModel, questions: Sequence[Question], tokens: int | None, system: str | None) -> Answers:
    """Return the model's greedy answers. A question that its template rejects gets an empty one."""
    prompter = Prompter(model, system)
    prompts = list(prompter.prompts([question.chat for question in questions]))
    accepted = [prompt for prompt in prompts if not isinstance(prompt, Rejection)]
    if reasons := [prompt.reason for prompt in prompts if isinstance(prompt, Rejection)]:
        refusal = f"the chat template of {model.name} rejects {len(reasons):,} of the questions ({reasons[0]})"
        if not accepted:
            raise ChatTemplateError(refusal)
        warn(f"{refusal}; they count as wrong")
    context = model.network.shape.block_size
    if long := sum(len(prompt) > context for prompt in accepted):
        warn(f"{long:,} questions are longer than the context of {model.name}, which reads only their ends")

    whole = [question.answer.reasoning + question.answer.content for question in questions]
    lengths = [len(each) for each in prompter.tokenizer.encode_each(whole)]
    limit = min(tokens or max(lengths) * 5 // 4 + _SPARE_TOKENS, context)
    if long := sum(length > limit for length in lengths):
        warn(f"{long:,} expected answers have more than {limit:,} tokens, at which those of {model.name} are cut")
    sampling = sampling_of(model, 0, tokens=limit, temperature=0.0)
    with progress_bar(f"asking {model.name}") as progress:
        written = write_each(model.network, prompter.tokenizer, accepted, sampling, prompter.stops, progress)

    thought_end = end_of_thought(prompter.template)
    texts = (each.text for each in written)
    rows = []
    for question, prompt in zip(questions, prompts, strict=True):
        expected = "".join(until([question.answer.content], prompter.stops))
        given = "" if isinstance(prompt, Rejection) else next(texts)
        finals = (text.rpartition(thought_end)[2].strip() for text in (expected, given))
        rows.append(Answer(question.chat.messages[-1].content, *finals))
    # Any other answer that is cut is already longer than the expected one.
    may_reason = thought_end in prompter.template.source and not prompter.template.built_in
    unfinished = [each.text for each in written if each.is_cut and thought_end not in each.text]
    cut = sum(may_reason or "<think>" in text for text in unfinished)
    if cut and limit < context:
        warn(f"{cut:,} answers of {model.name} are cut at {limit:,} tokens, perhaps in their reasoning; raise --tokens")
    return Answers(model.name, rows)
