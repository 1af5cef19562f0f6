"""Fit the length of the windows to a small text."""

from fedgpt2.data.pages import PageSource, Pool, usual_page_tokens
from fedgpt2.data.tokens import TokenCache, window_count

__all__ = ["fitted_length"]

_SHORTEST = 32  # tokens
_MOST_WANTED = 16  # windows; shorter windows would not be worth a larger number
_PLENTY = 4  # a pool that seems to have so many times the wanted windows is not read


def fitted_length(source: PageSource, longest: int, eval_windows: int) -> int:
    """Return the tokens per window: `longest`, halved until the report pool has `eval_windows` windows.

    Raises CorpusError if the text cannot be read.
    """
    wanted, pages = min(eval_windows, _MOST_WANTED), source.pools[Pool.REPORT]
    if longest < 2 * _SHORTEST or pages * (usual_page_tokens(source) // longest) >= _PLENTY * wanted:
        return longest
    cache, length = TokenCache(source), longest
    held_out = [cache.get(Pool.REPORT, page) for page in range(min(pages, _PLENTY * wanted))]
    while length >= 2 * _SHORTEST and sum(window_count(tokens, length) for tokens in held_out) < wanted:
        length //= 2
    return length
