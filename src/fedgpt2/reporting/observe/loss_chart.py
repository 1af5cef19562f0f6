"""Draw the losses of a run as a text chart."""

from collections.abc import Sequence

Points = Sequence[tuple[int, float]]

TRAIN, HELD_OUT, UNIGRAM = "·", "●", "╌"


def loss_chart(train: Points, held_out: Points, unigram: float | None, *, width: int, height: int) -> list[str]:
    """Draw loss over rounds in `height` lines of at most `width` characters. Returns [] without points or room.

    `·` is the training loss, `●` the held-out loss, a dashed line the unigram loss. That line is left out if all
    losses are below it, as in fine-tuning, where it would flatten the curve. Of a long run, only some rounds are drawn.
    """
    columns = width - _MARGIN
    train, held_out = (_sparse(series, _A_COLUMN * max(1, columns)) for series in (train, held_out))
    points = [*train, *held_out]
    if not points or columns < 2 or height < 2:
        return []
    if unigram is not None and all(loss < unigram for _, loss in points):
        unigram = None
    losses = [loss for _, loss in points] + ([] if unigram is None else [unigram])
    low, high = min(losses), max(losses)
    span = high - low or 1.0
    first, last = min(r for r, _ in points), max(r for r, _ in points)
    grid = [[" "] * columns for _ in range(height)]

    def line_of(loss: float) -> int:
        return round((high - loss) / span * (height - 1))

    if unigram is not None:
        grid[line_of(unigram)] = [UNIGRAM] * columns
    for mark, series in ((TRAIN, train), (HELD_OUT, held_out)):
        for number, loss in series:
            column = round((number - first) / max(1, last - first) * (columns - 1))
            grid[line_of(loss)][column] = mark
    labels = {0: high, height - 1: low}
    if unigram is not None:
        labels[line_of(unigram)] = unigram
    return [f"{_label(labels.get(i))} {''.join(line).rstrip()}" for i, line in enumerate(grid)]


def legend(chart: Sequence[str]) -> str:
    """Return the line that stands below the lines of a `loss_chart`, and names the marks that occur in them."""
    drawn = "".join(chart)
    names = {TRAIN: "training loss", HELD_OUT: "validation loss", UNIGRAM: "unigram model"}
    return " " * _MARGIN + "   ".join(f"{mark} {name}" for mark, name in names.items() if mark in drawn)


def _sparse(series: Points, most: int) -> Points:
    """Choose about `most` evenly spaced points, with the first and the last, so that drawing is fast."""
    step = -(-len(series) // most)
    return [*series[:1], *series[:0:-step]] if step > 1 else series


_A_COLUMN = 8  # maximum number of points of a series per column of the chart
_MARGIN = 6  # characters of a label, such as "10.82 "


def _label(loss: float | None) -> str:
    """Format a loss in `_MARGIN` - 1 characters, with up to two decimals."""
    room = _MARGIN - 1
    if loss is None:
        return " " * room
    fitting = (text for text in (f"{loss:.2f}", f"{loss:.1f}", f"{loss:.0f}") if len(text) <= room)
    return next(fitting, f"{loss:.0e}").rjust(room)
