"""Find conversations that share an exchange, so that no validation answer is trained on in another record. No I/O.

Data sets often have a dialogue once for each of its turns, or a question with several system messages.
spec/data.md defines the rule.
"""

from array import array
from collections.abc import Iterable, Iterator
from itertools import pairwise
from typing import NamedTuple

import blake3
import msgspec
import numpy as np

from fedgpt2.model.chat.messages import Conversation, Use

_MIN_CHARACTERS = 80  # a shorter exchange within a longer conversation is a phrase, such as a greeting
_MAX_RELATIVES = 64  # an exchange in more conversations, or in a quarter of all, will also be in fresh data


class Exchange(NamedTuple):
    """An answer to learn, with the message before it."""

    hash: int  # 64 bits
    is_substantial: bool  # whether it is long, or the only one of its conversation


def exchanges_of(messages: Conversation) -> list[Exchange]:
    """Return the exchanges of a conversation."""
    pairs = [pair for pair in pairwise(messages) if pair[1].role == "assistant" and pair[1].use is Use.LEARNT]
    found = []
    for question, answer in pairs:
        texts = [question.content.strip(), answer.content.strip()]
        calls = [ascii(call["function"]) for call in answer.calls]
        parts = [each.encode(errors="replace") for each in (*texts, *calls)]
        digest = blake3.blake3(msgspec.msgpack.encode(parts)).digest(8)
        is_substantial = len(pairs) == 1 or sum(map(len, texts)) >= _MIN_CHARACTERS
        found.append(Exchange(int.from_bytes(digest, "little"), is_substantial))
    return found


class Relatives:
    """The exchanges of all conversations of a data set, in 24 bytes each. A conversation is named by its hash."""

    def __init__(self) -> None:
        self._rows = array("Q")  # the two fields of an exchange, and its conversation

    def add(self, conversation: int, exchanges: Iterable[Exchange]) -> None:
        """Note the exchanges of a conversation."""
        for exchange in exchanges:
            self._rows.extend((*exchange, conversation))

    def sharing(self) -> Iterator[set[int]]:
        """Yield, for each exchange that makes relatives, the conversations that have it."""
        rows = np.frombuffer(self._rows, np.uint64).reshape(-1, 3)
        exchanges, is_substantial, conversations = rows[rows[:, 0].argsort()].T
        limit = min(_MAX_RELATIVES, len(np.unique(conversations)) // 4)
        _, starts, counts = np.unique(exchanges, return_index=True, return_counts=True)
        for start, count in zip(starts[counts > 1], counts[counts > 1], strict=True):
            members = set(conversations[start : start + count].tolist())
            if 1 < len(members) <= limit and is_substantial[start : start + count].any():
                yield members

    def families(self) -> dict[int, set[int]]:
        """Return each conversation that has relatives -> itself and all that are connected to it by them."""
        families: dict[int, set[int]] = {}
        for members in self.sharing():
            largest, *others = sorted((families.setdefault(each, {each}) for each in members), key=len, reverse=True)
            for family in others:
                if family is not largest:
                    largest |= family
                    families |= dict.fromkeys(family, largest)
        return families
