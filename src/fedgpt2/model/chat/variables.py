"""The variables with which a template is run, such as {"enable_thinking": true}. No I/O."""

import json
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import msgspec

from fedgpt2.errors import UsageError

__all__ = ["VariableCount", "typed_variables"]

_LONGEST = 4096  # characters of a value; a longer one is the content of a single conversation


@dataclass
class VariableCount:
    """Finds the variables that most conversations of a data set have alike."""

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
