"""Choose what is held out of a data set with conversations, as spec/data.md defines it."""

from collections.abc import Callable
from dataclasses import dataclass, field, replace

import numpy as np
from numpy.typing import NDArray

from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.held_out_rows import HELD_OUT_SHARE, SplitRule
from fedgpt2.data.preparation.spool import ENTRY, Entries, Spool
from fedgpt2.data.reading_rules import (
    SPLIT_BY_KIND,
    SPLIT_BY_QUESTION,
)

HELD_OUT_BYTES = (16 << 10, 4 << 20)  # the least, which is also the size of a short book, and the most
HELD_OUT_PART = 10  # one in so many bytes or conversations
_MIN_DIVIDED = 640  # bytes of a plain document that can spare its end
DRAWN_BELOW = int(HELD_OUT_SHARE * 2**64)
_RANKED_BYTES = HELD_OUT_PART * HELD_OUT_BYTES[1]

Mask = NDArray[np.bool_]


@dataclass(frozen=True)
class HeldOut:
    """The documents of a spool that are not trained on, beside their exact copies."""

    whole: Entries
    books: Entries = field(default_factory=lambda: np.empty(0, ENTRY))  # plain documents that give only their end
    share: float = 0.0  # of each book's bytes
    relatives: frozenset[int] = frozenset()  # hashes of training conversations that share an exchange with `whole`

    def is_like(self, other: "HeldOut") -> bool:
        """Whether it holds out the same as `other`, which has only whole documents."""
        return not (len(self.books) or self.relatives) and np.array_equal(self.whole, other.whole)


def held_out_of(spool: Spool) -> HeldOut:
    """Return what is held out by the spool's rule, and set its `split`."""
    hashed = _by_rank(spool)
    chosen = _by_kind(spool, hashed)
    if not chosen.is_like(hashed):
        spool.split = spool.split or SPLIT_BY_KIND
    if spool.rule is SplitRule.TEXT:
        return chosen
    spool.split = SPLIT_BY_QUESTION
    if spool.rule is SplitRule.SITE:
        return _at_site(spool, chosen)
    draws = _draws(spool, chosen.whole)
    return replace(chosen, whole=_ranked(spool, lambda entries: np.isin(_draws(spool, entries), draws)))


def _at_site(spool: Spool, chosen: HeldOut) -> HeldOut:
    """Keep exactly the drawn conversations from training, and measure on those that have no trained relative."""
    drawn = frozenset(all_entries(spool, lambda entries: has_low_draw(spool, entries))["hash"].tolist())
    whole = np.concatenate([without_trained_relatives(spool, drawn), chosen.whole[chosen.whole["answered"] == 0]])
    return replace(chosen, whole=whole, relatives=drawn)


def without_trained_relatives(spool: Spool, drawn: frozenset[int]) -> Entries:
    """Return the first of the documents with the `drawn` hashes that have no trained relative."""
    families = spool.relatives.families()
    apart = np.fromiter((each for each in drawn if families.get(each, {each}) <= drawn), np.uint64)
    return first_bytes(_ranked(spool, lambda entries: np.isin(entries["hash"], apart)), HELD_OUT_BYTES[1])


def _draws(spool: Spool, entries: Entries) -> NDArray[np.uint64]:
    return entries["hash"] if spool.rule is SplitRule.TEXT else spool.questions(entries)


def has_low_draw(spool: Spool, entries: Entries) -> Mask:
    """Return which entries are conversations with an answer to learn, and a draw below `HELD_OUT_SHARE`."""
    found: Mask = (entries["answered"] > 0) & (_draws(spool, entries) < DRAWN_BELOW)
    return found


def _by_rank(spool: Spool) -> HeldOut:
    """Hold out the documents of the best held-out split, or else about a tenth of all; two at least, for two pools.

    Those with the lowest draws are taken, so the order of the documents does not matter. Books are taken last.
    """
    best = _ranked(spool, lambda entries: entries["size"] > 0)
    if not len(best):
        return HeldOut(best)
    split = best["split"][0]
    poor = _is_unsuited(best)
    there = int(((best["split"] == split) & (poor == poor[0])).sum())
    wanted = there // HELD_OUT_PART if split == Split.TRAIN else there
    if split == Split.TRAIN and spool.rule is not SplitRule.TEXT:
        wanted = min(int(has_low_draw(spool, best).sum()), there // 3)
    return HeldOut(best[: max(2, min(wanted, len(first_bytes(best, HELD_OUT_BYTES[1]))))])


def _by_kind(spool: Spool, hashed: HeldOut) -> HeldOut:
    """Revise the result of `_by_rank`: every kind of data gives its share, and relatives stay on one side.

    Conversations without plain text and without relatives keep that split.
    """
    named = hashed.whole[hashed.whole["split"] != Split.TRAIN]
    if len(named):  # the user has chosen them, so the training data gives way
        hashes = set(named["hash"].tolist())
        related = {each for members in spool.relatives.sharing() if members & hashes for each in members}
        return HeldOut(hashed.whole, relatives=frozenset(related - hashes))

    plain_bytes = sum(int(entries["size"][is_plain(entries)].sum()) for _, entries in spool.entries())
    answered = _ranked(spool, lambda entries: entries["answered"] > 0)
    if not plain_bytes:
        families = _in_families(spool, answered, len(hashed.whole))
        return HeldOut(families) if len(families) > 1 else hashed

    share = min(1 / HELD_OUT_PART, HELD_OUT_BYTES[1] / spool.size)
    long = max(_MIN_DIVIDED, share * plain_bytes / 2)  # such a document alone would be most of the held-out text
    books = all_entries(spool, lambda entries: is_plain(entries) & (entries["size"] > long))
    shorts = _ranked(spool, lambda entries: is_plain(entries) & (entries["size"] <= long))
    short_bytes = plain_bytes - int(books["size"].sum())
    n_shorts = _count(shorts, share * short_bytes)
    n_answered = _count(answered, share * (spool.size - plain_bytes))
    if spool.rule is not SplitRule.TEXT:
        n_answered = _count(answered, int(answered["size"][has_low_draw(spool, answered)].sum()) - 1)
    whole = np.concatenate([_in_families(spool, answered, n_answered), shorts[:n_shorts]])
    return HeldOut(whole, books, share) if len(whole) + len(np.unique(books["hash"])) > 1 else hashed


def first_bytes(entries: Entries, size: int) -> Entries:
    """Return the fewest first documents that have `size` bytes together; all if they have less."""
    return entries[: np.searchsorted(np.cumsum(entries["size"], dtype=np.int64), size) + 1]


def _count(ranked: Entries, size: float) -> int:
    """Return how many documents of one kind are held out for `size` bytes. Most of a rare kind stay for training."""
    return min(len(first_bytes(ranked, int(size))), len(ranked) // 3)


def _in_families(spool: Spool, ranked: Entries, wanted: int) -> Entries:
    """Return about `wanted` of the first `ranked` conversations, each with all its relatives."""
    families = spool.relatives.families()
    max_family = max(wanted, len(ranked) // 4)
    taken: set[int] = set()
    for conversation in ranked["hash"].tolist():
        family = families.get(conversation, {conversation})
        if len(taken) < wanted and len(family) <= max_family:
            taken |= family
    hashes = np.fromiter(taken, np.uint64)
    return _ranked(spool, lambda entries: np.isin(entries["hash"], hashes))


def _ranked(spool: Spool, is_wanted: Callable[[Entries], Mask]) -> Entries:
    """Return the different wanted documents in the order in which they are held out; of very many, the first."""
    best: Entries = np.empty(0, dtype=ENTRY)
    for _, entries in spool.entries():
        ranked = np.concatenate([best, entries[is_wanted(entries)]])
        ranked = ranked[np.lexsort((ranked["hash"], _draws(spool, ranked), ranked["split"], _is_unsuited(ranked)))]
        ranked = ranked[np.sort(np.unique(ranked["hash"], return_index=True)[1])]
        best = ranked[: max(2, len(first_bytes(ranked, _RANKED_BYTES)))]
    return best


def all_entries(spool: Spool, is_wanted: Callable[[Entries], Mask]) -> Entries:
    """Return the wanted entries of the spool's index, in its order."""
    return np.concatenate([entries[is_wanted(entries)] for _, entries in spool.entries()])


def is_plain(entries: Entries) -> Mask:
    """Return which entries are plain text in a file for training."""
    found: Mask = (entries["answered"] == 0) & (entries["size"] > 0) & (entries["split"] == Split.TRAIN)
    return found


def _is_unsuited(entries: Entries) -> Mask:
    is_book = is_plain(entries) & (entries["size"] > HELD_OUT_BYTES[0])
    found: Mask = is_book | (entries["answered"] < 0)
    return found
