"""The usual names of columns, in lower case. They match in any case; of several, the first counts."""

import re
from collections.abc import Iterable, Sequence

from fedgpt2.data.formats.record_values import first_named

USUAL_NAMES = ("content", "text")  # of a plain text
LISTS = ("messages", "conversations", "conversation", "chat", "dialogue", "dialog", "turns", "contents")
SYSTEM = ("system", "system_prompt", "system_message", "system_instruction", "systeminstruction")
QUESTIONS = ("instruction", "prompt", "question", "query", "problem", "input", "inputs", "user", "human")
CONTEXTS = ("input", "context")  # these follow the question
ANSWERS = ("output", "response", "completion", "answer", "solution", "target", "targets", "assistant")
RESULTS = (*ANSWERS, "reply", "summary", "label", "intent", "class", "category", "sentiment")  # of a text
TOOLS = ("tools", "functions", "available_tools")
REASONING = (
    *("reasoning", "reasoning_content", "reasoning_trace", "thinking", "think", "thought", "thoughts", "rationale"),
    *("cot", "complex_cot", "chain_of_thought"),
)
_SPELLINGS = ("{}", "{}_messages", "{}_response", "{}_answer", "{}_output", "{}_completion", "response_{}", "text_{}")
CHOSEN = [name.format(word) for word in ("chosen", "preferred", "accepted") for name in _SPELLINGS]
REJECTED = [name.format(word) for word in ("rejected", "non_preferred", "dispreferred") for name in _SPELLINGS]
CHOSEN.append("response_j")  # as in stack-exchange-paired
REJECTED.append("response_k")


def first_spelt(names: Iterable[str], usual: Sequence[str]) -> str:
    """Do as `first_named`, whatever separates the words of a name, as in "Conversation ID" and "conversationId"."""
    by_letters = {re.sub(r"[\W_]", "", name): name for name in names}
    return by_letters.get(first_named(by_letters, [each.replace("_", "") for each in usual]), "")


def words_in(name: str) -> set[str]:
    """Return the words of a name, in lower case."""
    return {*re.split(r"[\W\d_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())}
