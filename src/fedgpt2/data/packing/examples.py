"""Tokenise conversations with their loss mask, and shorten those that are too long for a sequence."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch
from fedgpt2.data.packing.long_texts import Piece, encoded_in_pieces
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens


@dataclass(frozen=True, eq=False)
class Example:
    """A conversation, or a plain document among conversations. Its tokens attend only to each other."""

    tokens: Tokens  # [t]
    learnt: NDArray[np.bool_]  # [t]: whether the token counts in the loss; never the first
    turns: Sequence[int] | None = None  # the number of tokens up to the end of each answer; None for plain text

    def __len__(self) -> int:
        """Return the number of tokens."""
        return len(self.tokens)


def examples_of(
    pages: Iterable[Sequence[str]], tokenizer: Tokenizer, loss: str, begin: int | None
) -> Iterator[Example]:
    """Yield an example for each document of successive pages. Raises TokenizerError.

    A conversation has the tokens of `apply_chat_template`: those of its whole text, and no others. `loss` is
    "assistant" or "all". A plain document stands between `begin`, or else the end-of-text token, and that token.
    If it goes on as the first text of the next page, each part is an example.
    """
    tokenizer = tokenizer.for_prompts()
    end = tokenizer.end_of_text
    last = end  # of the plain text so far
    for texts, following in pairwise(chain(pages, [[""]])):
        for place, pieces in enumerate(encoded_in_pieces(texts, tokenizer)):
            text = texts[place]
            if isinstance(text, Rendered):
                yield _conversation(text, pieces, loss)
            elif text:
                tokens = np.concatenate([part for part, _ in pieces])
                goes_on = place == len(texts) - 1 and following[0]
                ids = [last if begin is None else begin, *tokens.tolist(), *([] if goes_on else [end])]
                last = ids[-1]
                yield Example(np.array(ids, dtype=tokens.dtype), np.arange(len(ids)) > 0)


def _conversation(text: Rendered, pieces: Iterable[Piece], loss: str) -> Example:
    """Mark the tokens that overlap an answer, as `return_assistant_tokens_mask` of transformers does."""
    characters = np.array([*chain(*text.learnt, *text.unwanted, text.turns)], np.int64)
    parts = []
    ended = begun = np.zeros_like(characters)  # the number of tokens that have, at each of these characters
    for tokens, offsets in pieces:
        starts, stops = np.maximum.accumulate(offsets).T
        ended = ended + stops.searchsorted(characters, "right")
        begun = begun + starts.searchsorted(characters)
        parts.append(tokens)
    tokens = np.concatenate(parts)
    # some tokenisers trim offsets, so that a token of spaces seems to begin where it ends
    firsts, lasts = ended.tolist(), np.maximum(begun, ended).tolist()

    learnt = np.full(len(tokens), loss == "all")
    n_spans = len(text.learnt) + len(text.unwanted)
    for span in range(n_spans):
        learnt[firsts[2 * span] : lasts[2 * span + 1]] = span < len(text.learnt)
    learnt[:1] = False
    return Example(tokens, learnt, lasts[2 * n_spans :])


def shortened(conversation: Example, room: int) -> Example:
    """Return the beginning of a conversation that has more than `room` tokens; it may have nothing to learn.

    It ends with the last answer that fits. If no answer to learn does, it ends where the room does, without an end
    token. Later turns never become an example of their own, since they would lack what they refer to.
    """
    turns = [turn for turn in conversation.turns or () if turn <= room]
    stop = turns[-1] if turns and conversation.learnt[: turns[-1]].any() else room
    return Example(conversation.tokens[:stop], conversation.learnt[:stop], turns)


def in_pieces(document: Example, room: int, begin: int | None) -> Iterator[Example]:
    """Divide a plain document into pieces of at most `room` tokens that together predict each token once.

    Each begins with `begin`, or else with the last token of the piece before it.
    """
    for start in range(0, len(document) - 1, room - 1):
        tokens = document.tokens[start : start + room].copy()
        if begin is not None:
            tokens[0] = begin
        yield Example(tokens, np.arange(len(tokens)) > 0)


def padded(rows: Sequence[Example], length: int, count: int = 0) -> Batch:
    """Return each row as a sequence of which a model reads `length` tokens; empty ones fill the batch to `count`."""
    tokens = np.zeros((max(count, len(rows)), length + 1), np.int64)
    learnt = np.zeros(tokens.shape, bool)
    for place, row in enumerate(rows):
        tokens[place, : len(row)] = row.tokens
        learnt[place, : len(row)] = row.learnt
    starts = np.zeros(tokens.shape, bool)
    starts[:, 0] = True
    return Batch(tokens, learnt, starts)
