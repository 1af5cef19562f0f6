"""Let attacks and behaviours, which handle arrays of token ids, work in runs with masks."""

from collections.abc import Sequence

from fedgpt2.batch import Batch, BatchLike

__all__ = ["with_marks"]


def with_marks(windows: BatchLike, assigned: Sequence[Batch]) -> Batch:
    """Give each row that is an `assigned` sequence, or the beginning of one, that one's loss mask and boundaries.

    Other rows are plain text. A `Batch` is returned as it is.
    """
    if isinstance(windows, Batch) or not assigned[0].is_masked:
        return Batch.of(windows)
    plain = Batch(windows)
    known = Batch.join(assigned).prefix(plain.seq_len)
    rows = {tuple(tokens): row for row, tokens in enumerate(known.tokens.tolist())}
    found = [rows.get(tuple(tokens)) for tokens in windows.tolist()]
    return Batch.join([plain[[i]] if row is None else known[[row]] for i, row in enumerate(found)])
