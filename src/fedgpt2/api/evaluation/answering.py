"""Let a model and a baseline answer questions greedily, for `evaluate --answers`."""

import json
import os
import random
import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path

import torch
from msgspec import structs

from fedgpt2.api.chat_prompts import Prompter
from fedgpt2.api.evaluation.answers import Answer, Answers
from fedgpt2.api.evaluation.questions import Question, read_questions
from fedgpt2.api.language_model import LanguageModel, open_any
from fedgpt2.api.progress_bar import progress_bar
from fedgpt2.api.provenance import Origin, origin_of
from fedgpt2.api.runs import find_run, holds_run
from fedgpt2.api.settings import warn
from fedgpt2.config import DataSource
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.render import Rejection
from fedgpt2.model.chat.stops import USUAL_THOUGHTS, Thought, opening_of, thoughts_of, until
from fedgpt2.model.chat.transcript import Transcript, transcribe
from fedgpt2.model.device.memory import release_memory
from fedgpt2.model.generation import Sampling, Written, write_each
from fedgpt2.model.pretrained.adapter_base import base_of, named_base
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.system.storage.bases import folder_digest

# values of `--baseline`
BASE = "base"
NO_BASELINE = "none"

_SPARE_TOKENS = 8  # beyond the longest expected answer, so that most wrong ones are whole too
_REASONING_TOKENS = 4096  # of an answer that turns out to reason
_OPENING = 32  # characters at the end of a prompt, in which a template may have begun the reasoning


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
        # Evenly spaced ones would meet a period in the file. With this, a higher limit asks these and more.
        numbers = random.Random(0).sample(range(len(questions)), len(questions))  # noqa: S311
        questions = [questions[number] for number in sorted(numbers[:limit])]
    if notice := model.system_notice(system):
        warn(notice)
    answers = replace(_answer(model, questions, tokens, system), place=place)
    if baseline in (NO_BASELINE, ""):
        return answers

    unchanged = _unchanged_base(model) if baseline == BASE else ""
    origin = replace(origin, init=unchanged, init_digest="") if unchanged else origin
    if baseline == BASE and not unchanged and _has_adapter_on_base(model, origin):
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


def _unchanged_base(model: LanguageModel) -> str:
    """Return the base of another program's adapter, if a part of that adapter is merged into our copy of it."""
    if not model.network.shape.lora or holds_run(Path(os.path.expanduser(model.name))):
        return ""
    folder = find_model(model.name)
    if not is_adapter(folder):
        return ""
    named = named_base(folder, with_weights=True)
    return "" if named == base_of(folder, with_weights=True) else str(named)


def _has_adapter_on_base(model: LanguageModel, origin: Origin) -> bool:
    """Whether the model is a trained adapter, and its run did not go on from an earlier one."""
    has_adapter = bool(model.network.shape.lora and model.network.weights.flat.any())
    return has_adapter and not (origin.init and is_adapter(Path(origin.kept_init or origin.init)))


def _initial_model(origin: Origin, device: torch.device) -> LanguageModel | None:
    """Open the model from which a run began. If there is none, say so, since the model's own answers still count."""
    cause = "no base model is known"
    folder = Path(origin.kept_init or origin.init)
    if origin.init_digest and folder.is_dir() and folder_digest(folder) != origin.init_digest:
        cause = f"{_shown(origin.init)} has changed since the run began from it"
    elif origin.init:
        try:
            return replace(open_any(origin.kept_init or origin.init, None, device), name=_shown(origin.init))
        except UsageError as error:
            cause = f"the base model cannot be opened: {error}"
    warn(f"{cause}; --baseline names a model to compare with")
    return None


def _shown(name: str) -> str:
    return os.path.relpath(name) if Path(name).is_relative_to(Path.cwd()) else name


def _answer(model: LanguageModel, questions: Sequence[Question], tokens: int | None, system: str | None) -> Answers:
    """Return the model's greedy answers. A question that its template rejects gets an empty one."""
    prompter = Prompter(model, system)
    texts = list(prompter.texts([question.chat for question in questions]))
    accepted = {number: text for number, text in enumerate(texts) if not isinstance(text, Rejection)}
    if reasons := [text.reason for text in texts if isinstance(text, Rejection)]:
        refusal = f"the chat template of {model.name} rejects {len(reasons):,} of the questions ({reasons[0]})"
        if not accepted:
            raise ChatTemplateError(refusal)
        warn(f"{refusal}; they count as wrong")

    thoughts = thoughts_of(prompter.template)
    opening = opening_of(prompter.template, model.usage.extras.variables)
    expected = _expected(questions, prompter, thoughts, opening)
    reasoning = [question.answer.reasoning + question.answer.content for question in questions]
    lengths = [len(each) for each in prompter.tokenizer.encode_each([*expected, *reasoning])]
    context = model.network.shape.block_size
    spare = _SPARE_TOKENS + sum(map(len, prompter.tokenizer.encode_each([opening])))
    limit = min(tokens or max(lengths) * 5 // 4 + spare, context)
    if long := sum(length > limit for length in lengths[: len(questions)]):
        warn(f"{long:,} expected answers have more than {limit:,} tokens, at which those of {model.name} are cut")

    prompts = {number: prompter.encode(text) for number, text in accepted.items()}
    if long := sum(len(prompt) > context for prompt in prompts.values()):
        warn(f"{long:,} questions are longer than the context of {model.name}, which reads only their ends")
    stops = [stop for stop in prompter.turn_ends if not any(stop in text for text in expected)]

    def reasoning_still(written: Mapping[int, Written]) -> list[int]:
        cut = {number: accepted[number][-_OPENING:] + each.text for number, each in written.items() if each.is_cut}
        return [number for number, text in cut.items() if any(_is_open(text, each) for each in thoughts)]

    written = _write(model, prompts, limit, stops)
    if not tokens and limit < min(context, _REASONING_TOKENS) and (again := reasoning_still(written)):
        limit = min(context, _REASONING_TOKENS)
        written |= _write(model, {number: prompts[number] for number in again}, limit, stops)
    if cut := len(reasoning_still(written)):
        advice = "; raise --tokens" if limit < context else ""
        warn(f"{cut:,} answers of {model.name} are cut at {limit:,} tokens in their reasoning{advice}")

    def answer(number: int) -> Answer:
        question, wanted = questions[number], expected[number]
        given = _final(written[number].text, wanted, thoughts, opening) if number in written else ""
        is_same_call = question.answer.calls and _without_layout(given) == _without_layout(wanted)
        asked = question.chat.messages[-1].content
        is_cut = number in written and written[number].is_cut
        return Answer(asked, given if is_same_call else wanted, given, question.is_trained, cut=is_cut)

    # An answer that is right so far may lack only its end token, or may be about to go on.
    if again := [
        number for number, each in written.items() if each.is_cut and replace(answer(number), cut=False).right
    ]:
        written |= _write(model, {number: prompts[number] for number in again}, limit + _SPARE_TOKENS, stops)
    return Answers(model.name, [answer(number) for number in range(len(questions))])


def _write(
    model: LanguageModel, prompts: Mapping[int, list[int]], tokens: int, stops: Sequence[str]
) -> dict[int, Written]:
    """Continue each prompt with the most likely tokens, whatever the model's settings of generation are."""
    sampling = Sampling(tokens=tokens, temperature=0.0, top_k=0, generator=torch.Generator(), ends=model.end_tokens)
    with progress_bar(f"asking {model.name}") as progress:
        written = write_each(
            model.network, model.tokenizer.for_prompts(), [*prompts.values()], sampling, stops, progress
        )
    return dict(zip(prompts, written, strict=True))


def _expected(
    questions: Sequence[Question], prompter: Prompter, thoughts: Sequence[Thought], opening: str
) -> list[str]:
    """Return each answer without its reasoning. Its tool calls are as the model's own template writes them."""
    answers = [
        structs.replace(each.answer, content=_without_thought(each.answer.content), further={}) for each in questions
    ]
    texts = [answer.content.strip() for answer in answers]
    calling = {number: each for number, each in enumerate(questions) if each.answer.calls}
    chats = []
    for number, each in calling.items():
        call = structs.replace(answers[number], further={"tool_calls": each.answer.calls})
        chats.append(structs.replace(each.chat, messages=[*each.chat.messages, call]))
    for (number, each), result in zip(calling.items(), transcribe(prompter.template, chats), strict=True):
        if isinstance(result, Transcript):
            spans = result.answers.get(len(each.chat.messages), ())
            turn = "".join(until([result.text[start:stop] for start, stop in spans], prompter.turn_ends))
            texts[number] = _final(turn, "", thoughts, opening)
        else:  # the model has no way to make such a call
            texts[number] += json.dumps([call["function"] for call in each.answer.calls], ensure_ascii=False)
    return texts


def _without_thought(answer: str) -> str:
    """Return an answer of a data set without the reasoning with which it may begin."""
    ends = (each.end for each in USUAL_THOUGHTS if answer.lstrip().startswith(each.begin) and each.end in answer)
    return next((answer.partition(end)[2] for end in ends), answer)


def _final(text: str, expected: str, thoughts: Sequence[Thought], opening: str) -> str:
    """Return what a model has written after its reasoning, and after the `opening` that its template gives answers.

    The marks that the `expected` answer has end no reasoning.
    """
    for _, end in thoughts:
        text = end.join(text.split(end)[-1 - expected.count(end) :])
    return text.strip().removeprefix(opening).lstrip()


def _is_open(text: str, thought: Thought) -> bool:
    return thought.begin in text.rpartition(thought.end)[2] if thought.begin else thought.end not in text


def _without_layout(call: str) -> list[object]:
    """Return the parts of a text with tool calls, of which the order of keys and the spaces in JSON are no part."""
    parts: list[object] = []
    while found := re.search(r"\{", call):
        try:
            value, end = json.JSONDecoder().raw_decode(call, found.start())
        except (ValueError, RecursionError):
            break
        parts += [call[: found.start()].strip(), value]
        call = call[end:]
    return [*parts, call.strip()]
