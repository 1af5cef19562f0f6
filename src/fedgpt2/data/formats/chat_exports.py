"""Unfold JSON objects that hold their records at some depth, such as the exports of ChatGPT and Claude. No I/O."""

from collections.abc import Iterator, Mapping
from typing import Any


def records_in(record: object, *, keeps_keys: bool = False) -> list[object]:
    """Return the questions of an article of SQuAD, or the messages of a tree of OpenAssistant; else the one record.

    `keeps_keys`: whether the further keys of a tree or an exported conversation stay, as they may name a person.
    """
    if not isinstance(record, dict):
        return [record]
    if "paragraphs" in record and (questions := _questions(record)):
        return questions
    if "message_tree_id" in record and isinstance(record.get("prompt"), dict):
        kept = {key: each for key, each in record.items() if keeps_keys and key != "prompt"}
        links = {"message_tree_id": record["message_tree_id"], "parent_id": None}
        return [kept | each if isinstance(each, dict) else each for each in _replies(record["prompt"], links)]
    unfolded = _with_messages(record)
    if keeps_keys and unfolded is not record:
        return [{key: each for key, each in record.items() if key not in ("mapping", "chat_messages")} | unfolded]
    return [unfolded]


def _questions(article: dict[str, Any]) -> list[object]:
    """Return each question with the keys of its paragraph and of the article; none unless all have this form."""
    questions: list[object] = []
    for paragraph in article["paragraphs"] if isinstance(article["paragraphs"], list) else ():
        match paragraph:
            case {"qas": list(asked), **around} if all(isinstance(each, dict) for each in asked):
                shared = {key: each for key, each in article.items() if key != "paragraphs"} | around
                questions += [shared | each for each in asked]
            case _:
                return []
    return questions


def _replies(message: object, links: dict[str, object]) -> Iterator[object]:
    if not isinstance(message, dict):
        yield message
        return
    yield {key: each for key, each in message.items() if key != "replies"} | links
    for reply in message.get("replies") or ():
        yield from _replies(reply, links | {"parent_id": message.get("message_id")})


def _with_messages(record: dict[str, Any]) -> dict[str, Any]:
    """Return `{"messages": [...]}` for a conversation that ChatGPT or Claude has exported; any other record as it is.

    Only the texts that the user saw are kept: no attachments, no calls of tools, and no abandoned branches.
    """
    if "text" in record:
        return record
    match record:
        case {"mapping": dict(nodes)} if nodes and all(isinstance(n, dict) and "parent" in n for n in nodes.values()):
            last = record.get("current_node") or next(reversed(nodes))
            said = [_said(node.get("message")) for node in _ancestors(nodes, last)][::-1]
        case {"chat_messages": list(messages), "uuid": _}:
            said = [_said(message) for message in messages]
        case _:
            return record
    turns: list[dict[str, str]] = []
    for role, text in said:
        if role not in ("system", "user", "human", "assistant") or not text.strip():
            continue
        if turns and turns[-1]["role"] == role:  # a tool was called in between
            turns[-1]["content"] += f"\n\n{text}"
        else:
            turns.append({"role": role, "content": text})
    return {"messages": turns}


def _ancestors(nodes: Mapping[str, Any], name: object) -> Iterator[Mapping[str, Any]]:
    """Yield the node `name` and those before it, up to the root."""
    unseen = dict(nodes)
    while node := unseen.pop(str(name), None):
        yield node
        name = node["parent"]


def _said(message: Any) -> tuple[str, str]:  # noqa: ANN401  (any JSON value)
    """Return the role and the visible text of a message; both are empty if it has none."""
    match message:
        case {"author": {"role": str(role)}, "content": {"parts": list(parts)}}:
            is_visible = message.get("recipient") in (None, "all")
            return role, "\n".join(part for part in parts if is_visible and isinstance(part, str))
        case {"sender": str(role), "text": str(text)}:
            return role, text
    return "", ""
