"""Bring tools and tool calls into the form that the chat templates of transformers expect. No I/O."""

from typing import Any

from fedgpt2.data.formats.padding import transposed, unpadded
from fedgpt2.data.formats.record_values import as_json, is_missing, parsed

_ARGUMENTS = ("arguments", "parameters", "args", "input")
_ANY_VALUE = ("default", "const", "example", "examples")  # keys of a JSON schema
_PARSED = "conversations have the arguments of a call as a string, which is parsed"
_UNPARSED = "conversations have a call whose arguments are no JSON, and stay a string"


def tools_of(value: object) -> list[dict[str, Any]]:
    """Return each function as {"type": "function", "function": {"name": ..., ...}}. Raises ValueError."""
    tools = _objects(value, "a tool")
    is_padded = "None" in str(tools) and any(map(_is_padded, tools))  # the first test is the faster one
    return [*map(_tool, unpadded(tools) if is_padded else tools)]


def _tool(tool: dict[str, Any]) -> dict[str, Any]:
    function = parsed(tool.get("function", tool))
    if not isinstance(function, dict) or not function.get("name"):
        if "function" in tool or "type" not in tool:
            raise ValueError(f"a tool has no name: {tool!r:.40}")
        return tool  # no function, such as {"type": "code_interpreter"}
    function = {"parameters" if key == "input_schema" else key: each for key, each in function.items()}
    if "parameters" in function:
        function["parameters"] = _schema(function["parameters"])
    wrapper = tool if "function" in tool else {"type": "function"}
    return wrapper | {"function": as_json(function)}


def _schema(value: object) -> object:
    """Parse the parts of a JSON schema that are spelt as JSON, as those whose keys differ are in a CSV file."""
    schema = parsed(value)
    if not isinstance(schema, dict):
        return schema
    if isinstance(properties := parsed(schema.get("properties")), dict):
        schema = schema | {"properties": {name: _schema(each) for name, each in properties.items()}}
    return schema | {"items": _schema(schema["items"])} if "items" in schema else schema


def _is_padded(tool: dict[str, Any]) -> bool:
    """Whether a tool's schema has nulls that no JSON schema may have, so that a table has put them there."""

    def has_null(value: object) -> bool:
        parts = (each for key, each in value.items() if key not in _ANY_VALUE) if isinstance(value, dict) else ()
        return value is None or any(map(has_null, parts))

    function = tool.get("function") or tool
    return isinstance(function, dict) and has_null(function.get("parameters") or function.get("input_schema") or {})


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
    if isinstance(listed, dict) and isinstance(listed.get("function") or listed.get("name"), list):
        listed = transposed(listed) or listed
    objects = [as_json(parsed(each)) for each in (listed if isinstance(listed, list) else [listed])]
    for each in objects:
        if not isinstance(each, dict):
            raise ValueError(f"{what} is no JSON object, but {each!r:.40}")
    return objects
