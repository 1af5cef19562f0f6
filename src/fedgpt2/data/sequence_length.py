"""Choose the sequence length that a plain text is large enough for, or check a given one."""

from fedgpt2.data.page_source import (
    DOCUMENTS,
    Pool,
)
from fedgpt2.data.reading_rules import reading_of
from fedgpt2.data.token_cache import TokenCache, window_count
from fedgpt2.errors import TooSmallError

_SHORTEST = 32  # tokens
_MOST_WANTED = 8  # held-out windows; more would not be worth shorter ones
_SHORT = (128, 2)  # tokens, and the held-out windows that then suffice; shorter windows tear a question from its answer
_FEWEST_SEQUENCES = 32  # of an epoch, so that several miners have some in several steps
_PLENTY = 8  # pages that seem to have so many times the windows that are needed are not read
_MOST_READ = 64  # pages of a pool


def fitted_length(pages: TokenCache, longest: int, eval_windows: int) -> int:
    """Return the tokens per window: `longest`, halved until it fits into a page and the report pool has enough windows.

    Raises CorpusError if the text cannot be read.
    """
    if not reading_of(pages.source).suits_slots:  # so small that a page need not hold a sequence
        return min(longest, _short_length(pages))
    if longest < 2 * _SHORTEST:
        return longest
    source = pages.source
    wanted, length, room = min(eval_windows, _MOST_WANTED), longest, _room(pages, longest)
    plenty = source.pools[Pool.REPORT] * (pages.usual_tokens // longest) >= _PLENTY * wanted
    held_out = [] if plenty else _lengths(pages, Pool.REPORT)

    def fits() -> bool:
        windows = sum(window_count(range(tokens), length, tail=source.name == DOCUMENTS) for tokens in held_out)
        needed = min(wanted, _SHORT[1]) if length <= _SHORT[0] and source.name == DOCUMENTS else wanted
        return length <= room and (plenty or windows >= needed)

    while length >= 2 * _SHORTEST and not fits():
        length //= 2
    return length


def _short_length(pages: TokenCache) -> int:
    """Return the largest power of two that leaves a tiny text a window in each pool, and several to train on."""
    wanted = max(_SHORTEST, sum(_lengths(pages, Pool.ASSIGN)) // _FEWEST_SEQUENCES)
    return 1 << (max(1, min(wanted, _shuffled_room(pages))).bit_length() - 1)


def check_length(pages: TokenCache, seq_len: int, *, shuffled: bool = False) -> None:
    """Raise CorpusError if the text is too small for sequences of `seq_len` tokens. `shuffled`: in data scheme 4."""
    if suits_slots(pages, seq_len):
        return
    room = _shuffled_room(pages) if shuffled or not reading_of(pages.source).suits_slots else _room(pages, seq_len)
    if room < seq_len:
        raise TooSmallError(
            f"data set too small for sequences of {seq_len} tokens; use more data, or --data.seq_len {room}"
        )


def suits_slots(pages: TokenCache, seq_len: int) -> bool:
    """Whether the text is large enough for slots, in which no sequence spans two pages."""
    return reading_of(pages.source).suits_slots and _room(pages, seq_len) >= seq_len


def _shuffled_room(pages: TokenCache) -> int:
    """Return the longest sequence that every pool has in scheme 4. Only those for training may span pages."""
    held_out = (max(_lengths(pages, pool)) for pool in (Pool.SCORE, Pool.REPORT))
    return min(sum(_lengths(pages, Pool.ASSIGN)), *held_out) - 1


def _room(pages: TokenCache, seq_len: int) -> int:
    """Return the longest window, up to `seq_len`, that each page for training has. Scheme 1 allows pages without."""
    if pages.source.name != DOCUMENTS or pages.usual_tokens >= _PLENTY * seq_len:
        return seq_len
    return min(seq_len, min(_lengths(pages, Pool.ASSIGN)) - 1)


def _lengths(pages: TokenCache, pool: Pool) -> list[int]:
    return [pages.length(pool, page) for page in range(min(pages.source.pools[pool], _MOST_READ))]
