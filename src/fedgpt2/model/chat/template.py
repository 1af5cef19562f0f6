"""Messages, and the chat template of a model."""

from collections.abc import Sequence
from enum import Enum, auto
from typing import Any

import blake3
import msgspec

__all__ = [
    "MOST_BYTES",
    "PLAIN",
    "ROLES",
    "RULES_MARK",
    "Chat",
    "ChatTemplate",
    "Conversation",
    "Message",
    "Use",
    "plain_template",
]

MOST_BYTES = 1 << 20  # of a template's source; published ones have less than 20 kB
ROLES = frozenset({"system", "user", "assistant", "tool"})
# It stands among the tokens of a model's own template in a manifest, and names the rules by which answers are found.
RULES_MARK = ("fedgpt2_rules", "0.6")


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


class ChatTemplate(msgspec.Struct, frozen=True):
    """A Jinja program, with all that its text depends on beside the messages. It is untrusted: see `chat.render`."""

    source: str
    tokens: tuple[tuple[str, str], ...] = ()  # its variables, such as ("eos_token", "</s>")
    day: str = ""  # YYYY-MM-DD for `strftime_now`, so that a resumed run has the same text; empty: today

    @property
    def built_in(self) -> bool:
        """Whether its program is one of this module, which a miner may run whoever names it."""
        return self.source in (PLAIN.source, _TURNS, _BEGIN + _TURNS)

    def marked(self) -> "ChatTemplate":
        """Return this template as the manifest of a new run states it."""
        if self.built_in or RULES_MARK in self.tokens:
            return self
        return msgspec.structs.replace(self, tokens=(*self.tokens, RULES_MARK))

    def digest(self) -> str:
        """Return a digest (BLAKE3, hex) that differs between templates, for the keys of caches."""
        return blake3.blake3(msgspec.json.encode(self)).hexdigest()


# Prompts a model that has no template. No token ends its answers, so runs train with `plain_template`.
PLAIN = ChatTemplate(
    "{% for message in messages %}"
    "{{ ('' if loop.first else '\\n\\n') + (message['role'] | capitalize) + ': ' + message['content'] }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ '\\n\\nAssistant:' }}{% endif %}"
)

# Exports carry this program, so it keeps to the Jinja that llama.cpp knows too. Its prompt ends without a space, which
# belongs to the first token of the answer.
_TURNS = r"""
{%- if tools %}
    {{- 'Tools:' }}
    {%- for tool in tools %}{{ '\n' + (tool | tojson) }}{% endfor %}
    {{- '\n\n' }}
{%- endif %}
{%- for message in messages %}
    {{- ('' if loop.first else '\n\n') + (message['role'] | capitalize) + ':' }}
    {%- if message['reasoning_content'] %}{{ ' <think>' + message['reasoning_content'] + '</think>' }}{% endif %}
    {%- if message['content'] %}{{ ' ' + message['content'] }}{% endif %}
    {%- if message['tool_calls'] %}
        {%- for call in message['tool_calls'] %}
            {{- ' <tool_call>{"name": ' + (call['function']['name'] | tojson) }}
            {{- ', "arguments": ' + (call['function']['arguments'] | tojson) + '}</tool_call>' }}
        {%- endfor %}
    {%- endif %}
    {%- if message['role'] == 'assistant' %}{{ eos_token }}{% endif %}
{%- endfor %}
{%- if add_generation_prompt %}{{ '\n\nAssistant:' }}{% endif %}
""".strip()
_BEGIN = "{{- bos_token }}\n"


def plain_template(end: str = "<|endoftext|>", begin: str = "") -> ChatTemplate:
    """Return the template for a model without one, which writes `User: Hi`, an empty line, and `Assistant: Hello`.

    `end`: the tokeniser's end-of-text token, which ends each answer. `begin`: the BOS token, if the tokeniser adds one.
    """
    if begin:
        return ChatTemplate(_BEGIN + _TURNS, (("bos_token", begin), ("eos_token", end)))
    return ChatTemplate(_TURNS, (("eos_token", end),))
