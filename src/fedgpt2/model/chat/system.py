"""The system message with which a model is asked. No I/O."""

from dataclasses import dataclass

from msgspec.structs import replace

from fedgpt2.model.chat.template import Chat, Message

__all__ = ["SystemMessage", "system_of"]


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
