"""The display of `fedgpt2 join`: a few lines on the run and on this machine's part in it, redrawn in place."""

import time
from collections.abc import Iterator

from rich.console import Console, Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from fedgpt2.errors import printable
from fedgpt2.protocol.news import NEWS_SECONDS, News
from fedgpt2.reporting.observe.display import BAR_WIDTH, Display
from fedgpt2.reporting.observe.formatting import count, duration, loss
from fedgpt2.reporting.observe.lines import speedup_line
from fedgpt2.reporting.observe.miner_lines import (
    MinerScreen,
    concern_line,
    credit_line,
    help_line,
    helps,
    own_loss_line,
    pause_line,
)
from fedgpt2.terminal import escaped
from fedgpt2.units import volume

_SILENCE = 2 * NEWS_SECONDS  # after which the figures count as old


class MinerDisplay(Display, MinerScreen):
    """Shows the latest news. Notices are printed above them, and the routine of the rounds is left out."""

    def __init__(self, console: Console) -> None:
        Display.__init__(self, console)
        MinerScreen.__init__(self, self._unprinted.append)
        self._news: News | None = None
        self._heard = 0.0  # when they came, by the monotonic clock
        self._activity = ""
        self._has_left = False

    def waiting(self, message: str) -> None:
        """Show the message until the round goes on."""
        self._activity = escaped(message)

    def waited(self, message: str) -> None:
        """Take the message away, unless another one has replaced it."""
        if self._activity == escaped(message):
            self._activity = ""

    def routine(self, line: str) -> None:
        """Note that the round goes on."""
        del line
        self._activity = ""

    def stopped(self) -> None:
        """Keep only the figures that stay true."""
        self._has_left = True

    def news(self, news: News) -> None:
        """Replace the figures."""
        self._heard = time.monotonic()
        self._news = news

    def render(self) -> RenderableType:
        """Return everything to be shown."""
        if self._news is None:
            return Text(self._activity, style="cyan")
        return Group(*(line for line in self._lines(self._news) if line))

    def _lines(self, news: News) -> Iterator[RenderableType]:
        model = f"  {printable(news.title)}, {count(news.parameters)} parameters" if news.title else ""
        yield Text.assemble(("Federated GPT2", "bold"), (model, "dim"))
        yield _progress(news)
        yield Text(own_loss_line(news))
        yield Text(credit_line(news))
        yield Text(concern_line(news), style="yellow")
        silence = time.monotonic() - self._heard
        if news.state == "ended":
            yield Text("the run has ended; thank you", style="green")
        elif self._has_left:
            yield Text("this machine has left the run; the same command joins again")
        elif news.state == "stopped":
            yield Text("the run was stopped; this miner waits until it resumes (Ctrl-C to leave)", style="yellow")
        elif silence > _SILENCE:
            yield Text(f"no news from the validator for {duration(silence)}", style="yellow")
        else:
            yield Text(help_line(news), style="green" if helps(news) else "yellow")
            if news.speedup:
                yield Text(speedup_line(news.speedup, news.token_factor), style="dim")
            if news.bytes_down:
                yield Text(f"last round: {volume(news.bytes_down)} received, {volume(news.bytes_up)} sent", style="dim")
            yield Text(pause_line(news) or printable(news.stall), style="yellow")
            yield Text(self._activity, style="cyan")


def _progress(news: News) -> RenderableType:
    cells: list[RenderableType] = [Text(f"round {news.round}" if news.round else "first round", style="bold")]
    if news.progress is not None:
        cells.append(ProgressBar(total=1.0, completed=news.progress, width=BAR_WIDTH))
    if news.tokens:  # a protected run counts none
        cells.append(Text(f"{count(news.tokens)} tokens"))
    if news.seconds_left is not None:
        cells.append(Text(f"{duration(news.seconds_left)} left"))
    if news.val_loss is not None:
        cells.append(Text(f"validation loss {loss(news.val_loss)}"))
    grid = Table.grid(padding=(0, 2))
    grid.add_row(*cells)
    return grid
