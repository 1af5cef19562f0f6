"""Bring tools and tool calls into the form that the chat templates of transformers expect. No I/O."""

from typing import Any

from fedgpt2.data.formats.record_values import as_json, is_missing, parsed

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
