"""Choose the sequences of the validation loss. They follow from the data, the seed and their number. Blocking."""

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch
from fedgpt2.data.corpus import Corpus, batch_of, counted_pages
from fedgpt2.data.packed import packed_batch
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS, Pool
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.reading import NO_SPLIT
from fedgpt2.data.sides import Keys, text_key
from fedgpt2.data.tokens import Tokens

__all__ = ["WHOLE_SET", "unseen_texts", "validation_batch", "validation_size"]

WHOLE_SET = 64  # sequences of a validation set that is used whole
_PASSAGE = 32  # tokens; two texts seldom share so many by chance


def validation_size(corpus: Corpus, wanted: int) -> int:
    """Return the number of sequences to measure: all of a small validation set, and else at most `wanted`."""
    candidates = _candidates(corpus)
    if candidates is None:
        return wanted
    available = len(candidates)
    return available if available <= WHOLE_SET else min(wanted, available)


def validation_batch(corpus: Corpus, count: int) -> Batch:
    """Read up to `count` validation sequences. Raises CorpusError."""
    candidates = _candidates(corpus)
    if candidates is None:
        return corpus.report_batch(corpus.manifest.seed.to_bytes(32, "little"), count)
    if not len(candidates):
        return candidates
    count = min(count, len(candidates))
    # Evenly spaced, so that each book has its share. A kind that is too rare for that still gets one sequence.
    rows = (2 * np.arange(count) + 1) * len(candidates) // (2 * count)
    has_prompt = _has_prompt(candidates)
    for kind in (has_prompt, ~has_prompt):
        if count > 1 and kind.any() and not kind[rows].any():
            rows[0] = kind.argmax()
    return candidates[rows]


def unseen_texts(corpus: Corpus) -> list[str] | None:
    """Return the held-out documents that no earlier run has trained on; None if that is true of all."""
    source = corpus.source
    if not (corpus.earlier and isinstance(source, PreparedSource)) or corpus.manifest.split == NO_SPLIT:
        return None
    rows = source.sides().held_out
    texts = source.held_out_texts()
    keys = (text_key(text.encode()) for text in texts)
    unseen = [
        text for text, key in zip(texts, keys, strict=True) if not corpus.earlier.has(rows.get(key, Keys(key, key)))
    ]
    return unseen if len(unseen) < len(texts) else None


def _candidates(corpus: Corpus) -> Batch | None:
    """Return the sequences of both held-out pools, since one may have only some of the files; None if they are many."""
    manifest = corpus.manifest
    if (unseen := unseen_texts(corpus)) is not None:
        return packed_batch(unseen, corpus.tokenizer, manifest)
    if manifest.source not in (DOCUMENTS, CONVERSATIONS):
        return None
    pages = [(pool, page) for pool in (Pool.REPORT, Pool.SCORE) for page in range(manifest.pools[pool])]
    rows = np.concatenate([corpus.page_rows(pool, page) for pool, page in pages])
    if not len(rows):
        return corpus.report_batch(bytes(32), 1)  # which says why there is none
    if not manifest.packed and manifest.split != NO_SPLIT:
        is_fresh = _trained_share(corpus, rows) < 0.5
        rows = rows[is_fresh] if is_fresh.sum() > 1 else rows
    return batch_of(manifest, rows)


def _has_prompt(batch: Batch) -> NDArray[np.bool_]:
    """Return which sequences have a conversation, [n]: a target after a token that is neither learnt nor a first."""
    if batch.learnt is None or batch.starts is None:
        return np.zeros(len(batch), np.bool_)
    return np.asarray((batch.learnt[:, 1:] & ~batch.learnt[:, :-1] & ~batch.starts[:, :-1]).any(1))


def _trained_share(corpus: Corpus, rows: Tokens) -> NDArray[np.float64]:
    """Estimate the share of each sequence of plain text that the first 4M training tokens repeat, [n].

    That happens with overlapping chunks, or with two editions of a book.
    """
    pages = counted_pages(corpus.manifest, lambda page: corpus.tokens(Pool.ASSIGN, page))
    trained = np.concatenate([_passages(Batch.of(page).tokens)[::_PASSAGE] for page in pages])
    passages = _passages(rows)
    return np.asarray(_PASSAGE * np.isin(passages, trained).sum(1) / max(_PASSAGE, passages.shape[1]))


def _passages(tokens: Tokens) -> NDArray[np.uint64]:
    """Return a hash of the passage from each position, along the last axis: the sum of the hashes of its pairs."""
    wide = tokens.astype(np.uint64)
    pairs = ((wide[..., :-1] << 32) + wide[..., 1:]) * np.uint64(0x9E3779B97F4A7C15)
    sums = np.cumsum(pairs * (pairs >> 29), axis=-1, dtype=np.uint64)
    return sums[..., _PASSAGE:] - sums[..., :-_PASSAGE]
