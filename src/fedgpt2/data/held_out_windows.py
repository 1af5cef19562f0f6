"""Draw the held-out windows on which the validator scores contributions and measures the validation loss.

The windows on which the miners' answers are scored depend on a secret key and on the digests of these answers. So a
miner cannot know the windows before it answers, and the validator cannot choose them. spec/data.md defines the draw.
"""

import hashlib
import hmac
from collections.abc import Callable, Iterable
from typing import NamedTuple

from fedgpt2.batch import sequence_bounds
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.token_cache import window_count
from fedgpt2.errors import CorpusError
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.types import Digest

PageTokens = Callable[[int], Tokens]  # page number -> tokens


_TRIES = 64  # maximum number of random draws per wanted window


class Pick(NamedTuple):
    """A held-out window: the page's number in its pool, and the window's number in the page."""

    page: int
    window: int


def key_digest(key: bytes) -> str:
    """Hash the key that selects held-out text (SHA-256, hex). A run publishes the hash first, the key at its end."""
    return hashlib.sha256(key).hexdigest()


def score_windows(
    manifest: Manifest, key: bytes, round: int, admitted: Iterable[Digest], read_page: PageTokens, n: int
) -> tuple[Pick, ...]:
    """Draw the `n` held-out windows, or all of fewer, on which the miners' contributions to a round are measured.

    `key`: the secret key; `admitted`: digests of the accepted contributions. Raises CorpusError if there is none.
    """
    contributions = hashlib.sha256("".join(sorted(admitted)).encode("ascii")).digest()
    seed = _hmac(key, round.to_bytes(8, "big") + contributions)
    return _draw(manifest, Pool.SCORE, seed, read_page, n)


def report_windows(manifest: Manifest, key: bytes, read_page: PageTokens, n: int) -> tuple[Pick, ...]:
    """Draw up to `n` windows for the validation loss, the same in all rounds. Raises CorpusError if there is none."""
    return _draw(manifest, Pool.REPORT, _hmac(key, b"report"), read_page, n)


def _draw(manifest: Manifest, pool: Pool, seed: bytes, read_page: PageTokens, n: int) -> tuple[Pick, ...]:
    """Return up to `n` different windows: the first of a pseudo-random sequence, which `seed` determines."""
    picks: dict[Pick, None] = {}
    for i in range(_TRIES * n):
        if len(picks) == n:
            break
        block = _hmac(seed, i.to_bytes(8, "big"))
        page = int.from_bytes(block[:8], "big") % manifest.pools[pool]
        tokens = read_page(page)
        count = window_count(tokens, manifest.seq_len, tail=manifest.keeps_tail)
        if manifest.packed:
            count = len(tokens) // (manifest.seq_len + 1)
        if manifest.longest:
            count = len(sequence_bounds(tokens.reshape(count, -1))) - 1
        if count:
            picks[Pick(page, int.from_bytes(block[8:16], "big") % count)] = None
    if n and not picks:
        raise CorpusError(
            f"corpus too small: the {pool} pool has no sequence of {manifest.seq_len} tokens; use more text or a "
            "lower --data.seq_len"
        )
    return tuple(picks)


def _hmac(key: bytes, message: bytes) -> bytes:
    return hmac.digest(key, message, "sha256")
