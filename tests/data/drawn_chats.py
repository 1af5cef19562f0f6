"""Random conversations with tools, weights and nested values, and what training makes of them."""

import random

from fedgpt2.api.in_memory_data import is_in_memory, store_records
from fedgpt2.model.chat.template import plain_template
from tests.data.writers import ODD, WORDS, opened, tokens_of

# A struct has one order of keys for all rows, so all objects have theirs in this one.
_ARGUMENTS = {
    "city": lambda draw: f"{_text(draw)} town",
    "days": lambda draw: draw.randint(-5, 500),
    "price": lambda draw: draw.choice([3, 20, 0.5, 19.25]),
    "urgent": lambda draw: draw.random() < 0.5,
    "stops": lambda draw: [_text(draw) for _ in range(draw.randint(0, 3))],
    "seats": lambda draw: [draw.randint(1, 99) for _ in range(draw.randint(1, 3))],
    "owner": lambda draw: {"name": _text(draw), "pets": [{"age": draw.randint(1, 9)}]},
}
_SCHEMAS = {
    "city": {"type": "string", "description": "Where, in one's own words"},
    "days": {"type": "integer", "minimum": -5},
    "price": {"type": "number"},
    "urgent": {"type": "boolean"},
    "stops": {"type": "array", "items": {"type": "string"}},
    "seats": {"type": "array", "items": {"type": "integer"}},
    "owner": {"type": "object", "properties": {"name": {"type": "string"}}},
}


def drawn_chats(seed, count=24, *, beyond_structs=False):
    """`beyond_structs`: with what a struct cannot keep, which is nulls, whole floats, and keys in any order."""
    draw = random.Random(seed)  # noqa: S311
    return [_record(draw, number, beyond_structs) for number in range(count)]


def learnt_from(source, folder):
    """The tokens, masks and boundaries in all pools of a file, a folder or a table in memory."""
    path = store_records(source, folder / "records") if is_in_memory(source) else source
    return tokens_of(opened(path, folder, seq_len=256, template=plain_template())).tolist()


def _record(draw, number, beyond_structs):
    messages = [{"role": "system", "content": _text(draw)}] * (draw.random() < 0.3)
    tools = []
    for turn in range(draw.randint(1, 3)):
        messages.append({"role": "user", "content": f"{number}. {_text(draw)}"})
        if not number or draw.random() < 0.4:
            keys = [key for key in _ARGUMENTS if not number or draw.random() < 0.4] or ["days"]
            arguments = {key: _ARGUMENTS[key](draw) for key in keys}
            properties = {key: _SCHEMAS[key] for key in keys}
            if beyond_structs:
                arguments = dict(draw.sample([*arguments.items(), ("note", None), ("size", 2.0)], len(keys) + 2))
                properties["note"] = {"type": "string", "default": None}
            parameters = {"type": "object", "properties": properties}
            parameters |= {"required": keys[:1]} if not number or draw.random() < 0.5 else {}
            tools.append({"type": "function", "function": {"name": f"book_{turn}", "parameters": parameters}})
            call = {"type": "function", "function": {"name": f"book_{turn}", "arguments": arguments}}
            messages.append({"role": "assistant", "content": draw.choice(["", None]), "tool_calls": [call]})
            messages.append({"role": "tool", "content": draw.choice(["12", '{"ok": true}', _text(draw)])})
        weight = {"weight": draw.randint(0, 1)} if turn and draw.random() < 0.6 else {}
        messages.append({"role": "assistant", "content": _text(draw), **weight})
    return {"id": number, "messages": messages, "tools": tools or None, "weight": draw.choice([None, 1, 1, 1, 0])}


def _text(draw):
    return " ".join(draw.choices([*WORDS, *ODD, "a/b", "None", "[1 2]"], k=draw.randint(1, 6)))
