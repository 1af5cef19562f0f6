"""Render conversations for training: check that nothing is lost, and find the spans of the answers.

A template's {% generation %} marks give the spans, as in transformers. Where it has none, `chat.transcript` gives them.
"""

import dataclasses
import json
import re
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain, count, groupby, islice
from operator import itemgetter
from typing import Any, Literal, NamedTuple

from msgspec.structs import replace

from fedgpt2.model.chat.render import Failure, Output, Rejection, Span, Worker, render_chats
from fedgpt2.model.chat.template import Chat, ChatTemplate, Message, Use

# --- What a template writes around an answer, found by giving it a few short conversations. No I/O.
# An answer is what the model has to generate: it starts after the generation prompt, and stops after the end token.

_SPECIAL = re.compile(r"<[^<>\s]{1,60}>|\[[/|]?[A-Za-z_]{2,40}\|?\]")  # as special tokens are spelt: </s>, [/INST]
_WORDS = re.compile(rf"{_SPECIAL.pattern}|\w+|.", re.DOTALL)

# No template has these words.
_QUESTION = "question7319"
_ANSWER = "answer7319"
_FUNCTION = "function7319"
_NEXT = "next7319"
_THOUGHT = "thought7319"
_ID = "call07319"  # Mistral demands nine letters or digits


def probes(variables: dict[str, Any], arguments: object) -> list[Chat]:
    """Return the conversations whose texts `Frame` needs. `arguments`: of a call, in the form that is in use."""
    question = Message("user", _QUESTION)
    answer = Message("assistant", _ANSWER)
    call = {"id": _ID, "type": "function", "function": {"name": _FUNCTION, "arguments": arguments}}
    calling = Message("assistant", "", {"tool_calls": [call]})
    result = Message("tool", _NEXT, {"tool_call_id": _ID})
    reasoned = Message("assistant", _ANSWER, {"reasoning_content": _THOUGHT})
    sequels = [[], [answer], [answer, Message("user", _NEXT)], [calling], [calling, result], [reasoned]]
    prompting = variables | {"add_generation_prompt": True}
    prompts = [Chat([question, *sequel], variables=prompting) for sequel in ([], [calling, result])]
    return [*prompts, *(Chat([question, *sequel], variables=variables) for sequel in sequels)]


class Frame:
    """Extends the pieces of an answer to the whole turn. The examples in the comments are Qwen's."""

    def __init__(self, texts: Sequence[str], end_token: str) -> None:
        """`texts`: of `probes`, with "" for each that the template refuses. `end_token`: its `eos_token`."""
        after_question = (text.partition(_QUESTION)[2] for text in texts)
        prompted, resumed, asked, answered, continued, called, returned, reasoned = after_question
        self.end_token = end_token
        before_answer, _, after_last = answered.partition(_ANSWER)
        before_earlier, _, after_earlier = continued.partition(_NEXT)[0].partition(_ANSWER)
        before_call, _, after_call = called.partition(_FUNCTION)
        before_result = returned.partition(_NEXT)[0].partition(_FUNCTION)[2]

        # Mistral has no generation prompt; there, the end of the question takes its place.
        question_end = _shared(prompted, asked)  # <|im_end|>\n
        self._prompt = prompted.removeprefix(question_end) or prompted  # <|im_start|>assistant\n<think>\n
        skipped = len(prompted) - len(self._prompt)
        self._header = self._prompt  # the part of it that every answer has: <|im_start|>assistant\n
        for before in (before_answer, before_earlier):
            self._header = _shared(self._header, before[skipped:]) or self._header
        before_thought = reasoned.rpartition(_THOUGHT)[0]
        self._openings = [  # <tool_call>\n{"name": ", and what an answer that reasons adds to the prompt
            before.removeprefix(_shared(prompted, before)) for before in (before_call, before_thought)
        ]
        # Mistral writes no header after a tool's result. There, the prompt begins with the token that ends the result.
        after_result = resumed.partition(_NEXT)[2]
        result_tokens = _SPECIAL.findall(_shared(after_result, returned.partition(_NEXT)[2]))
        self._result_end = result_tokens[-1] if result_tokens else ""
        self._result_prompt = after_result[after_result.rfind(self._result_end) :]
        self._next_headers = [  # <|im_start|>user\n<tool_response>\n and <|im_start|>user\n
            before_result.removeprefix(_shared(before_result, after_call)),
            after_earlier.removeprefix(_shared(after_earlier, after_last)),
        ]

        # Most templates end all turns alike, but the last answer and a call may each have a token of their own.
        question_tokens = _SPECIAL.findall(question_end)[:1]
        endings = [_shared(after_last, after_earlier), after_last]
        endings = [_through(ending, [end_token, *question_tokens]) for ending in endings]
        endings += [token for token in question_tokens if after_earlier.startswith(token)]
        self._endings = [each for each in endings if _SPECIAL.search(each) or (end_token and end_token in each)]
        if self._endings and not any(ending in after_call for ending in self._endings):
            self._endings += _SPECIAL.findall(after_call)[-1:]

    @property
    def has_endings(self) -> bool:
        """Whether the template ends any answer with a token."""
        return bool(self._endings)

    def opening(self, gap: str, *, follows_result: bool) -> int:
        """Return the length of the end of `gap`, the text since the previous message, that belongs to an answer."""
        prompts = [(self._header, self._prompt), *[(self._result_end, self._result_prompt)] * follows_result]
        for header, prompt in prompts:
            if header and (start := gap.rfind(header)) >= 0:
                return len(gap) - start - len(_shared(gap[start:], prompt))
        if opening := next((each for each in self._openings if each and gap.endswith(each)), ""):
            return len(opening)
        return len(gap) - len(gap.rstrip(" "))

    def is_prompted(self, text: str, start: int) -> bool:
        """Whether the answer at `start` follows the whole generation prompt, or else continues a turn."""
        header = text.rfind(self._header, max(0, start - len(self._prompt)), start) if self._header else -1
        return header < 0 or text.startswith(self._prompt.rstrip(), header)

    def empty_thought(self, text: str, start: int) -> str:
        """Return the empty thought that ends the generation prompt, if the answer at `start` lacks only that."""
        rest = self._prompt.removeprefix(self._header)  # <think>\n\n</think>\n\n
        tokens = _SPECIAL.findall(rest)
        is_closed = len(tokens) > 1  # after an open one, the model would learn to answer within its thought
        if is_closed and text.endswith(self._header, 0, start) and not text.startswith(tokens[0], start):
            return rest
        return ""

    def ending(self, gap: str, arguments: str) -> int | None:
        """Return the length of `gap`, the text up to the next message, through the end token; None if it has none.

        `arguments`: of the answer's last call. They stand in the gap, and may quote an end token.
        """
        for ending in self._endings:
            quoted = arguments.count(ending)
            parts = gap.split(ending, quoted + 1)
            if len(parts) == quoted + 2:
                return len(gap) - len(parts[-1])
        return None

    def rest_of_call(self, gap: str) -> int:
        """Return the length of the beginning of `gap` that belongs to a call without an end token."""
        header = next((each for each in self._next_headers if each and gap.endswith(each)), "")
        return len(gap.removesuffix(header).rstrip())


def _shared(one: str, other: str) -> str:
    """Return the whole words and tokens with which both texts begin: <think> and <tool_call> share nothing."""
    for word, twin in zip(_WORDS.finditer(one), _WORDS.finditer(other), strict=False):
        if word[0] != twin[0]:
            return one[: word.start()]
    return min(one, other, key=len)


def _through(text: str, tokens: Sequence[str]) -> str:
    """Return a text through the first of `tokens` and the white space after it, which TRL's templates mark too."""
    stop = min((text.index(token) + len(token) for token in tokens if token and token in text), default=len(text))
    return text.removesuffix(text[stop:].lstrip())


# --- Find each message in the text of its conversation, and what a template has left out. No I/O.
# To search for a message is not enough: the answer "a" also stands in the word "assistant". So the conversation is
# rendered once more, with numbered tags around each piece of each message. Without its tags, that text is the real one,
# and the tags tell where the pieces are. This takes linear time, and also works with templates such as Qwen3's, which
# write a turn differently once others follow it.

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


# --- transcript ---


@dataclass(frozen=True)
class Transcript:
    """The text of a conversation, in which each of its messages appears."""

    text: str
    answers: Mapping[int, Sequence[Span]]  # by the number of the assistant's message, in order; no empty answers
    added_ends: bool  # whether an answer got an end token that the template does not write
    lost_reasoning: bool  # many templates keep only that of the last turn
    lost_tools: bool  # only if none of them is called
    unprompted: bool = False  # whether an answer to learn follows another text than the generation prompt


@dataclass(frozen=True)
class Omission:
    """A part of a conversation that the template does not write."""

    what: str  # such as "the content of message 2 (role tool)"


Result = Transcript | Omission | Rejection | Failure


def transcribe(template: ChatTemplate, chats: Sequence[Chat], worker: Worker | None = None) -> list[Result]:
    """Return the result for each conversation. Blocking. Raises as `render_chats` does."""
    results = list(_transcribe(template, chats, {}, worker))
    # Mistral's templates refuse calls without ids of their kind, and DeepSeek's fail unless arguments are strings.
    for as_strings in (False, True):
        refused = [
            i
            for i, result in enumerate(results)
            if isinstance(result, Rejection | Failure) and any(message.calls for message in chats[i].messages)
        ]
        adapted = [_with_other_calls(chats[i], as_strings) for i in refused]
        for i, result in zip(refused, _transcribe(template, adapted, "{}" if as_strings else {}, worker), strict=True):
            if isinstance(result, Transcript | Omission):
                results[i] = result
    return results


def _transcribe(
    template: ChatTemplate, chats: Sequence[Chat], no_arguments: object, worker: Worker | None
) -> Iterator[Result]:
    # A variable such as `enable_thinking` changes the generation prompt, so each set of them has its own frame.
    settings = {repr(chat.variables): chat.variables for chat in chats}
    trials = {key: probes(variables, no_arguments) for key, variables in settings.items()}
    tagged = [Tagged(chat) for chat in chats]
    pairs = ((chat, twin.chat) for chat, twin in zip(chats, tagged, strict=True))
    replies = render_chats(template, chain(*trials.values(), *pairs), worker)

    end_token = dict(template.tokens).get("eos_token", "")
    frames = {key: Frame([*map(_text, islice(replies, len(each)))], end_token) for key, each in trials.items()}
    for chat, twin in zip(chats, tagged, strict=True):
        output, tagged_output = islice(replies, 2)
        if isinstance(output, Output):
            located = locate(twin.pieces, output.text, _text(tagged_output))
            frame = frames[repr(chat.variables)]
            if template.built_in:  # it writes each message in one piece, and each answer after its prompt
                yield _checked(chat, output, located.stretches(), located.lost, frame)
            else:
                yield _separated(chat, output, located, frame)
        else:
            yield output


def _text(reply: Output | Rejection | Failure) -> str:
    return reply.text if isinstance(reply, Output) else ""


def _separated(chat: Chat, output: Output, located: Located, frame: Frame) -> Transcript | Omission:
    """Return a transcript in which no answer includes another message, and each follows the generation prompt."""
    stretches = located.stretches()
    others = [first for number, (first, _) in stretches if chat.messages[number].role != "assistant"]
    if any(bisect_left(others, start) < bisect_left(others, stop) for start, stop in output.marked):
        output = Output(output.text, marked=())
    result = _checked(chat, output, stretches, located.lost, frame)
    return _prompted(chat, result, frame) if isinstance(result, Transcript) else result


def _prompted(chat: Chat, transcript: Transcript, frame: Frame) -> Transcript:
    """Put `Frame.empty_thought` before each answer to learn, outside of its spans."""
    text = transcript.text
    parts = []
    answers = {}
    copied = 0
    shift = 0
    unprompted = False
    for number, spans in transcript.answers.items():
        first = spans[0][0]
        if chat.messages[number].use is Use.LEARNT and not frame.is_prompted(text, first):
            thought = frame.empty_thought(text, first)
            unprompted |= not thought
            parts += [text[copied:first], thought]
            copied = first
            shift += len(thought)
        answers[number] = [(start + shift, stop + shift) for start, stop in spans]
    return dataclasses.replace(transcript, text="".join(parts) + text[copied:], answers=answers, unprompted=unprompted)


def _checked(
    chat: Chat, output: Output, extents: Sequence[tuple[int, Span]], lost: Sequence[Piece], frame: Frame
) -> Transcript | Omission:
    """`extents`: the messages in the order of the text; one that is interrupted stands there several times."""
    for piece in lost:
        message = chat.messages[piece.message]
        # Templates drop earlier reasoning on purpose. DeepSeek-R1's also cuts it out of the answer that teaches it.
        cut_out = piece.message == len(chat.messages) - 1 and not message.reasoning
        if piece.kind != "reasoning" or cut_out:
            return Omission(f"the {piece.kind} of message {piece.message + 1} (role {message.role[:40]})")

    stops = [*(start for _, (start, _) in extents), len(output.text)][1:]
    surroundings: defaultdict[int, str] = defaultdict(str)
    start = 0
    for (number, extent), stop in zip(extents, stops, strict=True):
        surroundings[number] += output.text[start:stop]
        start = extent[1]
    for number, near in surroundings.items():
        if not all(has_value(near, call["function"]["arguments"]) for call in chat.messages[number].calls):
            return Omission(f"the arguments of the tool call of message {number + 1} (role assistant)")

    text, answers = _answers(chat, output, extents, frame)
    lost_tools = bool(chat.tools) and not _offers_tools(chat, text, answers)
    if lost_tools and any(message.calls for message in chat.messages):
        return Omission("the tools that the assistant calls")
    return Transcript(text, answers, len(text) > len(output.text), bool(lost), lost_tools)


def _answers(
    chat: Chat, output: Output, extents: Sequence[tuple[int, Span]], frame: Frame
) -> tuple[str, dict[int, list[Span]]]:
    """Return the text with an end token after each answer, and the spans of the answers in it."""
    text = output.text
    marked = _marked(chat, output, extents)
    answers: dict[int, list[Span]] = {}
    cuts = [0]  # and each place at which an end token is added
    previous = 0  # where the previous message stops
    for i, (number, (first, last)) in enumerate(extents):
        message = chat.messages[number]
        if message.role != "assistant" or (marked and i not in marked and message.use is Use.LEARNT):
            previous = last
            continue
        following = extents[i + 1] if i + 1 < len(extents) else None
        gap = text[last : following[1][0] if following else len(text)]
        is_resumed = number in answers  # after the result of its calls
        ending = frame.ending(gap, "" if is_resumed else str(message.calls[-1:]))
        stop = last + (ending or (frame.rest_of_call(gap) if message.calls else 0))
        follows_result = i > 0 and chat.messages[extents[i - 1][0]].role == "tool"
        spans = marked.get(i) or [(first - frame.opening(text[previous:first], follows_result=follows_result), stop)]
        if ending and text[spans[-1][1] : stop].strip():  # the marks leave out the end token
            spans[-1] = (spans[-1][0], stop)
        previous = spans[-1][1]

        shift = (len(cuts) - 1) * len(frame.end_token)
        # Some templates make one turn of several messages, with an end token only after the last.
        goes_on = frame.has_endings and following and chat.messages[following[0]].role != "user"
        if ending is None and not goes_on and not text[first:previous].rstrip().endswith(frame.end_token):
            cuts.append(previous)
            spans[-1] = (spans[-1][0], previous + len(frame.end_token))
        answers.setdefault(number, []).extend((start + shift, stop + shift) for start, stop in spans)
    parts = (text[start:stop] for start, stop in zip(cuts, [*cuts[1:], len(text)], strict=True))
    return frame.end_token.join(parts), answers


def _marked(chat: Chat, output: Output, extents: Sequence[tuple[int, Span]]) -> dict[int, list[Span]]:
    """Return the marked spans by their index in `extents`. An end token belongs to the answer beside it."""
    marked: defaultdict[int, list[Span]] = defaultdict(list)
    stops = [stop for _, (_, stop) in extents]
    for start, stop in output.marked:
        i = bisect_right(stops, start)
        overlaps = i < len(extents) and extents[i][1][0] < stop
        near = range(len(extents))[i if overlaps else max(i - 1, 0) : i + 1]
        answers = [each for each in near if chat.messages[extents[each][0]].role == "assistant"]
        if answers:
            marked[answers[0]].append((start, stop))
    return marked


def _offers_tools(chat: Chat, text: str, answers: Mapping[int, Sequence[Span]]) -> bool:
    """Whether the name or the description of each tool stands outside the answers."""
    edges = [0, *(edge for spans in answers.values() for span in spans for edge in span), len(text)]
    prompts = "\n".join(text[start:stop] for start, stop in zip(edges[::2], edges[1::2], strict=True))
    functions = [tool["function"] for tool in chat.tools if "function" in tool]
    return all(
        any(has_value(prompts, function[key]) for key in ("name", "description") if function.get(key))
        for function in functions
    )


def _with_other_calls(chat: Chat, as_strings: bool) -> Chat:
    """Return a conversation whose calls and results have ids of nine characters. `as_strings`: arguments as JSON."""
    ids = (f"call{number:05}" for number in count(1))
    renamed: dict[str, str] = {}
    unanswered: deque[str] = deque()
    messages: list[Message] = []
    for message in chat.messages:
        further = dict(message.further)
        if message.calls:
            further["tool_calls"] = []
            unanswered.clear()
        for call in message.calls:
            function = dict(call["function"])
            if as_strings and not isinstance(function["arguments"], str):
                function["arguments"] = json.dumps(function["arguments"], ensure_ascii=False)
            new_id = next(ids)
            renamed[str(call.get("id", new_id))] = new_id
            unanswered.append(new_id)
            further["tool_calls"].append(call | {"id": new_id, "function": function})
        if message.role == "tool" and unanswered:
            further["tool_call_id"] = renamed.get(str(further.get("tool_call_id")), unanswered.popleft())
        messages.append(replace(message, further=further))
    return replace(chat, messages=messages)
