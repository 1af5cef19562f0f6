"""What a template writes around an answer, found by giving it a few short conversations. No I/O.

An answer is what the model has to generate: it starts after the generation prompt, and stops after the end token.
"""

import re
from collections.abc import Sequence
from typing import Any

from fedgpt2.model.chat.messages import Chat, Message

_SPECIAL = re.compile(r"<[^<>\s]{1,60}>|\[[/|]?[A-Za-z_]{2,40}\|?\]")  # as special tokens are spelt: </s>, [/INST]
_WORDS = re.compile(rf"{_SPECIAL.pattern}|\w+|.", re.DOTALL)

# No template has these words.
_QUESTION = "question7319"
_ANSWER = "answer7319"
_FUNCTION = "function7319"
_NEXT = "next7319"
_THOUGHT = "thought7319"
_ID = "call07319"  # Mistral demands nine letters or digits


def probes(variables: dict[str, Any], arguments: object) -> list[Chat]:
    """Return the conversations whose texts `Frame` needs. `arguments`: of a call, in the form that is in use."""
    question = Message("user", _QUESTION)
    answer = Message("assistant", _ANSWER)
    call = {"id": _ID, "type": "function", "function": {"name": _FUNCTION, "arguments": arguments}}
    calling = Message("assistant", "", {"tool_calls": [call]})
    result = Message("tool", _NEXT, {"tool_call_id": _ID})
    reasoned = Message("assistant", _ANSWER, {"reasoning_content": _THOUGHT})
    sequels = [[], [answer], [answer, Message("user", _NEXT)], [calling], [calling, result], [reasoned]]
    prompting = variables | {"add_generation_prompt": True}
    prompts = [Chat([question, *sequel], variables=prompting) for sequel in ([], [calling, result])]
    return [*prompts, *(Chat([question, *sequel], variables=variables) for sequel in sequels)]


class Frame:
    """Extends the pieces of an answer to the whole turn. The examples in the comments are Qwen's."""

    def __init__(self, texts: Sequence[str], end_token: str) -> None:
        """`texts`: of `probes`, with "" for each that the template refuses. `end_token`: its `eos_token`."""
        after_question = (text.partition(_QUESTION)[2] for text in texts)
        prompted, resumed, asked, answered, continued, called, returned, reasoned = after_question
        self.end_token = end_token
        before_answer, _, after_last = answered.partition(_ANSWER)
        before_earlier, _, after_earlier = continued.partition(_NEXT)[0].partition(_ANSWER)
        before_call, _, after_call = called.partition(_FUNCTION)
        before_result = returned.partition(_NEXT)[0].partition(_FUNCTION)[2]

        # Mistral has no generation prompt; there, the end of the question takes its place.
        question_end = _shared(prompted, asked)  # <|im_end|>\n
        self._prompt = prompted.removeprefix(question_end) or prompted  # <|im_start|>assistant\n<think>\n
        skipped = len(prompted) - len(self._prompt)
        self._header = self._prompt  # the part of it that every answer has: <|im_start|>assistant\n
        for before in (before_answer, before_earlier):
            self._header = _shared(self._header, before[skipped:]) or self._header
        before_thought = reasoned.rpartition(_THOUGHT)[0]
        self._openings = [  # <tool_call>\n{"name": ", and what an answer that reasons adds to the prompt
            before.removeprefix(_shared(prompted, before)) for before in (before_call, before_thought)
        ]
        # Mistral writes no header after a tool's result. There, the prompt begins with the token that ends the result.
        after_result = resumed.partition(_NEXT)[2]
        result_tokens = _SPECIAL.findall(_shared(after_result, returned.partition(_NEXT)[2]))
        self._result_end = result_tokens[-1] if result_tokens else ""
        self._result_prompt = after_result[after_result.rfind(self._result_end) :]
        self._next_headers = [  # <|im_start|>user\n<tool_response>\n and <|im_start|>user\n
            before_result.removeprefix(_shared(before_result, after_call)),
            after_earlier.removeprefix(_shared(after_earlier, after_last)),
        ]

        # Most templates end all turns alike, but the last answer and a call may each have a token of their own.
        question_tokens = _SPECIAL.findall(question_end)[:1]
        endings = [_shared(after_last, after_earlier), after_last]
        endings = [_through(ending, [end_token, *question_tokens]) for ending in endings]
        endings += [token for token in question_tokens if after_earlier.startswith(token)]
        self._endings = [each for each in endings if _SPECIAL.search(each) or (end_token and end_token in each)]
        if self._endings and not any(ending in after_call for ending in self._endings):
            self._endings += _SPECIAL.findall(after_call)[-1:]

    @property
    def has_endings(self) -> bool:
        """Whether the template ends any answer with a token."""
        return bool(self._endings)

    def opening(self, gap: str, *, follows_result: bool) -> int:
        """Return the length of the end of `gap`, the text since the previous message, that belongs to an answer."""
        prompts = [(self._header, self._prompt), *[(self._result_end, self._result_prompt)] * follows_result]
        for header, prompt in prompts:
            if header and (start := gap.rfind(header)) >= 0:
                return len(gap) - start - len(_shared(gap[start:], prompt))
        if opening := next((each for each in self._openings if each and gap.endswith(each)), ""):
            return len(opening)
        return len(gap) - len(gap.rstrip(" "))

    def is_prompted(self, text: str, start: int) -> bool:
        """Whether the answer at `start` follows the whole generation prompt, or else continues a turn."""
        header = text.rfind(self._header, max(0, start - len(self._prompt)), start) if self._header else -1
        return header < 0 or text.startswith(self._prompt.rstrip(), header)

    def empty_thought(self, text: str, start: int) -> str:
        """Return the empty thought that ends the generation prompt, if the answer at `start` lacks only that."""
        rest = self._prompt.removeprefix(self._header)  # <think>\n\n</think>\n\n
        tokens = _SPECIAL.findall(rest)
        is_closed = len(tokens) > 1  # after an open one, the model would learn to answer within its thought
        if is_closed and text.endswith(self._header, 0, start) and not text.startswith(tokens[0], start):
            return rest
        return ""

    def ending(self, gap: str, arguments: str) -> int | None:
        """Return the length of `gap`, the text up to the next message, through the end token; None if it has none.

        `arguments`: of the answer's last call. They stand in the gap, and may quote an end token.
        """
        for ending in self._endings:
            quoted = arguments.count(ending)
            parts = gap.split(ending, quoted + 1)
            if len(parts) == quoted + 2:
                return len(gap) - len(parts[-1])
        return None

    def rest_of_call(self, gap: str) -> int:
        """Return the length of the beginning of `gap` that belongs to a call without an end token."""
        header = next((each for each in self._next_headers if each and gap.endswith(each)), "")
        return len(gap.removesuffix(header).rstrip())


def _shared(one: str, other: str) -> str:
    """Return the whole words and tokens with which both texts begin: <think> and <tool_call> share nothing."""
    for word, twin in zip(_WORDS.finditer(one), _WORDS.finditer(other), strict=False):
        if word[0] != twin[0]:
            return one[: word.start()]
    return min(one, other, key=len)


def _through(text: str, tokens: Sequence[str]) -> str:
    """Return a text through the first of `tokens` and the white space after it, which TRL's templates mark too."""
    stop = min((text.index(token) + len(token) for token in tokens if token and token in text), default=len(text))
    return text.removesuffix(text[stop:].lstrip())
