"""The messages of a conversation, as a chat template gets them. No I/O."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

ROLES = frozenset({"system", "user", "assistant", "tool"})

Side = Literal["", "train", "validation", "test"]  # of the split, as a record names it; "" if it does not


class Use(Enum):
    """What training does with a message of the assistant."""

    LEARNT = auto()
    CONTEXT = auto()  # it is a part of the prompt
    UNWANTED = auto()  # it is marked as bad


class Message(msgspec.Struct, frozen=True):
    """One turn of a conversation."""

    role: str  # "system", "user", "assistant", or another that the template knows
    content: str
    further: dict[str, Any] = {}  # JSON values that some templates read, such as "tool_calls"
    use: Use = Use.LEARNT

    @property
    def calls(self) -> Sequence[dict[str, Any]]:
        """Its tool calls. In a `Chat`, each has the form {"function": {"name": ..., "arguments": ...}}."""
        return self.further.get("tool_calls") or ()

    @property
    def reasoning(self) -> str:
        """What the assistant thinks before it answers."""
        return self.further.get("reasoning_content") or ""

    def as_context(self) -> "Message":
        """Return it as a part of the prompt, unless it is marked as bad."""
        return replace(self, use=Use.CONTEXT) if self.use is Use.LEARNT else self

    @property
    def is_empty(self) -> bool:
        """Whether it has no text, no call and no reasoning."""
        return not (self.content.strip() or self.calls or self.reasoning.strip())


Conversation = Sequence[Message]


class Chat(msgspec.Struct, frozen=True):
    """A conversation with all else that its record gives to a template."""

    messages: Conversation
    tools: Sequence[dict[str, Any]] = ()  # the JSON schemas of the functions that the assistant may call
    variables: dict[str, Any] = {}  # `chat_template_kwargs`, such as {"enable_thinking": False}
    place: str = ""  # in its file, such as "line 7"
    others: dict[str, Any] = {}  # the values of the columns that are not read, as JSON has them
    side: Side = ""


def system_of(chat: Chat) -> str:
    """Return the system message with which a conversation begins; "" if it has none."""
    return chat.messages[0].content if chat.messages and chat.messages[0].role == "system" else ""


@dataclass(frozen=True)
class SystemMessage:
    """The system message for conversations that have none."""

    text: str = ""  # empty: none, so that the template may write its default
    replaces: bool = False  # whether it also takes the place of a conversation's own

    def added_to(self, chat: Chat) -> Chat:
        """Return the conversation as the model gets it."""
        has_own = bool(system_of(chat))
        if has_own and not self.replaces:
            return chat
        first = [Message("system", self.text)] if self.text else []
        others = chat.messages[1:] if has_own else chat.messages
        return replace(chat, messages=[*first, *others])
