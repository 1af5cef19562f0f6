"""What the owner of a site is told when it starts, and when it has got the model. No I/O."""

from pathlib import Path

from fedgpt2.config import DataSource
from fedgpt2.data.own import EXPOSURE
from fedgpt2.protocol.news import News
from fedgpt2.protocol.sites import Size
from fedgpt2.reporting.observe.text import loss
from fedgpt2.terminal import shell_command

__all__ = ["first_lines", "last_lines"]

_READING = ("column", "format", "encoding", "held_out", "revision")


def first_lines(data: DataSource, log: Path) -> list[str]:
    """Say what a site agrees to by naming its `data`."""
    return [
        f"this machine trains on {data.source} for one run, and sends gradients, counts and losses; {log} lists them",
        EXPOSURE,
    ]


def last_lines(data: DataSource, news: News, model: Path, size: Size | None) -> list[str]:
    """Say what a site has gained from the `model` that the `news` have brought, and how to count its right answers.

    `size`: what the site has declared of its `data`, if the run has asked for it.
    """
    lines = []
    if news.own_losses:
        before, after = map(loss, news.own_losses)
        lines.append(f"on your held-out rows, the loss was {before} when you joined, and is {after} with this model")
    if size and size.conversations:
        reading = {f"--data.{name}": getattr(data, name) or None for name in _READING}
        flags = {"--answers": True, "--model": model, "--data.source": data.source, **reading}
        command = shell_command("fedgpt2 evaluate", flags | {"--only_held_out": bool(size.held_out)})
        questions = "your held-out questions" if size.held_out else "these questions, or better to others,"
        lines.append(f"count its right answers to {questions} with: {command}")
    return lines
