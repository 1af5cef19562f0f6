"""What the owner of a site is told when it starts, and when it has got the model. No I/O."""

from pathlib import Path

from fedgpt2.config import DataSource, Privacy
from fedgpt2.config.data import OF_COLUMNS
from fedgpt2.config.site_terms import SharedNoise
from fedgpt2.data.sites.own_data import exposure
from fedgpt2.protocol.news import News
from fedgpt2.reporting.observe.formatting import loss
from fedgpt2.terminal import shell_command

_READING = (*OF_COLUMNS, "format", "encoding", "sheet", "roles", "held_out", "revision", "person", "record")


def first_lines(data: DataSource, privacy: Privacy, terms: SharedNoise, log: Path) -> list[str]:
    """Say what a site agrees to by naming its `data`."""
    sent = "gradients and a count, both with noise" if privacy.is_on else "gradients, counts and losses"
    return [
        f"this machine trains on {data.source} for one run, and sends {sent}; {log} lists them",
        exposure(privacy, data, terms.most_hostile),
    ]


def last_lines(data: DataSource, news: News, model: Path, *, has_questions: bool, holds_out: bool) -> list[str]:
    """Say what a site has gained from the `model` that the `news` have brought, and how to count its right answers.

    `has_questions`, `holds_out`: whether the run has read conversations from the site's `data`, and held rows out.
    """
    lines = []
    if news.own_losses:
        before, after = map(loss, news.own_losses)
        lines.append(f"on your held-out rows, the loss was {before} when you joined, and is {after} with this model")
    if has_questions:
        reading = {f"--data.{name}": getattr(data, name) or None for name in _READING}
        flags = {"--answers": True, "--model": model, "--data.source": data.source, **reading}
        command = shell_command("fedgpt2 evaluate", flags | {"--only_held_out": holds_out})
        questions = "your held-out questions" if holds_out else "these questions, or better to others,"
        lines.append(f"count its right answers to {questions} with: {command}")
    return lines
