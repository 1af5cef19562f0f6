"""The shapes of the fast way's passes: which suit the data, and which of them a card can keep as graphs. No torch.

A graph keeps the memory of its pass for good. So it may take only a share of what is free, and a step that needs more
is divided into smaller passes. The needs are measured, in the passes that precede each capture.
"""

from collections.abc import Sequence

from fedgpt2.batch import Batch
from fedgpt2.model.packing import Census, Layout

_USUAL_PASS = 8192  # tokens
_USUAL_SHARE = 0.5  # of the free memory; evaluations, the optimizer and unusually long sequences need the rest
_LARGER_SHARE = 0.25  # for larger passes, which gain little
_SMALL_PASS = 2048  # tokens; a graph does not make up for smaller ones
_FIRST_BATCHES = 8  # that are all counted; later ones only if their number is a power of two
_OUTGROWN = 1.25  # times the documents or keys of a shape, at which little of its margin is left


class Layouts:
    """Follows the batches of one length, since the first ones may be too small to show what the data is like."""

    def __init__(self, seq_len: int, most: int, *, is_masked: bool) -> None:
        """`most`: the tokens of the largest pass."""
        self._sizes = seq_len, most
        self._is_masked = is_masked
        self._census = Census()
        self._batches = 0
        self._layout: Layout | None = None

    def fitting(self, batch: Batch) -> Layout:
        """Return the shapes for `batch`. They change only if the data has outgrown them, as that costs new graphs."""
        self._batches += 1
        if self._layout is None or self._batches <= _FIRST_BATCHES or self._batches.bit_count() == 1:
            layout = Layout.fitting(self._census.add(batch), *self._sizes, is_masked=self._is_masked)
            if self._layout is None or _outgrows(layout, self._layout):
                self._layout = layout
        return self._layout


def _outgrows(new: Layout, old: Layout) -> bool:
    wanted, present = new.shapes[-1], old.shapes[-1]
    documents = wanted.documents / wanted.tokens > _OUTGROWN * present.documents / present.tokens
    return documents or wanted.keys / wanted.tokens > _OUTGROWN * present.keys / present.tokens


def up_to(layout: Layout, tokens: int) -> Layout:
    """Return the shapes with at most so many `tokens`, or up to the first that holds a whole sequence."""
    least = next(shape.tokens for shape in layout.shapes if shape.tokens >= layout.longest)
    return Layout(tuple(shape for shape in layout.shapes if shape.tokens <= max(tokens, least)))


class Peaks:
    """The most memory that passes have taken, by their tokens."""

    def __init__(self) -> None:
        self.measured: dict[int, int] = {}

    def largest_pass(self, sizes: Sequence[int], plain: int, free: int) -> int:
        """Return the largest of `sizes` that should fit as a graph; if only small ones do, `plain`, which is eager's.

        `free`: the bytes that the device has for graphs. All sizes are in tokens.
        """
        fitting = [size for size in sizes if self.measured and self._estimate(size) <= _room(size, free)]
        unreplayed = max((size for size in sizes if size <= plain), default=plain)
        return max(fitting) if fitting and max(fitting) >= min(unreplayed, _SMALL_PASS) else unreplayed

    def fits(self, tokens: int, free: int) -> bool:
        """Whether a pass of this size has been measured, and may be a graph."""
        return tokens in self.measured and self._estimate(tokens) <= _room(tokens, free)

    def _estimate(self, tokens: int) -> float:
        """Return the bytes of a pass. Smaller passes give an upper bound, since some memory is the same for all.

        That bound also corrects a measurement to which another thread has added.
        """
        is_known = tokens in self.measured
        return tokens * min(peak / size for size, peak in self.measured.items() if size <= tokens or not is_known)


def _room(tokens: int, free: int) -> float:
    return free * (_USUAL_SHARE if tokens <= _USUAL_PASS else _LARGER_SHARE)
