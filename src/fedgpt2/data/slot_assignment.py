"""Assign pages and windows to the slots of minimal miners, as data scheme 1 does.

Runs give out their training sequences by `data.dealing`; `assign` serves the miners that implement only the baseline of
the protocol.

A slot is a miner's number in the run. It keeps its pages for a fixed number of rounds, called a span. An epoch ends
when the assign pool has too few unused pages for another span. Anybody can compute the windows from the public
manifest, whose digest seeds their order. docs/data-scheme.md defines it, with test vectors.
"""

from collections.abc import Callable, Iterator, Sized
from dataclasses import dataclass
from functools import lru_cache
from itertools import islice

import numpy as np

from fedgpt2.data.held_out_windows import PageTokens
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import DOCUMENTS, Pool
from fedgpt2.data.permutation import Permutation
from fedgpt2.data.token_cache import page_windows, window_count
from fedgpt2.errors import EmptyShareError, Reason, Refused, UsageError
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.types import Digest

PageLengths = Callable[[int], Sized]  # page number -> any object whose len() is the page's number of tokens


@dataclass(frozen=True)
class Assignment:
    """The windows of text on which one miner trains in one round; the validator's order to the miner states them."""

    manifest: Digest  # of the manifest, which describes the whole text
    slot: int  # number of the miner in the run
    pages: tuple[int, ...]  # page numbers in the assign pool
    windows: tuple[tuple[int, ...], ...]  # for each page: window numbers, in order of use

    @property
    def n_windows(self) -> int:
        """Number of assigned windows."""
        return sum(map(len, self.windows))


def assigned_page(manifest: Manifest, round: int, slot: int, j: int) -> int:
    """Return the number, in the assign pool, of page `j` (from 0) of a miner's slot. It changes every `span` rounds."""
    epoch, span = divmod(round // manifest.span, manifest.epoch_spans)
    return page_of(manifest, epoch, (span * manifest.max_slots + slot) * manifest.max_pages + j)


def page_of(manifest: Manifest, epoch: int, counter: int) -> int:
    """Return the page at position `counter` of an epoch, which goes through shuffled blocks of neighbouring pages."""
    # Row groups of one parquet file share a footer, which a slot fetches only once if it gets neighbouring ones.
    are_row_groups = manifest.page_documents == 0 and manifest.source != DOCUMENTS
    block_pages = manifest.max_pages if are_row_groups else 1
    blocks = manifest.pools[Pool.ASSIGN] // block_pages
    block, place = divmod(counter, block_pages)
    order = _block_order(manifest.digest(), manifest.seed, epoch, blocks)
    return order(block) * block_pages + place


def slice_windows(manifest: Manifest, round: int, j: int, page: int, count: int) -> tuple[int, ...]:
    """Return the windows that a slot may use in `round` from its page `j` (counted from 0), in order of use.

    `page`: the page's number in the assign pool; `count`: its number of windows. They are shuffled, and divided into
    one part for each round of the span. If there are fewer windows than rounds, some parts are empty. Which part is
    used also depends on `j`, so that the empty parts of a slot's pages fall into different rounds.
    """
    part = (round + j) % manifest.span
    low, high = part * count // manifest.span, (part + 1) * count // manifest.span
    if low == high:
        return ()
    epoch = round // manifest.span // manifest.epoch_spans
    order = Permutation(_label(manifest.digest(), manifest.seed, "windows", epoch, page), count)
    return tuple(order(place) for place in range(low, high))


def assign(manifest: Manifest, read_page: PageLengths, round: int, slot: int, n_windows: int) -> Assignment:
    """Assign `n_windows` windows to a slot (a miner's number) in a round; fewer if its pages have fewer for this round.

    Raises UsageError unless the slot is below `max_slots`, EmptyShareError if its pages have no windows in this round.
    """
    if not 0 <= slot < manifest.max_slots:
        raise UsageError(f"slot {slot}: --data.max_slots is {manifest.max_slots}; raise it for more miners")
    share = list(_share(manifest, read_page, round, slot, n_windows))
    while share and not share[-1][1]:  # drop the last pages if they have no windows: the miner need not fetch them
        share.pop()
    if not share:
        raise EmptyShareError(
            f"round {round}: no sequences of {manifest.seq_len} tokens for slot {slot}; lower --data.span or "
            "--data.seq_len, or raise --data.max_pages"
        )
    pages, windows = zip(*share, strict=True)
    return Assignment(manifest.digest(), slot, pages, windows)


def _share(
    manifest: Manifest, read_page: PageLengths, round: int, slot: int, missing: int
) -> Iterator[tuple[int, tuple[int, ...]]]:
    """Yield each page of a slot and the windows taken from it, until `missing` windows are found or no page is left."""
    for j in range(manifest.max_pages):
        if missing <= 0:
            return
        page = assigned_page(manifest, round, slot, j)
        count = window_count(read_page(page), manifest.seq_len, tail=manifest.keeps_tail)
        windows = slice_windows(manifest, round, j, page, count)[:missing]
        missing -= len(windows)
        yield page, windows


def verify(manifest: Manifest, assignment: Assignment, round: int, read_page: PageLengths) -> None:
    """Raise Refused (WRONG_MANIFEST or WRONG_ASSIGNMENT) unless `assign` would return the same assignment.

    The page numbers are checked before any page is read.
    """
    _check_form(manifest, assignment)
    if round < 0:
        raise _wrong(f"there is no round {round}")
    for j, page in enumerate(assignment.pages):
        if page != assigned_page(manifest, round, assignment.slot, j):
            raise _wrong(f"shard {page} is not the slot's shard {j} of round {round}")
    share = _share(manifest, read_page, round, assignment.slot, assignment.n_windows)
    if tuple(windows for _, windows in islice(share, len(assignment.pages))) != assignment.windows:
        raise _wrong(f"the sequences are not the slot's sequences of round {round}")


def gather_windows(read_page: PageTokens, assignment: Assignment, seq_len: int, *, tail: bool = False) -> Tokens:
    """Read the assigned windows, [n, seq_len + 1]. `tail`: `Manifest.keeps_tail`.

    Raises Refused(WRONG_ASSIGNMENT) if one does not exist.
    """
    parts: list[Tokens] = [np.empty((0, seq_len + 1), dtype=np.uint16)]  # wider pages widen the result
    for page, chosen in zip(assignment.pages, assignment.windows, strict=True):
        windows = page_windows(read_page(page), seq_len, tail=tail)
        if not all(0 <= window < len(windows) for window in chosen):
            raise _wrong(f"shard {page} has {len(windows)} sequences, not all of {list(chosen)}")
        parts.append(windows[list(chosen)])
    return np.concatenate(parts)


def _check_form(manifest: Manifest, assignment: Assignment) -> None:
    if assignment.manifest != manifest.digest():
        raise Refused(Reason.WRONG_MANIFEST, f"the order is for manifest {assignment.manifest[:16]}…")
    if not 0 <= assignment.slot < manifest.max_slots:
        raise _wrong(f"slot {assignment.slot} of {manifest.max_slots}")
    if not 1 <= len(assignment.pages) <= manifest.max_pages:
        raise _wrong(f"{len(assignment.pages)} shards, {manifest.max_pages} allowed")
    if len(assignment.windows) != len(assignment.pages) or not assignment.windows[-1]:
        raise _wrong("pages and windows do not match")
    if any(len(set(chosen)) != len(chosen) for chosen in assignment.windows):
        raise _wrong("a window is repeated")


def _wrong(detail: str) -> Refused:
    return Refused(Reason.WRONG_ASSIGNMENT, detail)


@lru_cache(maxsize=8)
def _block_order(manifest: Digest, seed: int, epoch: int, size: int) -> Permutation:
    """Return the shuffled order of an epoch's `size` blocks of pages; cached, because many rounds use it."""
    return Permutation(_label(manifest, seed, "pages", epoch), size)


def _label(manifest: Digest, seed: int, use: str, epoch: int, page: int | None = None) -> bytes:
    """Return the label for a `Permutation`: of an epoch's blocks of pages or, if `page` is given, of its windows."""
    parts = ["fedgpt2", "1", use, str(seed), manifest, Pool.ASSIGN.value, str(epoch)]
    return "\n".join(parts if page is None else [*parts, str(page)]).encode("ascii")
