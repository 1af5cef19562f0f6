"""Render conversations without showing their words to the template. Blocking.

A template is a program of the run's host, which could be slow on one word, or fail on it. So it gets only the *form* of
a conversation: its roles and keys, with a placeholder for each text. The texts are then filled in here. Templates that
copy their texts, as published ones do, give the same result as on the conversation itself.
"""

import dataclasses
import json
import re
from bisect import bisect_right
from collections.abc import Callable, Mapping
from itertools import accumulate
from typing import Any, NamedTuple

import msgspec

from fedgpt2.errors import ChatTemplateError
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.render import Failure, Worker
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.chat.transcript import Omission, Result, Transcript, transcribe

_PROBE = '"\\é'  # in each placeholder; what becomes of it shows how the template has escaped the text
_PLACEHOLDER = f"Qz7319p{{}}{_PROBE}Q"
_WRITTEN = re.compile(r"Qz7319p(\d{1,9})([^Q]{3,24})Q")
_MARKERS = re.compile(r"(</?think>|</?tool_response>|/no_think|/think)")  # for which published templates look
# The keys and values that give a conversation its form. All others are words of the row.
# fmt: off
_FORM = frozenset({
    "tool_calls", "tool_call_id", "id", "type", "function", "name", "arguments", "description", "parameters",
    "properties", "required", "items", "enum", "default", "return", "response", "nullable",
    "object", "array", "string", "number", "integer", "boolean", "null",
    "reasoning_content", "thinking", "reasoning", "enable_thinking", "reasoning_effort", "low", "medium", "high",
    "documents", "title", "text", "content", "date_string", "",
})
# fmt: on
_FAILED = Failure("the template fails, or exceeds a limit")
_MAX_COPIES = 8  # of a row's texts, on average
_SPARE_BYTES = 1 << 16
# All that a host's template can cause, also by an output on which our own code trips
_FAILURES = (
    *(ChatTemplateError, MemoryError, RuntimeError, re.error),
    *(ArithmeticError, AttributeError, LookupError, TypeError, ValueError),
)


class _Spelling(NamedTuple):
    """A way in which templates write a value."""

    write: Callable[[object], str]
    quotes: int  # characters at each end of a string

    def unquoted(self, value: object) -> str:
        written = self.write(str(value))
        return written[self.quotes : len(written) - self.quotes]


def _as_json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)


_SPELLINGS = {
    each.unquoted(_PROBE): each
    for each in (
        _Spelling(str, 0),
        _Spelling(repr, 1),
        _Spelling(_as_json, 1),
        _Spelling(json.dumps, 1),
        _Spelling(lambda value: _as_json(_as_json(value))[1:-1], 2),  # arguments that are a string of JSON
    )
}


class BlindTemplate:
    """A template that renders each form once, in a process of its own, so that no conversation changes another."""

    def __init__(self, template: ChatTemplate, system: str = "") -> None:
        """Start that process. Raises ChatTemplateError if the template is invalid.

        `system`: a system message that the template may see, because it is the host's own.
        """
        self._template = template
        self._system = system
        self._worker = Worker.apart(template)
        self._results: dict[bytes, Result] = {}

    def transcribe(self, chat: Chat) -> Result:
        """Return what `transcribe` gives for a conversation."""
        try:
            form = _Form(chat, self._system, self._template.source)
            key = msgspec.json.encode(form.chat)
            if key not in self._results:
                self._results[key] = _FAILED  # unless the next line succeeds
                (self._results[key],) = transcribe(self._template, [form.chat], self._worker)
            result = self._results[key]
            return form.filled(result) if isinstance(result, Transcript) else result
        except _FAILURES:  # the rows' owner is told how many have failed
            return _FAILED

    def close(self) -> None:
        """End the process."""
        self._worker.close()


class _Form:
    """A conversation with placeholders, and their values."""

    def __init__(self, chat: Chat, system: str, source: str) -> None:
        self._source = source
        self._values: list[object] = []
        self._names: dict[str, str] = {}  # an id or a key has one placeholder wherever it stands
        messages = [self._message(each, system) for each in chat.messages]
        variables = {self._field(name): self._json(value) for name, value in chat.variables.items()}
        self.chat = Chat(messages, self._json(chat.tools), variables)

    def filled(self, transcript: Transcript) -> Result:
        """Put the values into what the template has made of `chat`."""
        text = transcript.text
        # The limit counts the values' own bytes. With their escapes, it would tell words of equal length apart.
        sizes = [len(str(each).encode(errors="replace")) for each in self._values]
        most = _MAX_COPIES * sum(sizes) + _SPARE_BYTES
        parts = []
        ends = [0]  # of the placeholders in `text`
        growth = [0]  # of the text at each of these
        filled = 0
        for found in _WRITTEN.finditer(text):
            if found[2] not in _SPELLINGS:
                return Omission("a text, which it changes")
            start, stop, value = self._value_at(found)
            filled += sizes[int(found[1])]
            if filled > most:
                return Failure("the template makes too much text")
            parts += [text[ends[-1] : start], value]
            ends.append(stop)
            growth.append(len(value) - (stop - start))
        shifts = list(accumulate(growth))

        def moved(place: int) -> int:
            return place + shifts[bisect_right(ends, place) - 1]

        answers = {
            number: [(moved(start), moved(stop)) for start, stop in spans]
            for number, spans in transcript.answers.items()
        }
        whole = "".join(parts) + text[ends[-1] :]
        return dataclasses.replace(transcript, text=whole, answers=answers)

    def _value_at(self, found: re.Match[str]) -> tuple[int, int, str]:
        """Return the start and stop of a written placeholder, with its quotes if it has any, and what replaces it."""
        number = int(found[1])
        spelling = _SPELLINGS[found[2]]
        start = found.start() - spelling.quotes
        stop = found.end() + spelling.quotes
        if found.string[start:stop] == spelling.write(_PLACEHOLDER.format(number)):
            return start, stop, spelling.write(self._values[number])
        return *found.span(), spelling.unquoted(self._values[number])

    def _message(self, message: Message, system: str) -> Message:
        is_public = message.role == "system" and message.content == system
        content = message.content if is_public else self._text(message.content)
        further = {
            self._field(key): self._text(value) if key == "reasoning_content" and value else self._json(value)
            for key, value in message.further.items()
        }
        return Message(message.role, content, further, message.use)

    def _text(self, text: str) -> str:
        """Keep the markers, and the white space around the rest, which templates trim."""
        parts = _MARKERS.split(text)
        parts[::2] = [
            part.replace(core, self._placeholder(core), 1) if (core := part.strip()) else part for part in parts[::2]
        ]
        return "".join(parts)

    def _json(self, value: Any) -> Any:  # noqa: ANN401  (any JSON value)
        if isinstance(value, Mapping):
            return {
                self._name(key): self._arguments(each) if key == "arguments" else self._json(each)
                for key, each in value.items()
            }
        if isinstance(value, list | tuple):
            return [self._json(each) for each in value]
        if isinstance(value, str):
            return self._name(value)
        return value if value is None or isinstance(value, bool) else self._placeholder(value)

    def _arguments(self, value: Any) -> Any:  # noqa: ANN401  (any JSON value)
        """All keys and values of a call's arguments are the row's own, even true and "high"."""
        if isinstance(value, Mapping):
            return {self._placeholder(key): self._arguments(each) for key, each in value.items()}
        if isinstance(value, list | tuple):
            return [self._arguments(each) for each in value]
        return self._placeholder(value)

    def _field(self, name: str) -> str:
        """Keep the name of a variable, or of a further key of a message, if the template may read it."""
        return name if name in self._source else self._name(name)

    def _name(self, name: str) -> str:
        if name not in _FORM and name not in self._names:
            self._names[name] = self._placeholder(name)
        return self._names.get(name, name)

    def _placeholder(self, value: object) -> str:
        self._values.append(value)
        return _PLACEHOLDER.format(len(self._values) - 1)
