"""Read messages as OpenAI, Anthropic, Gemini, ShareGPT and LLaMA-Factory write them. No I/O.

The functions add to `changes` what the user should know, each as the words after a number of conversations.
"""

import ast
import json
import math
import re
import warnings
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from fedgpt2.model.chat.template import Message, Use

# --- The values of a record, which a table may have as strings: lists, objects, and marks such as `false`. No I/O.

Columns = Mapping[str, Sequence[object]]  # name -> its first values
Record = Mapping[str, Any]

_EXACT = 1 << 53  # up to here, a float holds every whole number
_TRUTHS = {
    **dict.fromkeys(("true", "1", "1.0", "yes", "good", "chosen", "desirable", "correct"), True),
    **dict.fromkeys(("false", "0", "0.0", "-1", "-1.0", "no", "bad", "rejected", "undesirable", "incorrect"), False),
    **dict.fromkeys(("wahr", "vrai", "verdadero"), True),  # spreadsheets write them in their user's language
    **dict.fromkeys(("falsch", "faux", "falso"), False),  # codespell:ignore falso
}


def first_named(names: Iterable[str], usual: Sequence[str]) -> str:
    """Return the name that comes first in `usual`, in any case; "" if there is none."""
    found = (name for name in names if name.lower() in usual)
    return min(found, key=lambda name: usual.index(name.lower()), default="")


def named_columns(wanted: str, names: Container[str]) -> list[str]:
    """Return the `names` that `wanted` lists between commas; none if it lists another.

    A name may itself contain commas, or have spaces at its ends.

    >>> named_columns("Well, then?, answer", ["id", "Well, then?", "answer"])
    ['Well, then?', 'answer']
    """
    found = []
    parts: list[str] = []
    for part in wanted.split(","):
        parts.append(part)
        typed = ",".join(parts)
        name = typed.strip() if typed.strip() in names else typed
        if name in names:
            found.append(name)
            parts = []
    return [] if parts else found


def is_missing(value: object) -> bool:
    """Whether a value is null, empty, or NaN, which pandas writes for these."""
    return value is None or value == "" or (isinstance(value, float) and math.isnan(value))


def truth(value: object) -> bool | None:
    """Return what a mark such as false, 0 or "no" says; None for any other value."""
    return _TRUTHS.get(str(value).strip().lower())


def parsed(value: object) -> object:
    """Return the list or object that a string spells in JSON, or as pandas prints it; else the value itself."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        return json.loads(value, strict=False)
    except (ValueError, RecursionError):
        try:
            with warnings.catch_warnings(action="ignore"):  # of unknown escapes
                return ast.literal_eval(value)
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            return value


def as_json(value: object) -> Any:  # noqa: ANN401
    """Return a value with strings for what JSON lacks, such as the dates of a table. Raises ValueError."""
    try:
        return msgspec.to_builtins(value, enc_hook=str, str_keys=True)
    except TypeError as error:
        raise ValueError(f"an object has a key that is no string: {value!r:.40}") from error


def as_text(value: object) -> str:
    """Return a string as it is, "" for a missing value, and any other as JSON. Raises ValueError.

    Tables store whole numbers as floats if a cell is empty, and dates as times, which must not change their text.

    >>> as_text(2.0), as_text(2.5), as_text(datetime(2024, 1, 5))
    ('2', '2.5', '2024-01-05')
    """
    if type(value) is str:
        return value
    if is_missing(value):
        return ""
    if isinstance(value, float) and value.is_integer() and abs(value) <= _EXACT:
        return str(int(value))
    if isinstance(value, datetime):
        return str(value).removesuffix(" 00:00:00")
    plain = value.decode() if isinstance(value, bytes) else as_json(value)
    return plain if isinstance(plain, str) else json.dumps(plain, ensure_ascii=False)


# --- messages ---

SPEAKERS = ("role", "from", "speaker")
CONTENTS = ("content", "value", "text", "message", "parts")
# Keys that say with false or 0 that an answer must not be learnt,
MARKS = ("weight", "loss_weight", "loss_mask", "loss", "train", "training", "trainable", "label", "kto_tag")
_MASKS = ("masked", "mask", "rejected")  # and those that say it with true.
_CALLS = ("tool_calls", "function_call", "function_calls", "tool_call")  # as a key, a role, or the type of a part
_REASONING = ("reasoning_content", "thinking", "reasoning")
_RESULTS = ("tool_result", "tool_response", "tool_output", "function_response", "function_call_output")
_ROLES = {
    **dict.fromkeys(("user", "human", "prompter", "customer"), "user"),
    **dict.fromkeys(("assistant", "gpt", "chatgpt", "bing", "bard", "claude"), "assistant"),
    **dict.fromkeys(("bot", "chatbot", "model", "ai", "agent", *_CALLS), "assistant"),
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("tool", "function", "observation", "ipython", "environment", *_RESULTS), "tool"),
}
_PARTS = {  # the type of a part of a message's content, or Gemini's only key -> its kind
    **dict.fromkeys(("text", "input_text", "output_text", "refusal"), "text"),
    **dict.fromkeys(_REASONING, "reasoning"),
    **dict.fromkeys((*_CALLS, "tool_use", "functionCall"), "call"),
    **dict.fromkeys((*_RESULTS, "functionResponse"), "result"),
    **dict.fromkeys(("image", "image_url", "input_image", "audio", "audio_url", "input_audio"), "media"),
    **dict.fromkeys(("video", "video_url", "file", "input_file", "document", "inlineData", "fileData"), "media"),
}
_TRANSCRIPT = re.compile(r"(?:\A\s*|\n\n)(Human|Assistant):")
_THOUGHT = re.compile(r"\s*<think>.*?</think>\s*", re.DOTALL)
_WRAPPED_CALL = re.compile(r"</?tool_call>")
_AS_JSON = "conversations have an object or a list as a message, which is written as JSON"


def role_of(speaker: object) -> str | None:
    """Return "system", "user", "assistant" or "tool" for a usual name of one of these; else None."""
    return _ROLES.get(_spelt(speaker))


def as_turns(value: object, *, any_role: bool = False) -> list[Record] | None:
    """Return the messages of a value that is one or a list of them, also spelt as JSON; None for another value.

    One must have a usual role unless `any_role`, since an answer may be JSON such as {"from": "Rome", "text": "Hi"}.
    """
    value = parsed(value)
    turns: list[Any] = value if isinstance(value, list) else [value]
    for turn in turns:
        if not isinstance(turn, dict):
            return None
        speaker = next((turn[key] for key in SPEAKERS if isinstance(turn.get(key), str)), None)
        if speaker and (any_role or role_of(speaker)) and any(key in turn for key in (*CONTENTS, *_CALLS)):
            return turns
    return None


def in_transcript(value: object) -> list[Record] | None:
    """Return the messages of a string in the style of hh-rlhf, "Human: ... Assistant: ..."; None for another value."""
    if not isinstance(value, str) or not _TRANSCRIPT.match(value):
        return None
    parts = _TRANSCRIPT.split(value)
    turns: list[Record] = [
        {"role": role, "content": text.strip()} for role, text in zip(parts[1::2], parts[2::2], strict=True)
    ]
    return turns if len(turns) > 1 else None


def messages_of(turn: object, changes: set[str]) -> list[Message]:
    """Return a message, after one for each result of a tool among its parts. Raises ValueError."""
    if not isinstance(turn, dict):
        raise ValueError(f"a message has no role: {turn!r:.40}")
    keys = {str(key): value for key, value in turn.items() if not is_missing(value)}
    speaker = _take(keys, SPEAKERS)
    if speaker is None and _kind(turn) in ("call", "result"):  # an item of OpenAI's Responses API
        return messages_of({"role": "assistant", "content": [turn]}, changes)
    if speaker is None:
        raise ValueError(f"a message has no role: {turn!r:.40}")
    role = role_of(speaker) or str(speaker)
    name = _spelt(speaker)
    if name in _CALLS or (role in ("system", "tool") and name != role):
        changes.add(f"conversations have the role {name}, which is read as {role}")

    body = _Body(changes)
    in_parts = "parts" in keys
    content = _take(keys, (*CONTENTS, "refusal"))
    if role in ("system", "user") and isinstance(content, list):  # in an answer, a list of strings is JSON
        in_parts |= all(isinstance(part, str) for part in content)
    if name in _CALLS:
        body.add_calls(content)
    else:
        body.add(content, in_parts=in_parts)
    for key in _CALLS:
        body.calls += calls_of(keys.pop(key, None), changes)
    body.reasoning += as_text(_take(keys, _REASONING))
    use = _use(keys, changes if role == "assistant" else set())

    found = {"reasoning_content": body.reasoning, "tool_calls": body.calls}
    further = {key: value for key, value in keys.items() if key not in _REASONING}
    further = as_json(further) | {key: value for key, value in found.items() if value}
    message = Message(role, body.text, further, use)
    if message.is_empty and keys and not any(key in turn for key in CONTENTS):
        raise ValueError(f"a message of the role {role[:40]} has no key content, but {', '.join(keys)[:80]}")
    return body.results if body.results and message.is_empty else [*body.results, message]


def joined(messages: Iterable[Message]) -> list[Message]:
    """Make one turn of calls that follow each other in messages of their own, as templates expect parallel calls."""
    turns: list[Message] = []
    for message in messages:
        only_calls = message.further.keys() == {"tool_calls"} and not message.content
        if only_calls and turns and turns[-1].calls and turns[-1].use is message.use:
            calls = [*turns[-1].calls, *message.calls]
            turns[-1] = replace(turns[-1], further=turns[-1].further | {"tool_calls": calls})
        else:
            turns.append(message)
    return turns


@dataclass
class _Body:
    """Collects what the content of a message has. The methods raise ValueError."""

    changes: set[str]
    text: str = ""
    reasoning: str = ""
    calls: list[dict[str, Any]] = field(default_factory=list)
    results: list[Message] = field(default_factory=list)

    def add(self, content: object, *, in_parts: bool = False) -> None:
        """Add a text, a list of typed parts, or another JSON value, which becomes a text."""
        if isinstance(content, list) and (in_parts or any(map(_kind, content))):
            for part in content:
                self._add_part(part)
        elif isinstance(content, dict) and content.keys() == {"type", "text"} and _kind(content):
            self._add_part(content)
        elif content != []:
            self.text += as_text(content)
            if isinstance(content, list | dict):
                self.changes.add(_AS_JSON)

    def add_calls(self, content: object) -> None:
        """Add the content of the role function_call: JSON, perhaps after reasoning or between tags."""
        if isinstance(content, str) and (thought := _THOUGHT.match(content)):
            self.text = thought[0]
            content = content[thought.end() :]
        if isinstance(content, str) and _WRAPPED_CALL.match(content.lstrip()):
            content = [call for call in _WRAPPED_CALL.split(content) if call.strip()]
        self.calls += calls_of(content, self.changes)

    def _add_part(self, part: object) -> None:
        if not isinstance(part, dict):
            self.text += as_text(part)
            return
        kind = _kind(part)
        name = _type(part)
        value = _take(dict(part), (name, "text", "value", "content", "output"))
        if kind == "call":
            self.calls += calls_of(value or part, self.changes)
        elif kind == "result":
            result = _Body(self.changes)
            result.add(value)
            its_id = part.get("tool_use_id") or part.get("call_id")
            self.results.append(Message("tool", result.text, {"tool_call_id": str(its_id)} if its_id else {}))
        elif kind not in ("text", "reasoning"):
            raise ValueError(f"a message has a part that is no text, but {name or part!r:.40}")
        elif value is None and any(each for key, each in part.items() if key != "type"):
            raise ValueError(f"a part of a message has no key text, but {', '.join(map(str, part))[:80]}")
        elif kind == "text":
            self.text += as_text(value)
        else:
            self.reasoning += as_text(value)


def _type(part: Record) -> str:
    keys = [key for key, value in part.items() if value is not None]
    return str(part.get("type") or (keys[0] if len(keys) == 1 else ""))


def _kind(part: object) -> str | None:
    return _PARTS.get(_type(part)) if isinstance(part, dict) else None


def _spelt(speaker: object) -> str:
    return str(speaker).strip().lower().replace("-", "_").replace(" ", "_")


def _take(keys: dict[str, Any], names: Sequence[str]) -> object:
    """Remove and return the first of these values that is there."""
    return next((keys.pop(name) for name in names if keys.get(name) is not None), None)


def _use(keys: dict[str, Any], changes: set[str]) -> Use:
    """Remove the marks from the keys of a message, and return what they say."""
    use = Use.LEARNT
    for key in [key for key in keys if key in (*MARKS, *_MASKS) and truth(keys[key]) is not None]:
        if truth(keys.pop(key)) == (key in _MASKS):
            use = Use.UNWANTED
            changes.add(f"conversations have an answer that is not learnt, as its key {key} asks")
    return use


# --- Bring tools and tool calls into the form that the chat templates of transformers expect. No I/O.

_ARGUMENTS = ("arguments", "parameters", "args", "input")
_PARSED = "conversations have the arguments of a call as a string, which is parsed"
_UNPARSED = "conversations have a call whose arguments are no JSON, and stay a string"


def tools_of(value: object) -> list[dict[str, Any]]:
    """Return each function as {"type": "function", "function": {"name": ..., ...}}. Raises ValueError."""
    tools = []
    for tool in _objects(value, "a tool"):
        function = parsed(tool.get("function", tool))
        if not isinstance(function, dict) or not function.get("name"):
            if "function" in tool or "type" not in tool:
                raise ValueError(f"a tool has no name: {tool!r:.40}")
            tools.append(tool)  # no function, such as {"type": "code_interpreter"}
            continue
        function = {"parameters" if key == "input_schema" else key: each for key, each in function.items()}
        if "parameters" in function:
            function["parameters"] = parsed(function["parameters"])
        wrapper = tool if "function" in tool else {"type": "function"}
        tools.append(wrapper | {"function": as_json(function)})
    return tools


def calls_of(value: object, changes: set[str]) -> list[dict[str, Any]]:
    """Return each call as {"type": "function", "function": {"name": ..., "arguments": {...}}}, with its id if any.

    Adds to `changes` what the user should know. Raises ValueError.
    """
    calls = []
    for call in _objects(value, "a tool call"):
        function = parsed(call.get("function") or call)
        if not isinstance(function, dict) or not isinstance(function.get("name"), str) or not function["name"].strip():
            raise ValueError(f"a tool call has no name: {call!r:.40}")
        given: object = next((function[key] for key in _ARGUMENTS if not is_missing(function.get(key))), {})
        arguments = as_json(parsed(given))  # a template would put OpenAI's string into quotes once more
        if isinstance(given, str):
            changes.add(_UNPARSED if isinstance(arguments, str) else _PARSED)
        usual = {"type": "function", "function": {"name": function["name"], "arguments": arguments}}
        its_id = call.get("call_id") or call.get("id")
        calls.append({"id": its_id, **usual} if its_id else usual)
    return calls


def _objects(value: object, what: str) -> list[dict[str, Any]]:
    """Return one object or a list of them, any of which may be spelt as JSON, as a list. Raises ValueError."""
    if is_missing(value) or value == "null":
        return []
    listed = parsed(value)
    objects = [as_json(parsed(each)) for each in (listed if isinstance(listed, list) else [listed])]
    for each in objects:
        if not isinstance(each, dict):
            raise ValueError(f"{what} is no JSON object, but {each!r:.40}")
    return objects
