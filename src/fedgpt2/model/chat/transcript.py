"""Render conversations for training: check that nothing is lost, and find the spans of the answers.

A template's {% generation %} marks give the spans, as in transformers. Where it has none, `message_spans` finds
each message, and `answer_frame` extends an answer to its whole turn.
"""

import dataclasses
import json
from bisect import bisect_left, bisect_right
from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain, count, islice

from msgspec.structs import replace

from fedgpt2.model.chat.answer_frame import Frame, probes
from fedgpt2.model.chat.message_spans import Located, Piece, Tagged, has_value, locate
from fedgpt2.model.chat.messages import Chat, Message, Use
from fedgpt2.model.chat.render import Failure, Output, Rejection, Span, Worker, render_chats
from fedgpt2.model.chat.template import ChatTemplate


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
