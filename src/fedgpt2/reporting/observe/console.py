"""The live console, which shows progress, losses, miners and traffic, and is redrawn in place."""

import math
import re
import sys
import threading
import time
from collections import deque
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path

import msgspec
from rich.cells import cell_len
from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.console_totals import Board, MinerStats, totals_of
from fedgpt2.reporting.observe.display import BAR_WIDTH, Display
from fedgpt2.reporting.observe.formatting import duration, loss
from fedgpt2.reporting.observe.lines import (
    baselines_line,
    closing_line,
    data_words,
    length_words,
    model_words,
    pace,
    plan_line,
    speedup_line,
    stall_line,
    step_line,
)
from fedgpt2.reporting.observe.loss_chart import legend, loss_chart
from fedgpt2.reporting.observe.miner_names import short_key
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.reporting.observe.site_rows import SiteRow
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.run.rounds_file import read_losses, read_results
from fedgpt2.terminal import escaped
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

_CHART_HEIGHT = 10
_LEAST_CHART = 4  # lines; if fewer are free, no chart is drawn
_CHART_WIDTH = 78
_MOST_CONCERNS = 3  # that get a line; the table shows all miners
_WORDS = ("miner", "machine", "site", "hotkey", "now", "refusals")  # columns that are not numbers
_DROPPED_FIRST = (
    "down",
    "up",
    "seconds",
    "tokens",
    "hotkey",
    "failed",
    "refused",
    "refusals",
    "admitted",
    "rating",
    "verified",
    "share",
    "val at first",
)
_COMMAND = re.compile(r"(fedgpt2( [a-z]+)+ --|fedgpt2 evidence |chmod 600 )")
_MOST_COMMANDS = 20
_GAP = 2  # spaces between columns
_COLOURS = {"admitted": "green", "refused": "red", "failed": "yellow", "awaited": "cyan", "suspended": "yellow"}
_CALM_WORDS = {"admitted": "helping", "failed": "no answer", "no order": "idle", "on probation": "idle"}


class Live(Display, Observer):
    """Shows a run on a terminal, redrawn in place."""

    def __init__(self, console: Console) -> None:
        super().__init__(console)
        self.board = Board()
        self._announced: list[int] = []  # columns of each line above the display
        self._commands: deque[str] = deque(maxlen=_MOST_COMMANDS)  # the last notices with a command
        self._began = time.monotonic()
        self._lock = threading.Lock()

    def opened(self, start: RunStart) -> None:
        """Show the round after which the run goes on."""
        with self._lock:
            self.board.opened(start)

    def prolonged(self, seconds: float) -> None:
        """Show the longer time."""
        with self._lock:
            self.board.prolonged(seconds)

    def started(self, start: RunStart) -> None:
        """Show the model and the settings of the run."""
        with self._lock:
            self.board.started(start)
        if start.resumed_after and not self.board.train:
            threading.Thread(target=self._recall, args=(start,), name="earlier losses", daemon=True).start()

    def _recall(self, start: RunStart) -> None:
        try:
            earlier = read_losses(Path(start.run_dir), start.resumed_after)
            miners = totals_of(read_results(Path(start.run_dir), start.resumed_after))
        except (OSError, msgspec.DecodeError) as error:
            self.notice(f"earlier rounds are not shown: {error}")
            return
        with self._lock:
            self.board.recall(earlier)
            self.board.recall_miners(miners)

    def waiting(self, message: str) -> None:
        """Show what the run waits for."""
        self.board.waiting(message)

    def round_done(self, record: RoundRecord) -> None:
        """Add the round to the totals shown."""
        with self._lock:
            self.board.round_done(record)

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Show the loss in the header and the chart."""
        with self._lock:
            self.board.evaluated_at_stop(number, loss)

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Show the other miners as away."""
        with self._lock:
            self.board.miners_connected(hotkeys)

    def notice(self, line: str) -> None:
        """Show the notice below the miners, until newer ones replace it; announce one with a command, once."""
        with self._lock:
            if not _COMMAND.search(line):
                self.board.notice(line)
            elif line not in self._commands:  # the display would break the command into lines that cannot be pasted
                self._commands.append(line)
                self.announce(self.board.names.within(line))

    def explain(self, line: str) -> None:
        """Show the line as a notice, unless the run is among friends."""
        with self._lock:
            self.board.explain(line)

    def detail(self, line: str) -> None:
        """Leave the line out."""

    def announce(self, line: str) -> None:
        """Print the line above the display, which leaves room for it; unbroken, so that it can be copied."""
        self._announced += map(cell_len, line.splitlines())
        self._unprinted.append(line)

    def example(self, text: str) -> None:
        """Print the example above the display."""
        self.announce(f"example: {text}")

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Show the miner by its name."""
        with self._lock:
            self.board.named(hotkey, name)

    def finished(self, end: RunEnd) -> None:
        """Show the miners' places, the run directory, the peak memory and the mean time of each phase of a round."""
        with self._lock:
            self.board.finished(end)

    def render(self) -> RenderableType:
        """Return everything to be shown."""
        with self._lock:
            return Group(*self._parts())

    def _parts(self) -> list[RenderableType]:
        """Return the parts of the screen, top to bottom; old notices are left out if the chart needs their lines."""
        board, width = self.board, self._console.width
        top = [_heading(board), _progress(board, time.monotonic() - self._began, width)]
        top += [line for line in (_losses(board, width), _baselines(board)) if line]
        if board.last and not board.is_calm and (plan := plan_line(board.last)):
            top.append(Text(plan, style="dim"))
        if gain := board.progress.gain:
            top.append(Text(speedup_line(gain.speedup, gain.token_factor), style="dim"))
        if stall := stall_line(board.progress, board.idle_seconds):
            top.append(Text(stall, style="yellow"))
        if board.start.among_friends:
            listed = list(board.concerns.items())[:_MOST_CONCERNS]
            top += [Text(f"{board.names.label(hotkey)}: {why}", style="yellow") for hotkey, why in listed]
        awaited = board.awaited
        top.append(Text(escaped(board.state, keep="\n"), style="cyan"))
        if board.end:
            top.append(Text(escaped(closing_line(board.end, board.times, among_friends=board.start.among_friends))))
        top += [Text(bar, style="dim", no_wrap=True) for stream in self._streams if (bar := stream.bar)]
        miners = self._miners(self._room(*top), awaited)
        notices = [Text(escaped(board.names.within(line), keep="\n"), style="dim") for line in board.notices]
        while (room := self._room(*top, *miners, *notices)) < _LEAST_CHART and notices:
            notices.pop(0)
        chart = [_chart(board, width, min(room, _CHART_HEIGHT))] if board.train and room >= _LEAST_CHART else []
        return [*top, *chart, *miners, *notices]

    def _miners(self, room: int, awaited: Collection[str]) -> list[RenderableType]:
        """Return the table of the best miners that fit into `room` lines, and a line that counts the others."""
        sites = len(self.board.start.sites)
        total = sites or len(self.board.miners)
        if total == 1 and self.board.is_calm and not sites:  # the host trains alone
            return []
        most = total if total < room else max(1, room - 2)
        table = [miners_table(self.board, self._console.width, most, awaited)] if total else []
        return [*table, Text(f"and {total - most} more", style="dim")] if most < total else [*table]

    def _room(self, *parts: RenderableType) -> int:
        """Return how many lines of the terminal are free below `parts`; announced lines get up to half of all."""
        width, height = self._console.size
        above = sum(max(1, math.ceil(columns / width)) for columns in self._announced)
        return height - min(above, height // 2) - len(self._console.render_lines(Group(*parts), pad=False))


def _heading(board: Board) -> RenderableType:
    start = board.start
    text = Text("Federated GPT2", style="bold")
    if start.model and board.has_started:
        size = f"  {model_words(start)}  {data_words(start)}  {length_words(start)}"
        text.append(escaped(size), style="dim")
    return text


def _progress(board: Board, seconds: float, width: int) -> RenderableType:
    """Return the round, the bar, the time and the pace, which gets a line of its own if `width` is too small."""
    number, rounds = board.round, board.start.rounds
    grid = Table.grid(padding=(0, 2))
    title = f"round {number}{f' of {rounds}' if rounds >= max(1, number) else ''}"
    cells: list[RenderableType] = [Text(title, style="bold")]
    if (done := board.progress.done) is not None:
        cells.append(ProgressBar(total=1.0, completed=done, width=BAR_WIDTH))
    trained = [] if board.start.tokens or not board.progress.tokens else [f"{board.progress.tokens:,} tokens"]
    cells.append(Text(duration(seconds)))
    figures = Text("  ".join([*trained, *pace(board)]), style="dim")
    taken = len(title) + (0 if done is None else BAR_WIDTH) + len(duration(seconds)) + _GAP * len(cells)
    if taken + len(figures) > width:
        grid.add_row(*cells)
        return Group(grid, figures)
    grid.add_row(*cells, figures)
    return grid


def _losses(board: Board, width: int) -> Text:
    train = board.train[-1][1] if board.train else None
    held_out = board.held_out[-1][1] if board.held_out else board.initial_loss
    text = Text()
    for name, value, style in (("train", train, "cyan"), ("val", held_out, "green")):
        if value is not None:
            text.append(f"{name} ", style="dim").append(f"{loss(value)}  ", style=style)
    if held_out is not None and not board.held_out:
        text.append("(before training)  ", style="dim")
    if board.bits_per_byte:
        text.append(f"{board.bits_per_byte:.3f} bits/byte  ", style="dim")
    traffic = f"down {volume(board.bytes_down)}  up {volume(board.bytes_up)}"
    if not board.is_calm:  # a calm table has the traffic of each friend
        text.append(traffic if len(text) + len(traffic) <= width else f"\n{traffic}", style="dim")
    if board.last is not None and not board.last.applied:
        text.append(f"  {step_line(board.last)}", style="red")
    return text


def _baselines(board: Board) -> Text:
    """Return the line on the simple models; one that the first weights have beaten was never a goal."""
    first = math.inf if board.initial_loss is None else board.initial_loss
    losses = (board.start.unigram_loss, board.start.bigram_loss)
    unigram, bigram = (None if value is None or value > first else value for value in losses)
    return Text("" if unigram is None and bigram is None else baselines_line(unigram, bigram), style="dim")


def _chart(board: Board, width: int, height: int) -> RenderableType:
    lines = loss_chart(
        board.train,
        board.held_out if board.initial_loss is None else [(0, board.initial_loss), *board.held_out],
        board.start.unigram_loss,
        width=min(width, _CHART_WIDTH),
        height=height - 1,
    )
    text = Text("\n".join([*lines, legend(lines)]), no_wrap=True)
    text.highlight_regex("·", "cyan")
    text.highlight_regex("●", "bold green")
    text.highlight_regex("╌", "yellow")
    return text


def miners_table(board: Board, width: int, most: int | None = None, awaited: Collection[str] = ()) -> Table:
    """Make a table of the `most` best miners (None: all), with as many columns as fit into `width`.

    When the run is over, their places replace their ranks. `awaited`: the hotkeys for which the round waits.
    A calm board (`Board.is_calm`) gets only who helps, and how much; a run with sites their sizes and losses.
    """
    ranks = board.ranks()
    miners = sorted(
        board.miners.values(),
        key=lambda each: (board.places.get(each.hotkey, math.inf), ranks.get(each.axon, math.inf)),
    )
    if sites := board.sites:
        rows = [_site_cells(site, board, awaited) for site in sites[:most]]
        shown = _fitting(list(rows[0]), rows, width)
    elif board.is_calm:
        total = sum(map(_contributed, miners))
        miners.sort(key=_contributed, reverse=True)
        rows = [_calm_cells(miner, total, board, awaited) for miner in miners[:most]]
        shown = _fitting(list(rows[0]) if rows else [], rows, width)
    else:
        rows = [_cells(miner, ranks.get(miner.axon), board, awaited) for miner in miners[:most]]
        shown = _fitting(_informative(rows), rows, width)
    if "refusals" in shown:
        room = width - sum(_wide(name, rows) + _GAP for name in shown if name != "refusals")
        for cells in rows:
            cells["refusals"].plain = _shortened(cells["refusals"].plain, room)
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in shown:
        table.add_column(name, justify="left" if name in _WORDS else "right", no_wrap=True)
    for cells in rows:
        table.add_row(*(cells[name] for name in shown))
    return table


def _informative(rows: Sequence[Mapping[str, Text]]) -> list[str]:
    """Choose the columns that are not empty, and repeat no other."""
    verified = {cells["verified"].plain for cells in rows}
    left_out = ["tokens"] if verified - {"-", "0"} else ["verified"]  # one figure of credit
    left_out += [] if verified == {"-"} else ["rating"]
    left_out += [name for name in ("hotkey", "refusals") if not any(cells[name].plain for cells in rows)]
    return [name for name in rows[0] if name not in left_out] if rows else []


def _fitting(columns: Sequence[str], rows: Sequence[Mapping[str, Text]], width: int) -> list[str]:
    """Choose the `columns` that fit into `width`; the least important are dropped first."""
    shown = list(columns)
    for name in (each for each in _DROPPED_FIRST if each in shown):
        if sum(_wide(column, rows) for column in shown) + _GAP * (len(shown) - 1) <= width:
            break
        shown.remove(name)
    return shown


def _wide(name: str, rows: Sequence[Mapping[str, Text]]) -> int:
    """Return how many characters wide a column must be; the column `refusals` may be cut to one word."""
    cells = [cells[name].plain for cells in rows]
    pieces = " ".join(cells).split() if name == "refusals" else cells
    return max(map(cell_len, [name, *pieces]))


def _shortened(reasons: str, room: int) -> str:
    """Cut a list such as `late 3x, non_finite 1x` to the entries that fit into `room`, or else to its first word."""
    entries = reasons.split(", ")
    cuts = [", ".join([*entries[:kept], "…"]) for kept in range(len(entries) - 1, 0, -1)]
    return next((text for text in (reasons, *cuts) if cell_len(text) <= room), reasons.partition(" ")[0])


def rank_key(miner: MinerStats) -> int:
    """Sort key: the rank; miners without a rank come last."""
    return miner.last.rank if miner.last and miner.last.rank else sys.maxsize


def _rating(row: MinerRecord | None) -> str:
    if row is None or row.rating is None or row.sigma is None:
        return "-"
    return f"{row.rating:.1f}±{row.sigma:.1f}"


def _contributed(miner: MinerStats) -> int:
    """Return the miner's verified tokens; if the run does not count these, its admitted ones."""
    return miner.tokens if miner.verified is None else miner.verified


def _calm_cells(miner: MinerStats, total: int, board: Board, awaited: Collection[str]) -> dict[str, Text]:
    """Return the cells of a friend's row, by column; `total`: the tokens that all have contributed."""
    status = "awaited" if miner.hotkey in awaited else miner.now
    return {
        "machine": Text(board.names.name(miner.hotkey, miner.axon)),
        "now": Text(_CALM_WORDS.get(status, status), style=_COLOURS.get(status, "dim")),
        "tokens": Text(f"{_contributed(miner):,}"),
        "share": Text(f"{_contributed(miner) / total:.0%}" if total else "-"),
        "down": Text(volume(miner.bytes_down)),
        "up": Text(volume(miner.bytes_up)),
        "seconds": Text(f"{miner.seconds:.2f}"),
    }


def _site_cells(site: SiteRow, board: Board, awaited: Collection[str]) -> dict[str, Text]:
    """Return the cells of a site's row, by column."""
    orders = [miner for miner in board.miners.values() if miner.hotkey == site.hotkey]
    unknown = "at home" if site.keeps_losses else "only trains" if site.only_trains else ""
    is_away = not board.end and board.present is not None and site.hotkey not in board.present
    is_protected = bool(board.start.protected_epochs)
    first = {} if site.keeps_losses else {"val at first": Text(loss(site.initial_loss), style="dim")}
    return {
        "site": Text(board.names.name(site.hotkey)),
        "now": Text("awaited" if site.hotkey in awaited else "away" if is_away else "", style=_COLOURS["awaited"]),
        board.start.site_units: Text(f"{'about ' * is_protected}{site.sequences:,}"),
        "share": Text(f"{site.share:.1%}"),
        **first,
        "val": Text(unknown, style="dim") if unknown else Text(loss(site.loss), style="green"),
        "down": Text(volume(sum(miner.bytes_down for miner in orders))),
        "up": Text(volume(sum(miner.bytes_up for miner in orders))),
    }


def _cells(miner: MinerStats, rank: int | None, board: Board, awaited: Collection[str]) -> dict[str, Text]:
    """Return the cells of a miner's row, by column."""
    position = board.places.get(miner.hotkey) if board.places else rank
    status = "awaited" if miner.hotkey in awaited else miner.now
    verified = miner.verified
    reasons = ", ".join(f"{reason} {times}x" for reason, times in miner.reasons.most_common())
    label = board.names.label(miner.hotkey, miner.axon)
    key = short_key(miner.hotkey)
    return {
        "place" if board.places else "rank": Text(str(position or "-")),
        "miner": Text(label),
        "hotkey": Text("" if key in label else key),
        "now": Text(status, style=_COLOURS.get(status, "dim")),
        "verified": Text("-" if verified is None else f"{verified:,}"),
        "rating": Text(_rating(miner.last)),
        "admitted": Text(str(miner.statuses["admitted"])),
        "refused": Text(str(miner.statuses["refused"])),
        "failed": Text(str(miner.statuses["failed"])),
        "tokens": Text(f"{miner.tokens:,}"),
        "down": Text(volume(miner.bytes_down)),
        "up": Text(volume(miner.bytes_up)),
        "seconds": Text(f"{miner.seconds:.2f}"),
        "refusals": Text(reasons, style="red"),
    }
