"""Read messages as OpenAI, Anthropic, Gemini, ShareGPT and LLaMA-Factory write them. No I/O.

The functions add to `changes` what the user should know, each as the words after a number of conversations.
"""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from fedgpt2.data.formats.padding import transposed, unpadded
from fedgpt2.data.formats.record_values import Record, as_json, as_text, is_missing, parsed, truth
from fedgpt2.data.formats.tool_calls import calls_of
from fedgpt2.model.chat.messages import Message, Use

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
_LIST_OF_OBJECTS = re.compile(r"\s*\[\s*['\"]?\{")
_FIRST_CONTENT = re.compile(r"\W*(role|content)['\"]\s*:")
_SPEAKER = re.compile(rf"\b(?:{'|'.join(SPEAKERS)})\W{{0,2}}\s*:\s*\W{{0,2}}(\w+)")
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
    value = unstored(parsed(value))
    turns: list[Any] = value if isinstance(value, list) else [value]
    for turn in turns:
        if not isinstance(turn, dict):
            return None
        speaker = next((turn[key] for key in SPEAKERS if isinstance(turn.get(key), str)), None)
        if speaker and (any_role or role_of(speaker)) and any(key in turn for key in (*CONTENTS, *_CALLS)):
            return unpadded(turns) if _is_padded(turns[0]) else turns
    return None


def unstored(value: object) -> object:
    """Return the list of messages that `datasets` has stored as an object of lists, or each as JSON; else the value."""
    if isinstance(value, dict) and any(isinstance(value.get(key), list) for key in SPEAKERS):
        return transposed(value) or value
    if isinstance(value, list) and value and isinstance(value[0], str):
        return [*map(parsed, value)]
    return value


def _is_padded(first: Record) -> bool:
    """Whether a table has given the first message the keys of all others: only an assistant could have calls."""
    return first.get("tool_calls", ()) is None and role_of(first.get("role")) != "assistant"


def has_broken_turns(value: object) -> bool:
    """Whether a string looks like a list of messages, but is neither JSON nor as Python prints one."""
    if not isinstance(value, str) or not _LIST_OF_OBJECTS.match(value) or not isinstance(parsed(value), str):
        return False
    return bool(_FIRST_CONTENT.match(value)) or any(role_of(found[1]) for found in _SPEAKER.finditer(value))


def is_in_parts(value: object, *, needs_type: bool) -> bool:
    """Whether a value is a list of a message's parts. `needs_type`: only of parts that have a type and a text."""
    if not isinstance(value, list) or not value:
        return False
    if needs_type:
        return all(_kind(part) == "text" and part.keys() - {"cache_control"} == {"type", "text"} for part in value)
    return any(map(_kind, value)) or all(isinstance(part, str) for part in value)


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
