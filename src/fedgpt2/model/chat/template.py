"""A model's chat template, the built-in ones, and the variables with which a template is run. No I/O."""

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import blake3
import msgspec

from fedgpt2.errors import UsageError

MOST_BYTES = 1 << 20  # of a template's source; published ones have less than 20 kB
# It stands among the tokens of a model's own template in a manifest, and names the rules by which answers are found.
RULES_MARK = ("fedgpt2_rules", "0.6")
_LONGEST = 4096  # characters of a variable; a longer one is the content of a single conversation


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


@dataclass
class VariableCount:
    """Finds the variables, such as {"enable_thinking": true}, that most conversations of a data set have alike."""

    conversations: int = 0
    settings: Counter[tuple[str, str]] = field(default_factory=Counter)  # by name and value, as JSON

    def add(self, variables: Mapping[str, Any], source: str) -> None:
        """Count those variables of one conversation which the template with this `source` reads."""
        self.conversations += 1
        for name, value in variables.items():
            text = json.dumps(value, sort_keys=True, ensure_ascii=False).encode(errors="replace").decode()
            if name in source and len(text) <= _LONGEST:
                self.settings[name, text] += 1

    def usual(self) -> dict[str, Any]:
        """Return each variable that has one value in more than half of the conversations."""
        common = [setting for setting, count in self.settings.items() if 2 * count > self.conversations]
        return {name: json.loads(text) for name, text in common}


def typed_variables(flag: str) -> dict[str, Any]:
    """Read the value of `--chat_template_kwargs`. Raises UsageError."""
    try:
        return msgspec.json.decode(flag or "{}", type=dict[str, Any])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        example = """'{"enable_thinking": true}'"""
        raise UsageError(f"--chat_template_kwargs: {error}; give a JSON object, such as {example}") from error
