"""Messages, and the chat template of a model."""

from collections.abc import Sequence
from typing import Any

import blake3
import msgspec

__all__ = ["MOST_BYTES", "PLAIN", "ChatTemplate", "Conversation", "Message"]

MOST_BYTES = 1 << 20  # of a template's source; published ones have less than 20 kB


class Message(msgspec.Struct, frozen=True):
    """One turn of a conversation."""

    role: str  # "system", "user", "assistant", or another that the template knows
    content: str
    further: dict[str, Any] = {}  # JSON values that some templates read, such as "tool_calls"


Conversation = Sequence[Message]


class ChatTemplate(msgspec.Struct, frozen=True):
    """A Jinja program, with all that its text depends on beside the messages. It is untrusted: see `chat.render`."""

    source: str
    tokens: tuple[tuple[str, str], ...] = ()  # its variables, such as ("eos_token", "</s>")
    day: str = ""  # YYYY-MM-DD for `strftime_now`, so that a resumed run has the same text; empty: today

    def digest(self) -> str:
        """Return a digest (BLAKE3, hex) that differs between templates, for the keys of caches."""
        return blake3.blake3(msgspec.json.encode(self)).hexdigest()


# For models without a template. It has no special token, so it suits every tokeniser; and its prompt ends without a
# space, which belongs to the first token of the answer.
PLAIN = ChatTemplate(
    "{% for message in messages %}"
    "{{ ('' if loop.first else '\\n\\n') + (message['role'] | capitalize) + ': ' + message['content'] }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '\\n\\nAssistant:' }}{% endif %}"
)
