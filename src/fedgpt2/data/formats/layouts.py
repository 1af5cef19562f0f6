"""Make the conversation of a record by the layout of its columns, which `layout_choice` finds. No I/O."""

import os
from collections.abc import Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from fedgpt2.data.formats.column_names import (
    CHOSEN,
    LISTS,
)
from fedgpt2.data.formats.exchanges import in_exchanges, in_glaive_text, in_turn
from fedgpt2.data.formats.messages import (
    as_turns,
    has_broken_turns,
    in_transcript,
    is_in_parts,
    joined,
    messages_of,
)
from fedgpt2.data.formats.own_words import Wording
from fedgpt2.data.formats.record_values import (
    Record,
    as_json,
    as_text,
    is_missing,
    parsed,
    truth,
)
from fedgpt2.data.formats.tool_calls import calls_of, tools_of
from fedgpt2.model.chat.messages import Chat, Message, Use
from fedgpt2.model.chat.template import ChatTemplate

_IN_TURN = (*LISTS, "data", "utterances")  # in other columns, a list of texts is more likely one of paragraphs
OF_A_MESSAGE = ("tool_calls", "tool_call_id", "function_call", "reasoning_content", "weight", "train", "loss")
_BETWEEN = "\n\n"  # an instruction and its input
_PREFERENCE = "rejected answers are left out"
_AS_JSON = "conversations have an object or a list in {}, which is written as JSON; {} can take a part of it"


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
            if request := request_in(record.get(column)):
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
            elif self.is_roleless and not turns_in(value, any_role=True):
                value = with_roles(column, value) or value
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
        answer = self._listed(value, changes) or [
            Message("assistant", _text(self.answer, value, changes, "--data.answer"))
        ]

        said = {message.content.strip() for message in answer}
        questions = [message.content.strip() for message in prompt if message.role == "user"]
        if answer[0].role in ("system", "user") and all(any(asked in each for each in said) for asked in questions[:1]):
            # The answer's column has the whole conversation, and `prompt` at most repeats a part of it.
            shared = max(_shared(answer, self._listed(rejected, set())), _shared(answer, prompt))
            system = [message for message in prompt if message.role == "system" and message.content.strip() not in said]
            prompt = system + answer[:shared]
            answer = answer[shared:]
        elif not self.roles and (beginning := shared_words(value, rejected)):  # TRL's implicit prompt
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
        turns = turns_in(value, any_role=any_role) or (in_transcript(value) if self.answer.lower() in CHOSEN else None)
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
        further = {name.lower(): value for name, value in record.items() if name.lower() in OF_A_MESSAGE}
        if self.parent and any(truth(value) for name, value in record.items() if name.lower() == "deleted"):
            further["weight"] = 0
        return messages_of(turn | further, changes) if any(turn.values()) else []

    def conversation(self, record: Record) -> str:
        """Return the id of a record's conversation; "" if it has none."""
        return as_text(record.get(self.group)).strip()


def knows_reasoning(template: ChatTemplate) -> bool:
    """Whether a template has a place for reasoning. DeepSeek-R1's would cut it out of the answer, and refuse that."""
    return "reasoning_content" in template.source or "split('</think>')" in template.source


def thinking_aloud(answer: Message, thought: str) -> Message:
    """Return an answer whose text begins with its reasoning."""
    return replace(answer, content=f"<think>\n{thought}\n</think>\n\n{answer.content}")


def with_roles(column: str, value: object) -> list[Record] | None:
    """Return the messages of a value that has a form of `exchanges`; None for another."""
    return in_exchanges(value) or (in_turn(value) if column.lower() in _IN_TURN else None) or in_glaive_text(value)


def request_in(value: object) -> Record | None:
    """Return an object with messages and perhaps tools, which is the `input` of OpenAI's preference files."""
    return value if isinstance(value, dict) and as_turns(value.get("messages")) else None


def turns_in(value: object, *, any_role: bool = False) -> list[Record] | None:
    """Do as `as_turns`, also with the messages of a request."""
    request = request_in(value)
    return as_turns(request["messages"] if request else value, any_role=any_role)


def _text(column: str, value: object, changes: set[str], flag: str = "--data.question") -> str:
    if has_broken_turns(value):
        raise _broken(column, value)
    if is_in_parts(parts := parsed(value), needs_type=True):
        return messages_of({"role": "user", "content": parts}, changes)[0].content
    if isinstance(value, list | dict):
        changes.add(_AS_JSON.format(column[:40], flag))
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


def shared_words(one: object, other: object) -> str:
    """Return the words with which two strings begin, through the white space after the last."""
    if not isinstance(one, str) or not isinstance(other, str):
        return ""
    shared = os.path.commonprefix([one, other])  # noqa: RUF071  (they are no paths)
    return shared[: max(shared.rfind(" "), shared.rfind("\n")) + 1]
