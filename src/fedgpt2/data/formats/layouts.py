"""The usual layouts of conversations, instructions and preferences: their columns, and their messages. No I/O."""

import dataclasses
import os
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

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
from fedgpt2.data.formats.exchanges import in_exchanges, in_glaive_text, in_turn, is_pair
from fedgpt2.data.formats.messages import (
    CONTENTS,
    MARKS,
    SPEAKERS,
    as_turns,
    has_broken_turns,
    in_transcript,
    is_in_parts,
    joined,
    messages_of,
    role_of,
    unstored,
)
from fedgpt2.data.formats.own_words import Wording
from fedgpt2.data.formats.record_values import (
    Columns,
    Record,
    as_json,
    as_text,
    first_named,
    given,
    is_missing,
    named_columns,
    parsed,
    truth,
)
from fedgpt2.data.formats.tool_calls import calls_of, tools_of
from fedgpt2.model.chat.messages import Chat, Message, Use
from fedgpt2.model.chat.template import ChatTemplate

_RECORD_MARKS = (*MARKS, "desirable", "correct", "is_correct", "chosen", "accepted", "rejected")
_IN_TURN = (*LISTS, "data", "utterances")  # in other columns, a list of texts is more likely one of paragraphs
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
_OF_A_MESSAGE = ("tool_calls", "tool_call_id", "function_call", "reasoning_content", "weight", "train", "loss")
_BETWEEN = "\n\n"  # an instruction and its input
_PREFERENCE = "rejected answers are left out"
_AS_JSON = "conversations have an object or a list in {}, which is written as JSON"


@dataclass(frozen=True)
class Layout:
    """Each record is a conversation. The fields name columns, and are empty where there is none."""

    # The columns before the answer. Each holds messages, or a text of this role; without a role, only messages.
    roles: tuple[tuple[str, str], ...]
    answer: str = ""  # if there is one, the assistant's messages in `roles` are only context
    rejected: str = ""
    history: str = ""  # earlier exchanges, as Alpaca's pairs of question and answer
    tools: str = ""
    variables: str = ""
    marks: tuple[str, ...] = ()  # false or 0 in one of these marks the record as bad; in `rejected`, true does
    reasoning: str = ""  # what the assistant thinks before the `answer`
    thinks_aloud: bool = False  # whether that becomes a part of the answer, since the template has no place for it
    is_roleless: bool = False  # whether its column of messages may have a form of `exchanges`
    answers_by_calls: bool = False  # whether the `answer` is a list of tool calls, as in xLAM
    wordings: tuple[Wording, ...] = ()  # of the question and the answer, which then follow the `roles`

    @property
    def text_columns(self) -> list[str]:
        """The columns whose values become text."""
        prompt = (column for column, _ in self.roles)
        worded = dict.fromkeys(column for wording in self.wordings for column in wording.columns)
        return [*filter(None, (self.history, *prompt, *worded, self.reasoning, self.answer, self.tools))]

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [*dict.fromkeys(filter(None, (*self.text_columns, self.rejected, self.variables, *self.marks)))]

    def chat(self, record: Record, changes: set[str]) -> Chat:
        """Return the conversation of a record, and add to `changes` what the user should know. Raises ValueError."""
        messages = self._prompt(record, changes)
        if self.wordings:
            question, answer = (wording.text(record) for wording in self.wordings)
            messages += [Message("user", question)] * bool(question)
            messages = [*map(Message.as_context, messages), Message("assistant", answer)]
        elif self.answer:
            messages = self._answered(messages, record, changes)
        if self.reasoning and messages:
            messages[-1] = self._reasoned(messages[-1], as_text(record.get(self.reasoning)))
        if self.history:
            first = sum(message.role == "system" for message in messages[:1])
            messages[first:first] = self._earlier(record, changes)
        for mark in self.marks:
            if truth(record.get(mark)) is (mark.lower() == "rejected"):
                changes.add(f"conversations are not learnt, as their column {mark} asks")
                messages = [replace(message, use=Use.UNWANTED) for message in messages]

        tools = tools_of(record.get(self.tools)) if self.tools else []
        for column, _ in self.roles:
            if request := _request(record.get(column)):
                tools += tools_of(request.get("tools"))
        stated = record.get(self.variables) if self.variables else None
        variables = {} if is_missing(stated) else as_json(parsed(stated))
        if not isinstance(variables, dict):
            raise ValueError(f"{self.variables} is no JSON object, but {stated!r:.40}")
        return Chat(joined(messages), tools, variables)

    def _prompt(self, record: Record, changes: set[str]) -> list[Message]:
        messages: list[Message] = []
        joins = ""  # the role of the last message, if a further text of that role belongs to it
        for column, role in self.roles:
            value = record.get(column)
            if role == "system":
                value = self._system(value)
            elif self.is_roleless and not _turns(value, any_role=True):
                value = _with_roles(column, value) or value
            if listed := self._listed(value, changes, any_role=not role):
                repeats = messages == listed[: len(messages)]  # as a column with the system message may
                messages = listed if repeats else messages + listed
                joins = ""
            elif value in ([], "[]") or not as_text(value).strip():
                continue
            elif not role:
                messages += _without_content(column, value, changes)
            elif role == joins:
                messages[-1] = Message(role, messages[-1].content + _BETWEEN + _text(column, value, changes))
            else:
                messages.append(Message(role, _text(column, value, changes)))
                joins = role
        return messages

    def _system(self, value: object) -> object:
        """Return a system message that is in parts as a message, and any other value as it is."""
        nested = parsed(value)
        if isinstance(nested, dict) and "parts" in nested:  # Gemini's
            return nested | {"role": "system"}
        if is_in_parts(nested, needs_type=False):  # Anthropic's and Bedrock's
            return {"role": "system", "content": nested}
        return value.removeprefix("SYSTEM:").strip() if self.is_roleless and isinstance(value, str) else value

    def _answered(self, prompt: list[Message], record: Record, changes: set[str]) -> list[Message]:
        """Return the prompt as context, and the answer."""
        value = record.get(self.answer)
        rejected = record.get(self.rejected) if self.rejected else None
        if not is_missing(rejected):
            changes.add(_PREFERENCE)
        if prompt and prompt[-1].role == "assistant" and prompt[-1].is_empty:  # a transcript that ends "Assistant:"
            prompt = prompt[:-1]
            value = value.lstrip() if isinstance(value, str) else value
        if value == [] and any(as_turns(record.get(column)) for column, _ in self.roles):
            value = None  # no messages, where otherwise the answer is an empty list
        if self.answers_by_calls:
            value = {"role": "assistant", "tool_calls": calls_of(value, changes)}
        answer = self._listed(value, changes) or [Message("assistant", _text(self.answer, value, changes))]

        said = {message.content.strip() for message in answer}
        questions = [message.content.strip() for message in prompt if message.role == "user"]
        if answer[0].role in ("system", "user") and all(any(asked in each for each in said) for asked in questions[:1]):
            # The answer's column has the whole conversation, and `prompt` at most repeats a part of it.
            shared = max(_shared(answer, self._listed(rejected, set())), _shared(answer, prompt))
            system = [message for message in prompt if message.role == "system" and message.content.strip() not in said]
            prompt = system + answer[:shared]
            answer = answer[shared:]
        elif not self.roles and (beginning := _shared_words(value, rejected)):  # TRL's implicit prompt
            prompt = [Message("user", beginning.rstrip())]
            answer = [Message("assistant", answer[0].content.removeprefix(beginning))]
        return [*map(Message.as_context, prompt), *answer]

    def _reasoned(self, answer: Message, thought: str) -> Message:
        """Return the answer with the reasoning of its record, unless it already has some."""
        thought = thought.strip().removeprefix("<think>").removesuffix("</think>").strip()
        has_some = answer.reasoning or thought in answer.content or "</think>" in answer.content
        if has_some or answer.is_empty or answer.role != "assistant":
            return answer
        if self.thinks_aloud:
            return thinking_aloud(answer, thought)
        return replace(answer, further=answer.further | {"reasoning_content": thought})

    def _earlier(self, record: Record, changes: set[str]) -> list[Message]:
        pairs = parsed(record.get(self.history))
        messages = self._listed(pairs, changes)
        if not messages and not is_missing(pairs):
            turns = in_exchanges(pairs)
            if turns is None:
                raise ValueError(f"{self.history} is no list of [question, answer], but {pairs!r:.40}")
            messages = [message for turn in turns for message in messages_of(turn, changes)]
        return messages

    def _listed(self, value: object, changes: set[str], *, any_role: bool = False) -> list[Message]:
        """Return the messages of a value; none if it is something else, such as a text."""
        turns = _turns(value, any_role=any_role) or (in_transcript(value) if self.answer.lower() in CHOSEN else None)
        return [message for turn in turns or () for message in messages_of(turn, changes)]


@dataclass(frozen=True)
class Turns:
    """Each record is one message."""

    speaker: str
    content: str
    group: str  # the column that tells conversations apart; empty if there is none
    further: tuple[str, ...]  # such as tool_calls and weight
    order: str = ""  # the column with the number or the time of a message within its conversation
    own: str = ""  # the column with the id of a message,
    parent: str = ""  # and that with the id of the one to which it replies

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [
            *filter(None, (self.group, self.own, self.parent, self.order, self.speaker, self.content, *self.further))
        ]

    def messages(self, record: Record, changes: set[str]) -> list[Message]:
        """Return the messages of a record; none for a blank one. Raises ValueError."""
        turn = {"role": record.get(self.speaker), "content": record.get(self.content)}
        further = {name.lower(): value for name, value in record.items() if name.lower() in _OF_A_MESSAGE}
        if self.parent and any(truth(value) for name, value in record.items() if name.lower() == "deleted"):
            further["weight"] = 0
        return messages_of(turn | further, changes) if any(turn.values()) else []

    def conversation(self, record: Record) -> str:
        """Return the id of a record's conversation; "" if it has none."""
        return as_text(record.get(self.group)).strip()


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
    found = [_with_roles(column, value) or [] for value in filled if isinstance(value, list)]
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


def knows_reasoning(template: ChatTemplate) -> bool:
    """Whether a template has a place for reasoning. DeepSeek-R1's would cut it out of the answer, and refuse that."""
    return "reasoning_content" in template.source or "split('</think>')" in template.source


def thinking_aloud(answer: Message, thought: str) -> Message:
    """Return an answer whose text begins with its reasoning."""
    return replace(answer, content=f"<think>\n{thought}\n</think>\n\n{answer.content}")


def turns_of(columns: Columns, *, min_roles: int = 2) -> Turns | None:
    """Return the columns of records that are single messages of a user and an assistant; None for other records."""
    speaker = first_named(columns, SPEAKERS)
    content = first_named(columns, CONTENTS)
    roles = {role_of(each) or str(each) for each in columns.get(speaker, ()) if not is_missing(each)}
    if not content or len(roles) < min_roles or not (roles & {"user", "assistant"} or roles == {"system"}):
        return None
    further = tuple(name for name in columns if name.lower() in _OF_A_MESSAGE)
    group = first_spelt(columns, _GROUPS)
    own = first_spelt(columns, _OWN_IDS)
    parent = first_spelt(columns, _PARENTS)
    tree = group or first_spelt(columns, _TREES)
    if own and parent and (tree or {*map(as_text, given(columns[parent]))} & {*map(as_text, columns[own])}):
        further += tuple(name for name in columns if name.lower() == "deleted")
        return Turns(speaker, content, tree, further, first_spelt(columns, _ORDERS) if tree else "", own, parent)
    return Turns(speaker, content, group, further, first_spelt(columns, _ORDERS) if group else "")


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
        else [(_turns(each) or [])[-1:] for each in columns[layout.roles[-1][0]]]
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
    if any(_turns(value, any_role=True) for value in values if _is_listed(value) or _request(value)):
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


def _with_roles(column: str, value: object) -> list[Record] | None:
    return in_exchanges(value) or (in_turn(value) if column.lower() in _IN_TURN else None) or in_glaive_text(value)


def _is_listed(value: object) -> bool:
    return isinstance(unstored(parsed(value)), list)


def _holds_questions(values: Sequence[object]) -> bool:
    return any(_role(turn) == "user" for value in values for turn in _turns(value) or ())


def _implies_prompt(columns: Columns, chosen: str) -> bool:
    """Whether the chosen and the rejected strings begin with their prompt."""
    rejected = first_named(columns, REJECTED)
    if not rejected:
        return False
    pairs = zip(columns[chosen], columns[rejected], strict=False)
    shared = [len(_shared_words(one, other).split()) > 1 for one, other in pairs if one and other]
    return any(map(in_transcript, columns[chosen])) or sum(shared) > 0.9 * len(shared)


def _is_answered(value: object) -> bool:
    return any(_role(turn) == "assistant" for turn in (_turns(value) or [])[-1:])


def _role(turn: object) -> str | None:
    return next((role_of(turn[key]) for key in SPEAKERS if turn.get(key)), None) if isinstance(turn, dict) else None


def _request(value: object) -> Record | None:
    """Return an object with messages and perhaps tools, which is the `input` of OpenAI's preference files."""
    return value if isinstance(value, dict) and as_turns(value.get("messages")) else None


def _turns(value: object, *, any_role: bool = False) -> list[Record] | None:
    request = _request(value)
    return as_turns(request["messages"] if request else value, any_role=any_role)


def _text(column: str, value: object, changes: set[str]) -> str:
    if has_broken_turns(value):
        raise _broken(column, value)
    if is_in_parts(parts := parsed(value), needs_type=True):
        return messages_of({"role": "user", "content": parts}, changes)[0].content
    if isinstance(value, list | dict):
        changes.add(_AS_JSON.format(column[:40]))
    return as_text(value)


def _without_content(column: str, value: object, changes: set[str]) -> list[Message]:
    """Return the messages of a list in which none has both a role and a content. Raises ValueError, with the cause."""
    if has_broken_turns(value):
        raise _broken(column, value)
    turns = parsed(value)
    if not isinstance(turns, list):
        raise ValueError(f"{column} is no list of messages, but {value!r:.40}")
    return [message for turn in turns for message in messages_of(turn, changes)]


def _broken(column: str, value: object) -> ValueError:
    return ValueError(f"{column} looks like messages, but is cut off or is no JSON: {value!r:.40}")


def _shared(messages: Sequence[Message], others: Sequence[Message]) -> int:
    """Count the messages, but the last, with which `others` begins too."""
    same = [one == other for one, other in zip(messages[:-1], others, strict=False)]
    return [*same, False].index(False)


def _shared_words(one: object, other: object) -> str:
    """Return the words with which two strings begin, through the white space after the last."""
    if not isinstance(one, str) or not isinstance(other, str):
        return ""
    shared = os.path.commonprefix([one, other])  # noqa: RUF071  (they are no paths)
    return shared[: max(shared.rfind(" "), shared.rfind("\n")) + 1]
