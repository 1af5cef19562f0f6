"""Tokenise a long text in pieces, since a tokeniser needs some hundred bytes for each token that it gives at once.

Neighbouring pieces overlap, and are joined where both have the same tokens in the same places. So the tokens are those
of the whole text. Only within an unbroken run of thousands of characters may the two never agree; it is then cut.
"""

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from fedgpt2.model.tokenizer.interface import Offsets, Tokenizer, Tokens

_PIECE = 1 << 17  # characters
_MARGIN = 1 << 12  # characters at each end of a piece, whose tokens may lack their context
_AGREEING = 8  # tokens

Piece = tuple[Tokens, Offsets]  # with the places in the whole text


def encoded_in_pieces(texts: Sequence[str], tokenizer: Tokenizer) -> Iterator[Iterable[Piece]]:
    """Yield the pieces of each text. Those of a long one are tokenised as they are taken. Raises TokenizerError."""
    shorts = iter(tokenizer.encode_with_offsets([text for text in texts if len(text) <= _PIECE]))
    for text in texts:
        yield [next(shorts)] if len(text) <= _PIECE else _pieces(text, tokenizer)


def _pieces(text: str, tokenizer: Tokenizer) -> Iterator[Piece]:
    def encoded(start: int) -> Piece:
        ((tokens, offsets),) = tokenizer.encode_with_offsets([text[start : start + _PIECE]])
        return tokens, offsets + start

    start = 0
    tokens, offsets = encoded(start)
    while start + _PIECE < len(text):
        end = start + _PIECE
        count, cut = _before(offsets, end - _MARGIN)
        _, start = _before(offsets, end - 2 * _MARGIN)
        following = encoded(start) if start >= end - 3 * _MARGIN else None
        first = following and _place_in(following, tokens[count:][:_AGREEING], offsets[count:][:_AGREEING])
        if not following or first is None:
            if cut < end - 2 * _MARGIN:  # one token has all that text, or the tokeniser drops it
                count, cut = len(tokens), end
            start, following, first = cut, encoded(cut), 0
        yield tokens[:count], offsets[:count]
        tokens, offsets = following[0][first:], following[1][first:]
    yield tokens, offsets


def _before(offsets: Offsets, place: int) -> tuple[int, int]:
    """Return the most tokens that end by the character `place` and share none with the next, and where they end."""
    ends = np.flatnonzero((offsets[:-1, 1] <= place) & (offsets[:-1, 1] <= offsets[1:, 0]))
    return (int(ends[-1]) + 1, int(offsets[ends[-1], 1])) if len(ends) else (0, 0)


def _place_in(piece: Piece, tokens: Tokens, offsets: Offsets) -> int | None:
    """Return where a piece has these tokens with these offsets; None if it has not."""
    for first in np.flatnonzero(piece[1][:, 0] == offsets[0, 0]).tolist():
        there = slice(first, first + len(tokens))
        if np.array_equal(piece[0][there], tokens) and np.array_equal(piece[1][there], offsets):
            return int(first)
    return None
