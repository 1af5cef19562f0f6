"""Tell the usual layouts of conversations, instructions and preferences by their columns. No I/O."""

import dataclasses
from collections.abc import Sequence
from functools import lru_cache

from fedgpt2.data.formats.column_names import (
    ANSWERS,
    CHOSEN,
    CONTEXTS,
    LISTS,
    QUESTIONS,
    REASONING,
    REJECTED,
    SYSTEM,
    TOOLS,
    USUAL_NAMES,
    first_spelt,
)
from fedgpt2.data.formats.exchanges import in_glaive_text, in_turn, is_pair
from fedgpt2.data.formats.layouts import (
    OF_A_MESSAGE,
    Layout,
    Turns,
    knows_reasoning,
    request_in,
    shared_words,
    turns_in,
    with_roles,
)
from fedgpt2.data.formats.messages import (
    CONTENTS,
    MARKS,
    SPEAKERS,
    has_broken_turns,
    in_transcript,
    role_of,
    unstored,
)
from fedgpt2.data.formats.own_words import Wording
from fedgpt2.data.formats.record_values import (
    Columns,
    as_text,
    first_named,
    given,
    is_missing,
    named_columns,
    parsed,
    truth,
)
from fedgpt2.model.chat.template import ChatTemplate

_RECORD_MARKS = (*MARKS, "desirable", "correct", "is_correct", "chosen", "accepted", "rejected")
# These also match in other spellings, such as "Conversation ID" and "conversationId".
_IDS = ("conversation_id", "dialog_id", "dialogue_id", "chat_id", "thread_id", "session_id", "conv_id", "ticket_id")
_GROUPS = (*_IDS, "conversation", "dialog", "dialogue", "chat", "thread", "session")
_ORDERS = (
    *("turn", "turn_id", "turn_index", "turn_number", "message_index", "message_number", "seq", "sequence"),
    *("timestamp", "created_at", "sent_at", "datetime", "time", "date"),
)
_PARENTS = ("parent_id", "parent_message_id", "parent", "reply_to", "reply_to_id", "in_reply_to", "in_reply_to_id")
_OWN_IDS = ("message_id", "msg_id", "id")
_TREES = ("message_tree_id", "tree_id", "root_id")
_REMEMBERED = 1024  # sets of names


def layout_of(columns: Columns) -> Layout | None:
    """Return the usual layout that these columns have; None if there is none."""
    lists = [name for name, values in columns.items() if _holds_turns(values) and name.lower() not in REJECTED]
    system = first_named(columns, SYSTEM)
    question = first_named(columns, QUESTIONS)
    context = first_named(columns.keys() - {question}, CONTEXTS)
    chosen = first_named((name for name in columns if not _holds_marks(columns[name])), CHOSEN)
    answer = chosen or first_named(columns, ANSWERS)
    others = [name for name in lists if name not in (system, answer)]
    whole = first_named(lists, LISTS) or (others[0] if len(others) == 1 and not (question and answer) else "")

    roles = [(system, "system")] if system else []
    if whole:
        # Beside a finished conversation, a column such as `answer` only repeats or summarises its end.
        finished = 2 * sum(map(_is_answered, columns[whole])) >= len(columns[whole])
        if chosen and _holds_questions(columns[chosen]):
            return _layout(columns, roles, chosen)
        return _layout(columns, [*roles, (whole, "")], "" if finished else answer)
    if question and answer:
        return _layout(columns, [*roles, *((name, "user") for name in (question, context) if name)], answer)
    if answer and (
        _holds_questions(columns[answer]) if answer in lists else chosen and _implies_prompt(columns, chosen)
    ):
        return _layout(columns, roles, answer)
    if answer or first_named(columns, USUAL_NAMES):
        return None
    calls = first_named(columns, ("answers",))
    if question and calls and first_named(columns, TOOLS) and _holds_calls(columns[calls]):
        return dataclasses.replace(_layout(columns, [*roles, (question, "user")], calls), answers_by_calls=True)
    whole = first_named(columns, LISTS)
    if whole and not first_named(columns, ("reply", "summary")) and _is_surely_roleless(whole, columns, system):
        return dataclasses.replace(_layout(columns, [*roles, (whole, "")], ""), is_roleless=True)
    return None


def holds_roleless(column: str, values: Sequence[object]) -> bool:
    """Whether most values of a column are lists of exchanges, or of texts that may be questions and answers in turn."""
    filled = [value for value in map(parsed, given(values)) if value != []]
    found = [with_roles(column, value) or [] for value in filled if isinstance(value, list)]
    usable = [
        len(turns) == 1 or any(turn["content"] for turn in turns if turn["role"] == "assistant") for turns in found
    ]
    return 2 * sum(usable) > len(filled)


def worded_layout(wordings: tuple[Wording, ...], columns: Columns) -> Layout:
    """Return the layout of `--data.question` and `--data.answer`, with the system message and tools beside them."""
    read = {column for wording in wordings for column in wording.columns}
    others = {name: values for name, values in columns.items() if name not in read}
    system = first_named(others, SYSTEM)
    layout = _layout(others, [(system, "system")] if system else [], "")
    history = first_named((name for name, values in others.items() if _holds_nested(values)), ("history",))
    return dataclasses.replace(layout, history=history, wordings=wordings)


def named_layout(wanted: str, columns: Columns) -> Layout | None:
    """Return the layout that `--data.column` names: a column of messages, or several, the last with the answer."""
    if wanted in columns:
        is_roleless = not _holds_turns(columns[wanted])
        if is_roleless and not holds_roleless(wanted, columns[wanted]):
            return None
        return dataclasses.replace(_layout(columns, [(wanted, "")], ""), is_roleless=is_roleless)
    names = named_columns(wanted, columns)
    if len(names) < 2:
        return None
    if first_named(names, CHOSEN):  # else prompt,chosen,rejected would teach the rejected answer
        names = [name for name in names if name.lower() not in REJECTED]
    *asking, answer = names
    return _layout(columns, [(name, "system" if name.lower() in SYSTEM else "user") for name in asking], answer)


def with_reasoning(layout: Layout, columns: Columns, template: ChatTemplate | None, *, is_named: bool) -> Layout:
    """Let a column of reasoning belong to the answer. If the layout `is_named` by the user, so must that column be."""
    if not layout.answer or (layout.rejected and not is_named):  # beside a preference, it is the judge's reasoning
        return layout
    named = [column for column, _ in layout.roles[1:]]
    texts = [name for name in columns if name != layout.answer and not _holds_marks(columns[name])]
    reasoning = first_named(named if is_named else texts, REASONING)
    if not reasoning:
        return layout
    knows_it = template and knows_reasoning(template)
    roles = tuple(each for each in layout.roles if each[0] != reasoning)
    return dataclasses.replace(layout, roles=roles, reasoning=reasoning, thinks_aloud=not knows_it)


def governs_rows(name: str) -> bool:
    """Whether a column of this name marks bad answers, or tells to which conversation a message belongs."""
    is_mark = name.lower() in _RECORD_MARKS and name.lower() not in ("label", *CHOSEN, *REJECTED)
    return is_mark or bool(first_spelt([name], (*_IDS, *_PARENTS)))


def turns_of(columns: Columns, *, min_roles: int = 2) -> Turns | None:
    """Return the columns of records that are single messages of a user and an assistant; None for other records."""
    speaker = first_named(columns, SPEAKERS)
    content = first_named(columns, CONTENTS)
    roles = {role_of(each) or str(each) for each in columns.get(speaker, ()) if not is_missing(each)}
    if not content or len(roles) < min_roles or not (roles & {"user", "assistant"} or roles == {"system"}):
        return None
    further = tuple(name for name in columns if name.lower() in OF_A_MESSAGE)
    group = first_spelt(columns, _GROUPS)
    own = first_spelt(columns, _OWN_IDS)
    parent = first_spelt(columns, _PARENTS)
    tree = group or first_spelt(columns, _TREES)
    if own and parent and (tree or {*map(as_text, given(columns[parent]))} & {*map(as_text, columns[own])}):
        further += tuple(name for name in columns if name.lower() == "deleted")
        return Turns(speaker, content, tree, further, first_spelt(columns, _ORDERS) if tree else "", own, parent)
    return Turns(speaker, content, group, further, first_spelt(columns, _ORDERS) if group else "")


@lru_cache(maxsize=_REMEMBERED)
def turns_named(names: tuple[str, ...]) -> Turns:
    """Return the columns of single messages that these names suggest, whatever their values are."""
    own = first_spelt(names, _OWN_IDS)
    group = first_spelt(names, _GROUPS) or (own and first_spelt(names, _TREES))
    parent = own and first_spelt(names, _PARENTS)
    further = tuple(name for name in names if name.lower() in OF_A_MESSAGE or (parent and name.lower() == "deleted"))
    order = group and first_spelt(names, _ORDERS)
    speaker, content = first_named(names, SPEAKERS), first_named(names, CONTENTS)
    return Turns(speaker, content, group, further, order, own if parent or not group else "", parent)


def _layout(columns: Columns, roles: Sequence[tuple[str, str]], answer: str) -> Layout:
    """Return the layout of these columns, with those of the others that belong to a conversation."""
    others = {name: values for name, values in columns.items() if name not in (answer, *dict(roles))}
    nested = [name for name, values in others.items() if _holds_nested(values)]
    marks = [name for name in others if name.lower() in _RECORD_MARKS and _marks_answers(name, others[name])]
    return Layout(
        tuple(roles),
        answer,
        rejected=first_named((name for name in others if answer and not _holds_marks(others[name])), REJECTED),
        history=first_named(nested, ("history",)) if answer else "",
        tools=first_named(nested, TOOLS),
        variables=first_named(others, ("chat_template_kwargs",)),
        marks=tuple(marks),
    )


def _marks_answers(name: str, values: Sequence[object]) -> bool:
    """Whether a column says which answers are good. A `label` does only with true and false, as in TRL's KTO."""
    if name.lower() in (*CHOSEN, *REJECTED):
        return _holds_marks(values)
    if name.lower() != "label":
        return True
    marks = [str(value).strip().lower() for value in given(values)]
    return bool(marks) and 2 * sum(mark in ("true", "false") for mark in marks) >= len(marks)


def doubtful_label(layout: Layout, columns: Columns) -> str:
    """Return the column `label` if its values, such as 0 and 1, may be classes or mark bad answers; else "".

    They are classes if the answer merely names them.
    """
    label = first_named(columns.keys() - {*layout.text_columns}, ("label",))
    labels = given(columns.get(label, ()))
    if not labels or label in layout.marks or any(truth(value) is None for value in labels):
        return ""
    answers = (
        columns[layout.answer]
        if layout.answer
        else [(turns_in(each) or [])[-1:] for each in columns[layout.roles[-1][0]]]
    )
    classes = {(truth(value), str(answer)) for value, answer in zip(columns[label], answers, strict=False)}
    return "" if len(classes) == len(dict(classes)) and len(labels) > 2 * len(classes) else label


def _holds_marks(values: Sequence[object]) -> bool:
    marks = given(values)
    return bool(marks) and all(str(mark).lower() in ("true", "false", "0", "1") for mark in marks)


def _holds_nested(values: Sequence[object]) -> bool:
    """Whether a column has objects or pairs, unlike the `tools` of a craft. One that is empty so far may."""
    nested = map(parsed, given(values))
    firsts = [parsed(value[0]) if isinstance(value, list) else value for value in nested if value != []]
    return not firsts or any(isinstance(each, dict) or is_pair(each) or str(each).startswith("[{") for each in firsts)


def _holds_turns(values: Sequence[object]) -> bool:
    """Whether a column has messages. If they are broken, each record is refused, and is not taken for a text."""
    if any(turns_in(value, any_role=True) for value in values if _is_listed(value) or request_in(value)):
        return True
    return 2 * sum(map(has_broken_turns, values)) > len(given(values))


def _holds_calls(values: Sequence[object]) -> bool:
    calls = [call for value in map(parsed, values) if isinstance(value, list) for call in map(parsed, value)]
    return any(isinstance(call, dict) and call.keys() >= {"name", "arguments"} for call in calls)


def _is_surely_roleless(column: str, columns: Columns, system: str) -> bool:
    """Whether messages without roles leave no doubt who writes them.

    MT-bench's `turns` are all the user's, and an odd number of texts may begin with a system message.
    """
    values = given(columns[column])
    if system and values and all(map(in_glaive_text, values)):
        return True
    counts = [len(turns) for turns in map(in_turn, values) if turns]
    is_doubtful = column.lower() == "turns" or 2 * sum(count % 2 for count in counts if count > 1) > len(counts)
    return holds_roleless(column, values) and not (counts and is_doubtful)


def _is_listed(value: object) -> bool:
    return isinstance(unstored(parsed(value)), list)


def _holds_questions(values: Sequence[object]) -> bool:
    return any(_role(turn) == "user" for value in values for turn in turns_in(value) or ())


def _implies_prompt(columns: Columns, chosen: str) -> bool:
    """Whether the chosen and the rejected strings begin with their prompt."""
    rejected = first_named(columns, REJECTED)
    if not rejected:
        return False
    pairs = zip(columns[chosen], columns[rejected], strict=False)
    shared = [len(shared_words(one, other).split()) > 1 for one, other in pairs if one and other]
    return any(map(in_transcript, columns[chosen])) or sum(shared) > 0.9 * len(shared)


def _is_answered(value: object) -> bool:
    return any(_role(turn) == "assistant" for turn in (turns_in(value) or [])[-1:])


def _role(turn: object) -> str | None:
    return next((role_of(turn[key]) for key in SPEAKERS if turn.get(key)), None) if isinstance(turn, dict) else None
