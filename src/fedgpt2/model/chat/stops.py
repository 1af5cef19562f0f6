"""Find the texts at which a generated answer begins and ends, by trying out its chat template."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from fedgpt2.model.chat.messages import Message
from fedgpt2.model.chat.render import Rejection, render_each
from fedgpt2.model.chat.template import ChatTemplate

# No template has these words.
_ANSWER = "answer7319"
_QUESTION = "question7319"
_THOUGHT = "thought7319"


class Thought(NamedTuple):
    """The texts around a model's reasoning."""

    begin: str
    end: str


USUAL_THOUGHTS = (Thought("<think>", "</think>"), Thought("[THINK]", "[/THINK]"))


def stops_of(template: ChatTemplate, tokens: Iterable[str] = ()) -> list[str]:
    """Return the texts with which a template closes an answer, or begins the user's next turn.

    A model's end-of-text token is not enough: some templates have none between turns, and Gemma's has another token.
    The `end_of_turn` among the added `tokens` is a stop by itself, since a model does not learn what follows it.
    Blocking. Raises as `render_each` does.
    """
    closing, next_turn = _after_answer(template)
    return list(dict.fromkeys(stop for stop in (closing, _first_token(closing, tokens), next_turn) if stop))


def end_of_turn(template: ChatTemplate, tokens: Iterable[str]) -> str | None:
    """Return the one of the added `tokens` with which a template closes an answer, such as `<|im_end|>`, if any.

    Blocking. Raises as `render_each` does.
    """
    closing, _ = _after_answer(template)
    return _first_token(closing, tokens)


def thoughts_of(template: ChatTemplate) -> list[Thought]:
    """Return the marks with which a model may reason: the usual ones, which it may have learnt, and its template's.

    Blocking. Raises as `render_each` does.
    """
    if template.built_in or not any(word in template.source for word in ("reasoning", "thinking")):
        return list(USUAL_THOUGHTS)
    asked = [Message("user", _QUESTION)]
    answers = Message("assistant", _ANSWER, {"reasoning_content": _THOUGHT}), Message("assistant", _ANSWER)
    texts = render_each(template, [[*asked, answer] for answer in answers])
    reasoned, plain = ("" if isinstance(text, Rejection) else text for text in texts)
    before, _, after = reasoned.partition(_THOUGHT)
    own = Thought(before.removeprefix(plain.partition(_ANSWER)[0]).strip(), after.rpartition(_ANSWER)[0].strip())
    return [own, *USUAL_THOUGHTS] if own.end else list(USUAL_THOUGHTS)


def opening_of(template: ChatTemplate, variables: Mapping[str, Any] | None = None) -> str:
    """Return what a template writes between the generation prompt and an answer, such as its recipient.

    Blocking. Raises as `render_each` does.
    """
    asked = [Message("user", _QUESTION)]
    (prompt,) = render_each(template, [asked], prompt=True, variables=variables)
    (answered,) = render_each(template, [[*asked, Message("assistant", _ANSWER)]], variables=variables)
    if isinstance(prompt, Rejection) or isinstance(answered, Rejection) or not answered.startswith(prompt):
        return ""
    return answered.removeprefix(prompt).rpartition(_ANSWER)[0].strip()


def _first_token(closing: str, tokens: Iterable[str]) -> str | None:
    found = [token for token in tokens if token.strip() and token in closing]  # Gemma's include runs of white space
    return min(found, key=lambda token: (closing.index(token), -len(token)), default=None)


def _after_answer(template: ChatTemplate) -> tuple[str, str]:
    """Return the first line after the last answer, and the text between an answer and the next question."""
    answered = [Message("user", "Hello"), Message("assistant", _ANSWER)]
    texts = render_each(template, [answered, [*answered, Message("user", _QUESTION)]])
    last, continued = ("" if isinstance(text, Rejection) else text.partition(_ANSWER)[2] for text in texts)
    closing = last.strip().partition("\n")[0]
    next_turn = continued.partition(_QUESTION)[0].rstrip()
    return closing, next_turn


def until(pieces: Iterable[str], stops: Sequence[str]) -> Iterator[str]:
    """Yield the text before the first of `stops`, as soon as it cannot be the start of one; no more pieces are read."""
    wanted = [stop for stop in stops if stop]
    longest = max(map(len, wanted), default=0)
    held = ""
    for piece in pieces:
        held += piece
        if found := [held.index(stop) for stop in wanted if stop in held]:
            yield held[: min(found)]
            return
        ends = range(max(0, len(held) - longest), len(held))
        doubtful = (i for i in ends if any(stop.startswith(held[i:]) for stop in wanted))
        certain = next(doubtful, len(held))
        yield held[:certain]
        held = held[certain:]
    yield held
