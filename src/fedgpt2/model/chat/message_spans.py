"""Find each message in the text of its conversation, and what a template has left out. No I/O.

To search for a message is not enough: the answer "a" also stands in the word "assistant". So the conversation is
rendered once more, with numbered tags around each piece of each message. Without its tags, that text is the real one,
and the tags tell where the pieces are. This takes linear time, and also works with templates such as Qwen3's, which
write a turn differently once others follow it.
"""

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from operator import itemgetter
from typing import Literal, NamedTuple

from msgspec.structs import replace

from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.render import Span

_TAG = "Qz7319t{}Q"  # letters and digits, which neither trimming nor escaping changes
_TAGS = re.compile(_TAG.format(r"(\d{1,9})"))
_THINKING = re.compile(r"(\s*<think>|)(.*)(</think>)(.*)", re.DOTALL)

Kind = Literal["content", "reasoning", "tool call"]


class Piece(NamedTuple):
    """A text of a message that a template writes in one piece. That of a tool call is the function's name."""

    message: int  # from 0
    kind: Kind
    text: str  # without white space at its ends


class Tagged:
    """A conversation in which piece i stands between the tags 2i and 2i + 1."""

    def __init__(self, chat: Chat) -> None:
        self.pieces: list[Piece] = []
        self.chat = replace(chat, messages=[self._message(i, message) for i, message in enumerate(chat.messages)])

    def _message(self, number: int, message: Message) -> Message:
        further = dict(message.further)
        if message.reasoning:
            further["reasoning_content"] = self._tag(number, "reasoning", message.reasoning)
        if message.role == "assistant" and (parts := _THINKING.match(message.content)):  # templates take these apart
            opening, reasoning, closing, answer = parts.groups()
            content = opening + self._tag(number, "reasoning", reasoning) + closing
            content += self._tag(number, "content", answer)
        else:
            content = self._tag(number, "content", message.content)
        calls = []
        for call in message.calls:
            name = self._tag(number, "tool call", call["function"]["name"])
            calls.append(call | {"function": call["function"] | {"name": name}})
        if calls:
            further["tool_calls"] = calls
        return Message(message.role, content, further)

    def _tag(self, number: int, kind: Kind, text: str) -> str:
        core = text.strip()
        if not core:
            return text
        tag = 2 * len(self.pieces)
        self.pieces.append(Piece(number, kind, core))
        return text.replace(core, _TAG.format(tag) + core + _TAG.format(tag + 1), 1)


@dataclass
class Located:
    """Where the messages of a conversation are in its text."""

    lost: list[Piece] = field(default_factory=list)
    pieces: list[tuple[int, Span]] = field(default_factory=list)  # each with its message

    def stretches(self) -> list[tuple[int, Span]]:
        """Return each message's span in the order of the text, cut where another message interrupts it.

        Mistral moves the system message into the last question, and Gemma 4 puts a tool's result into an answer.
        """
        stretches = []
        for message, neighbours in groupby(sorted(self.pieces, key=itemgetter(1)), itemgetter(0)):
            spans = [span for _, span in neighbours]
            stretches.append((message, (spans[0][0], spans[-1][1])))
        return stretches


def locate(pieces: Sequence[Piece], text: str, tagged_text: str) -> Located:
    """Find the pieces in `text`. `tagged_text`: what the template makes of `Tagged.chat`; "" if it refuses that."""
    parts = _TAGS.split(tagged_text)
    spans = _between_tags(pieces, parts) if "".join(parts[::2]) == text else _searched(pieces, text)
    located = Located()
    for piece, span in zip(pieces, spans, strict=True):
        if span is None or not has_value(text[slice(*span)], piece.text):
            located.lost.append(piece)
            continue
        located.pieces.append((piece.message, span))
    return located


def has_value(text: str, value: object) -> bool:
    """Whether a text has every key and string of a JSON value, apart from white space and escaping."""
    waiting = [value]  # no recursion, because a value may be nested as deeply as its parser allows
    while waiting:
        part = waiting.pop()
        if isinstance(part, dict):
            waiting += ([key, each] for key, each in part.items() if each is not None)
        elif isinstance(part, list):
            waiting += part
        elif isinstance(part, str) and not _has_string(text, part):
            return False
    return True


def _has_string(text: str, string: str) -> bool:
    return any(spelling in text for spelling in _spellings(string)) or "".join(string.split()) in "".join(text.split())


def _spellings(text: str) -> Iterator[str]:
    yield text
    yield json.dumps(text, ensure_ascii=False)[1:-1]
    yield json.dumps(text)[1:-1]
    yield repr(text)[1:-1]


def _between_tags(pieces: Sequence[Piece], parts: Sequence[str]) -> Iterator[Span | None]:
    """Yield the span of each piece. `parts`: texts and the numbers of the tags between them, in turn."""
    places: dict[int, int] = {}
    place = 0
    for before, digits in zip(parts[::2], parts[1::2], strict=False):
        place += len(before)
        places.setdefault(int(digits), place)
    for tag in range(0, 2 * len(pieces), 2):
        yield (places[tag], places[tag + 1]) if tag in places and tag + 1 in places else None


def _searched(pieces: Sequence[Piece], text: str) -> Iterator[Span | None]:
    """Yield the span of each piece where the tags mislead a template, as if it tests how a message begins."""
    place = 0
    for piece in pieces:
        spellings = "|".join(map(re.escape, dict.fromkeys(_spellings(piece.text))))
        whole_words = re.compile(rf"(?<![A-Za-z])(?:{spellings})(?![A-Za-z])")
        found = whole_words.search(text, place) or re.compile(spellings).search(text, place)
        if found:
            place = found.end()
        yield found.span() if found else None
