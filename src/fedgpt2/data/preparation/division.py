"""Divide the documents of a spool into pools and pages, as spec/data.md defines it.

Each function that returns a `Division` is one way to do so, and `user_files` chooses among them. A new rule must be
named in the manifest wherever it makes a difference (`Manifest.split`), or peers and resumed runs would read other
pages unnoticed.
"""

import os
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise

import numpy as np
from msgspec import structs
from numpy.typing import NDArray

from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.held_out_rows import HELD_OUT_SHARE, Keys, Seen, Sides, SplitRule, draw_of, text_key, to_bytes
from fedgpt2.data.page_source import LEAST_DOCUMENTS, PAGE_DOCUMENTS, Pool, pool_of
from fedgpt2.data.preparation.held_out_conversations import (
    DRAWN_BELOW,
    HELD_OUT_BYTES,
    HELD_OUT_PART,
    Mask,
    all_entries,
    first_bytes,
    has_low_draw,
    held_out_of,
    is_plain,
    without_trained_relatives,
)
from fedgpt2.data.preparation.spool import ENTRY, SPANS, START, Entries, Spool
from fedgpt2.data.reading_report import COPIES, DRAWN, EMPTY, IN_COPIED_FILE, LAST, Account
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_QUESTION
from fedgpt2.errors import TooSmallError

_LEAST_BYTES = 400  # of a text
_LEAST_FOR_SLOTS = 10_000
_LEAST_USUAL = 50_000  # a smaller text needs the further rules
_LEAST_MEAN = 1000  # bytes of a document in scheme 1; with shorter ones, most of a page may be in no window
_SMALL_PART = 6  # by the further rules, a small text gives at most one in so many bytes
_FEWEST_HELD_OUT = 1 << 10  # bytes, even so
_PAGE_BYTES = (4 << 10, 64 << 10)  # in small and in large texts
_PAGES = (16, 64)  # least pages for training, one for each of the default slots; and most of the small size
_LEAST_END = 64  # bytes
_LONG_AT_SITE = 4 << 10  # bytes of a document that gives its end, since it may be all that a site has
_LEAST_MEASURED = 4 * _LEAST_END  # held-out bytes of a site's plain text
_COPY_BYTES = 4 << 20
_BREAKS = tuple(map(re.compile, (START, rb"(?<=[!-~])[ \n]", rb"[^\x80-\xbf]")))  # between tokens, if possible

Span = tuple[int, int]  # bytes [start, stop) of the spool


@dataclass(frozen=True)
class Division:
    """Where the pages are in the spool."""

    pages: Mapping[Pool, list[Span]]
    starts: Mapping[str, int]  # path of each file -> offset at which its documents for training begin
    account: Account
    sides: Sides = field(default_factory=Sides)


@dataclass(frozen=True)
class _Ends:
    """The held-out ends of long documents for training."""

    kept: Mapping[int, int]  # offset of each such document in the spool -> its bytes before the end
    texts: Sequence[bytes]  # as documents
    books: Sequence[int] = ()  # the hash of the document from which each is cut


_NO_ENDS = _Ends({}, ())


def in_groups(spool: Spool) -> Division | None:
    """Divide running text as scheme 1 does, into pages of 8 documents; None if that does not suit this text."""
    pages = spool.documents // PAGE_DOCUMENTS
    if not all(spool.clean_forms) or spool.held_out_files or spool.further_rules:
        return None
    if not LEAST_DOCUMENTS <= spool.documents <= spool.size // _LEAST_MEAN:
        return None
    pools = [pool_of(number) for number in range(pages)]
    held = np.array([*(pool is not Pool.ASSIGN for pool in pools), False])
    paths = [forms[0].path for forms in spool.clean_forms]
    if paths != sorted({*paths}) or trains_on_held_out(spool, lambda numbers: held[numbers // PAGE_DOCUMENTS]):
        return None
    starts = [int(offset) for _, entries in spool.entries() for offset in entries["offset"][::PAGE_DOCUMENTS]]
    spans = list(zip(pools, pairwise([*starts, spool.size]), strict=False))
    held_out = int(held.sum()) * PAGE_DOCUMENTS
    account = _account(spool, pages * PAGE_DOCUMENTS - held_out, held_out, {LAST: spool.documents % PAGE_DOCUMENTS})
    index = np.concatenate([entries for _, entries in spool.entries()])
    is_held = held[np.arange(len(index)) // PAGE_DOCUMENTS]
    sides = _sides(spool, [index[~is_held]], index[is_held], _NO_ENDS)
    return Division({pool: [span for its, span in spans if its is pool] for pool in Pool}, spool.starts, account, sides)


def _sides(spool: Spool, trained: Sequence[Entries], held_out: Entries, ends: _Ends) -> Sides:
    """Return the keys of the documents. A book whose end is held out stands for that end."""
    books = np.array(ends.books, np.uint64)
    keys = [part["keys"][:, 1][~np.isin(part["hash"], books)] for part in trained]
    questions = np.concatenate([spool.questions(part[part["answered"] != 0]) for part in trained])
    rows = {key: Keys(*row) for key, row in zip(held_out["hash"].tolist(), held_out["keys"].tolist(), strict=True)}
    rows |= {
        text_key(text.removeprefix(START)): Keys(book, book) for text, book in zip(ends.texts, ends.books, strict=True)
    }
    asked = (int(part["keys"][:, 0][part["answered"] > 0].min(initial=2**64 - 1)) for part in trained)
    return Sides(Seen(to_bytes(questions, *keys), min(HELD_OUT_SHARE, *map(draw_of, asked))), rows)


def trains_on_held_out(spool: Spool, is_held_out: Callable[[NDArray[np.int64]], Mask]) -> bool:
    """Whether a document that `is_held_out` (by its number) has a copy that is not."""

    def hashes(*, held_out: bool) -> Iterator[NDArray[np.uint64]]:
        for first, entries in spool.entries():
            chosen = is_held_out(first + np.arange(len(entries))) == held_out
            yield entries["hash"][chosen & (entries["size"] > 0)]

    barred = np.unique(np.concatenate([*hashes(held_out=True)]))
    return any(_among(part, barred).any() for part in hashes(held_out=False))


def in_one_stream(spool: Spool) -> Division:
    """Put all of a text into the pages of the assign pool, for a model to be measured on."""
    if spool.rendered:
        pages = _whole_pages(spool, 0, spool.size)
    else:
        pages = _pages(spool, 0, spool.size, max(1, spool.size // _PAGE_BYTES[1]))
    account = _account(spool, spool.documents, 0, {})
    return Division({Pool.ASSIGN: pages, Pool.SCORE: [], Pool.REPORT: []}, spool.starts, account)


def in_conversations(spool: Spool, name: str) -> Division:
    """Divide a text without cutting a conversation. The report pool gets all held-out ones, which packing deals out.

    The index of the spool is then void. Raises TooSmallError if the source `name` has too few conversations.
    """
    chosen = held_out_of(spool)
    ends = _ends_of(spool, chosen.books, lambda size: int(chosen.share * size))
    held = []
    for offset, size, answered in chosen.whole[["offset", "size", "answered"]].tolist():
        is_huge = size > 2 * HELD_OUT_BYTES[1] and not answered
        stop = _cut(spool.read, offset + HELD_OUT_BYTES[1], _LEAST_END) if is_huge else offset + size
        held.append(spool.read(offset, stop - offset))
    size, starts, account, sides = _keep_training(spool, chosen.whole, ends, cut=False, relatives=chosen.relatives)
    if not size:
        documents = account.lines()["documents"]
        raise TooSmallError(f"{name}: too small: no conversation is left of {documents}; use more, which differ")
    spool.text.truncate(spool.text.seek(size))
    held += ends.texts
    spool.text.writelines(held)
    spool.text.flush()
    is_measured = len(held) > 1 or spool.rule is not SplitRule.SITE  # a site may do without a validation set
    pages = {
        Pool.ASSIGN: _whole_pages(spool, 0, size),
        Pool.SCORE: [],
        Pool.REPORT: _whole_pages(spool, size, spool.text.tell()) if is_measured else [],
    }
    return Division(pages, starts, account, sides)


def _whole_pages(spool: Spool, start: int, stop: int) -> list[Span]:
    """Cut bytes [start, stop) into pages between documents. Only a long plain document is cut within."""
    size = _PAGE_BYTES[1]
    cuts = [start]
    place = start  # beyond the last cut only within a long conversation
    while stop - place > size:
        if (last := spool.read(place + 1, size - 1).rfind(START)) >= 0:
            place += 1 + last
            cuts.append(place)
        elif spool.read(cuts[-1], 2) == START + SPANS:
            place += size - 1
        else:
            place = _cut(spool.read, place + size * 3 // 4, size // 4)
            cuts.append(place)
    return list(pairwise([*cuts, stop]))


def in_streams(spool: Spool, name: str) -> Division:
    """Divide any text into streams. The spool then has the three pools one after another, and its index is void.

    Raises TooSmallError if the text of the source `name` is too small.
    """
    if spool.size < _LEAST_BYTES:
        raise TooSmallError(f"{name}: too small: {spool.size:,} bytes of text, at least {_LEAST_BYTES:,} are needed")
    spool.further_rules |= spool.size < _LEAST_USUAL
    spool.suits_slots = spool.size >= _LEAST_FOR_SLOTS
    chosen, wanted = _choose_held_out(spool)
    chosen, ends = _with_ends(spool, chosen, wanted) if spool.further_rules else (chosen, _NO_ENDS)
    held = b"".join([*(_held_part(spool, entry, wanted) for entry in chosen), *ends.texts])
    end = len(held)
    if end > wanted * 3 // 2 and not ends.texts:  # a long document, such as a book, gives only its beginning
        end = _cut(lambda offset, size: held[offset : offset + size], wanted, wanted // 4)
    has_rest = end < len(held) and chosen["split"][-1] == Split.TRAIN and spool.split != NO_SPLIT
    rest = START + held[end:] if has_rest else b""
    size, starts, account, sides = _keep_training(spool, chosen, ends, cut=bool(rest))
    least_trained = _LEAST_FOR_SLOTS // 2 if spool.further_rules else _LEAST_USUAL - HELD_OUT_BYTES[0] * 3 // 2
    spool.suits_slots &= size + len(rest) >= least_trained
    if size + len(rest) < _LEAST_BYTES // 2:
        raise TooSmallError(
            f"{name}: too small: {size + len(rest):,} bytes are left to train on, beside the held-out text and its "
            "copies; use more text"
        )
    spool.text.truncate(spool.text.seek(size))
    spool.text.writelines((rest, held[:end]))
    spool.text.flush()
    size += len(rest)
    return Division(_stream_pages(spool, size, end), starts, account, sides)


def _stream_pages(spool: Spool, size: int, held: int) -> dict[Pool, list[Span]]:
    """Cut a spool into pages that has `size` bytes for training, and then `held` held-out ones."""
    score, report = _pages(spool, size, size + held, 2)
    count = max(_PAGES[0] if spool.suits_slots else 1, min(_PAGES[1], size // _PAGE_BYTES[0]), size // _PAGE_BYTES[1])
    pages = {Pool.ASSIGN: _pages(spool, 0, size, count)}
    for pool, (start, stop) in ((Pool.SCORE, score), (Pool.REPORT, report)):
        pages[pool] = _pages(spool, start, stop, max(1, (stop - start) // _PAGE_BYTES[1]))
    return pages


def by_draws(spool: Spool) -> Division:
    """Divide a site's data so that the side of a text follows from its own document, as spec/sites.md defines it.

    The held-out pools have no pages if too little is drawn, and no pool has any if all is. The index is then void.
    """
    spool.split = SPLIT_BY_QUESTION if spool.rendered else spool.split
    books, ends = _drawn_ends(spool)

    def is_drawn(entries: Entries) -> Mask:
        is_short = is_plain(entries) & ~np.isin(entries["hash"], books)
        return has_low_draw(spool, entries) | (is_short & (entries["hash"] < DRAWN_BELOW))

    drawn = frozenset(all_entries(spool, is_drawn)["hash"].tolist())
    whole = without_trained_relatives(spool, drawn)
    held = [*(spool.read(offset, size) for offset, size in whole[["offset", "size"]].tolist()), *ends.texts]
    size, starts, account, sides = _keep_training(spool, whole, ends, cut=False, relatives=drawn)
    unmeasured = len(drawn) - len(whole)
    left_out = {**account.left_out, COPIES: account.left_out[COPIES] - unmeasured, DRAWN: unmeasured}
    spool.text.truncate(spool.text.seek(size))
    spool.text.writelines(held)
    spool.text.flush()

    held_bytes = sum(map(len, held))
    pages: dict[Pool, list[Span]] = {pool: [] for pool in Pool}
    if not spool.rendered and size >= _LEAST_BYTES and held_bytes >= _LEAST_MEASURED:
        spool.further_rules = True
        spool.suits_slots = size >= _LEAST_FOR_SLOTS and held_bytes >= _FEWEST_HELD_OUT
        pages = _stream_pages(spool, size, held_bytes)
    elif size:
        pages[Pool.ASSIGN] = _whole_pages(spool, 0, size)
        if spool.rendered and len(held) > 1:
            pages[Pool.REPORT] = _whole_pages(spool, size, size + held_bytes)
    return Division(pages, starts, structs.replace(account, left_out=left_out), sides)


def _drawn_ends(spool: Spool) -> tuple[NDArray[np.uint64], _Ends]:
    """Return the hashes of a site's long plain documents, and their last tenths; of many, the texts of only some."""
    longs = all_entries(spool, lambda entries: is_plain(entries) & (entries["size"] > _LONG_AT_SITE))
    kept: dict[int, int] = {}
    ends: dict[int, Span] = {}
    for offset, size, key in longs[["offset", "size", "hash"]].tolist():
        start, stop = _trimmed(spool, offset + len(START), offset + size)
        if stop - start > _LONG_AT_SITE:
            end = min((stop - start) // HELD_OUT_PART, HELD_OUT_BYTES[1])
            cut = _cut(spool.read, stop - end, end // 4)
            kept[offset], ends[key] = cut - offset, (cut, stop)
    books = sorted(ends)
    sizes = np.cumsum([ends[key][1] - ends[key][0] for key in books])
    measured = books[: np.searchsorted(sizes, HELD_OUT_BYTES[1]) + 1]
    texts = [START + spool.read(start, stop - start) for start, stop in map(ends.__getitem__, measured)]
    return np.array(books, np.uint64), _Ends(kept, texts, measured)


def _trimmed(spool: Spool, start: int, stop: int) -> Span:
    """Return bytes [start, stop) without the white space at their ends, in which the copies of a document differ."""
    reach = min(stop - start, _PAGE_BYTES[1])
    head, tail = spool.read(start, reach), spool.read(stop - reach, reach)
    return start + reach - len(head.lstrip()), stop - reach + len(tail.rstrip())


def _choose_held_out(spool: Spool) -> tuple[Entries, int]:
    """Return the documents on which the validator measures, in their order, and the bytes that are wanted of them.

    They are the different documents with the lowest split and hash, so the order of the documents does not matter.
    Those that are long beside the whole text come last.
    """
    long = _long(spool)
    best: Entries = np.empty(0, dtype=ENTRY)
    for _, entries in spool.entries():
        ranked = np.concatenate([best, entries[entries["size"] > 0]])
        ranked = ranked[np.lexsort((ranked["hash"], ranked["size"] > long, ranked["split"]))]
        firsts = np.sort(np.unique(ranked["hash"], return_index=True)[1])
        best = first_bytes(ranked[firsts], HELD_OUT_PART * HELD_OUT_BYTES[1])
    split = best["split"][0]
    there = int(best["size"][best["split"] == split].sum())
    least = HELD_OUT_BYTES[0]
    if spool.further_rules:
        fewest = _FEWEST_HELD_OUT if spool.suits_slots else _LEAST_END
        least = min(least, max(int(best["size"].sum()) // _SMALL_PART, fewest))
    if spool.has_own_validation:
        least = min(least, _FEWEST_HELD_OUT)
    wanted = min(max(least, there // HELD_OUT_PART if split == Split.TRAIN else there), HELD_OUT_BYTES[1])
    return first_bytes(best, wanted), wanted


def _long(spool: Spool) -> int:
    """Return the size above which a document is long beside the whole text; the further rules raise it."""
    long = min(spool.size // HELD_OUT_PART, HELD_OUT_BYTES[1]) // 2
    return max(long, HELD_OUT_BYTES[0]) if spool.further_rules else long


def _with_ends(spool: Spool, chosen: Entries, wanted: int) -> tuple[Entries, _Ends]:
    """Let each long document give its share of the held-out text from its end, so that no book is held out whole.

    Returns those of `chosen` that are still held out, and the ends.
    """
    named, limit = chosen[chosen["split"] != Split.TRAIN], _long(spool)
    missing = wanted - int(named["size"].sum())
    longs, short_bytes = np.empty(0, dtype=ENTRY), 0
    for _, entries in spool.entries():
        training = entries[entries["split"] == Split.TRAIN]
        longs = np.concatenate([longs, training[training["size"] > limit]])
        short_bytes += int(training["size"][training["size"] <= limit].sum())
    longs = longs[~np.isin(longs["hash"], named["hash"])]
    if missing <= 0 or not len(longs):
        return chosen, _NO_ENDS
    firsts = np.sort(np.unique(longs["hash"], return_index=True)[1])
    total = short_bytes + int(longs["size"][firsts].sum())
    shorts = chosen[(chosen["split"] == Split.TRAIN) & (chosen["size"] <= limit)]
    shorts = shorts[np.cumsum(shorts["size"]) <= missing * short_bytes // total]
    return np.concatenate([named, shorts]), _ends_of(spool, longs, lambda size: missing * size // total)


def _ends_of(spool: Spool, books: Entries, wanted: Callable[[int], int]) -> _Ends:
    """Cut the ends off long documents. `wanted`: the size of a document -> about that of its end, in bytes."""
    kept = {}
    for offset, size in books[["offset", "size"]].tolist():
        end = min(max(wanted(size), _LEAST_END), size // 2)
        kept[offset] = _cut(spool.read, offset + size - end, end // 4) - offset
    firsts = np.sort(np.unique(books["hash"], return_index=True)[1])
    different = books[firsts][["offset", "size"]].tolist()
    texts = [START + spool.read(offset + kept[offset], size - kept[offset]) for offset, size in different]
    return _Ends(kept, texts, books["hash"][firsts].tolist())


def _held_part(spool: Spool, entry: np.void, wanted: int) -> bytes:
    """Read a chosen document; of one that nobody trains on, which may be huge, only more than is wanted."""
    size = int(entry["size"])
    return spool.read(int(entry["offset"]), size if entry["split"] == Split.TRAIN else min(size, 2 * wanted))


def _keep_training(
    spool: Spool,
    chosen: Entries,
    ends: _Ends,
    *,
    cut: bool,
    relatives: Collection[int] = (),
) -> tuple[int, dict[str, int], Account, Sides]:
    """Move the documents for training to the start of the spool; return their bytes, and the rest of a `Division`.

    `cut`: whether the last of the `chosen` documents is held out only in part.
    `relatives`: the hashes of further documents that are left out.
    """
    if spool.split == NO_SPLIT:
        chosen = chosen[:0]
        ends = _NO_ENDS
    named = [entries["hash"][entries["split"] != Split.TRAIN] for _, entries in spool.entries()]
    barred = np.unique(np.concatenate([chosen["hash"], *named, np.fromiter(relatives, np.uint64)]))
    size = trained = empty = candidates = 0
    parts = []
    before, after = np.array([*spool.starts.values()]), np.zeros(len(spool.starts), dtype=np.int64)
    for _, entries in spool.entries():
        training = entries[(entries["size"] > 0) & (entries["split"] == Split.TRAIN)]
        kept = training[~_among(training["hash"], barred)]
        shortened = np.isin(kept["offset"], [*ends.kept])
        kept["size"][shortened] = [ends.kept[offset] for offset in kept["offset"][shortened].tolist()]
        after += np.cumsum([0, *kept["size"].tolist()])[np.searchsorted(kept["offset"], before)]
        size = _move(spool, kept, size)
        parts.append(kept)
        trained, candidates = trained + len(kept), candidates + len(training)
        empty += int((entries["size"] == 0).sum())
    copies = candidates - trained - int((chosen["split"] == Split.TRAIN).sum())
    held_out = spool.documents - empty - trained - copies
    note = "the beginning of one long document is held out, and its rest is trained on" if cut else ""
    if ends.texts:
        whose = "one long document" if len(ends.texts) == 1 else f"{len(ends.texts):,} long documents"
        note = f"{sum(map(len, ends.texts)):,} bytes at the end of {whose} are held out; --data.held_out names files"
    account = _account(spool, trained + cut, held_out - cut, {EMPTY: empty, COPIES: copies}, note)
    return size, dict(zip(spool.starts, after.tolist(), strict=True)), account, _sides(spool, parts, chosen, ends)


def _move(spool: Spool, entries: Entries, place: int) -> int:
    """Copy documents to `place`, which is not behind the first; return where they end."""
    starts, stops = entries["offset"], entries["offset"] + entries["size"]
    apart = np.flatnonzero(starts[1:] != stops[:-1])  # neighbours are copied together
    for start, stop in zip([*starts[:1], *starts[apart + 1]], [*stops[apart], *stops[-1:]], strict=True):
        for offset in range(start, stop, _COPY_BYTES):
            part = memoryview(spool.read(offset, min(_COPY_BYTES, int(stop) - offset)))
            while part:
                written = os.pwrite(spool.text.fileno(), part, place)
                part, place = part[written:], place + written
    return place


def _pages(spool: Spool, start: int, stop: int, count: int) -> list[Span]:
    """Cut bytes [start, stop) into `count` pages of about equal size."""
    size = stop - start
    cuts = (_cut(spool.read, start + page * size // count, size // count // 4) for page in range(1, count))
    return list(pairwise([start, *cuts, stop]))


def _cut(read: Callable[[int, int], bytes], place: int, reach: int) -> int:
    """Return the first break of the best kind within `reach` bytes from `place`."""
    near = read(place, reach)
    return place + next((found.start() for pattern in _BREAKS if (found := pattern.search(near))), 0)


def _among(hashes: NDArray[np.uint64], barred: NDArray[np.uint64]) -> Mask:
    """Return which `hashes` are in the sorted array `barred`."""
    found: Mask = np.searchsorted(barred, hashes, "left") < np.searchsorted(barred, hashes, "right")
    return found


def _account(spool: Spool, trained: int, held_out: int, left_out: Mapping[str, int], note: str = "") -> Account:
    return Account(
        trained=trained,
        held_out=held_out,
        left_out={**left_out, IN_COPIED_FILE: spool.copied, **spool.left_out},
        readings={how: len(paths) for how, paths in spool.readings.items()},
        sheets=spool.sheets,
        held_out_files=spool.held_out_files,
        left_out_files=spool.left_out_files,
        note=note,
        unread=dict(spool.unread),
        changes=dict(spool.changes),
        titles=spool.titles,
    )
