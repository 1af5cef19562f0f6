"""What a miner reports beside its notices, and the words for the news of a run."""

from collections.abc import Callable
from pathlib import Path

from fedgpt2.errors import printable
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.news import News
from fedgpt2.reporting.observe.failure_reasons import meaning_of
from fedgpt2.reporting.observe.formatting import duration, loss, many
from fedgpt2.reporting.observe.observer import Observer

_STATES = {"running": "the run is at", "stopped": "the run was stopped after", "ended": "the run has ended after"}


class MinerScreen(Observer):
    """Shows the events of a miner. This class writes a line for each; `observe.miner_display` draws them in place."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.model: Path | None = None  # the folder of the last model that the miner has kept
        self._say = say
        self._last_news = ""
        self._has_run_ended = False

    def notice(self, line: str) -> None:
        """Show something that the operator should read."""
        self._say(line)

    def waiting(self, message: str) -> None:
        """Show what the miner has been doing for some seconds."""
        self._say(message)

    def waited(self, message: str) -> None:
        """Note that a `message` of `waiting` holds no longer."""

    def routine(self, line: str) -> None:
        """Show a step of a round that went as usual."""
        self._say(line)

    def stopped(self) -> None:
        """Show that the miner has ended without an error."""
        self._say("finished; thank you" if self._has_run_ended else "stopped")

    def run_ended(self) -> None:
        """Note that the miner is about to end because its run has."""
        self._has_run_ended = True

    def news(self, news: News) -> None:
        """Show how the run goes."""
        if (line := news_line(news)) != self._last_news:
            self._say(line)
        self._last_news = line


def news_line(news: News) -> str:
    """Describe the run and the miner's part in it in one line."""
    progress = "" if news.progress is None else f" ({100 * news.progress:.0f} %)"
    run = [f"{_STATES[news.state]} round {news.round}{progress}"]
    if news.tokens:
        run.append(f"{news.tokens:,} tokens")
    if news.state == "running" and not news.round:
        run = ["the run is in its first round"]
    if news.val_loss is not None:
        run.append(f"validation loss {loss(news.val_loss)}")
    if news.seconds_left is not None:
        run.append(f"{duration(news.seconds_left)} left")
    own = [own_loss_line(news), credit_line(news), pause_line(news) or help_line(news), concern_line(news)]
    return "; ".join(filter(None, [", ".join(run), *own]))


def own_loss_line(news: News) -> str:
    """Tell a site its own validation loss; empty if it has none yet, and at the end, when the model brings its own."""
    if news.state != "running" or not news.own_losses:
        return ""
    before, latest = map(loss, news.own_losses)
    return f"on your held-out rows, the loss has gone from {before} to {latest}"


def pause_line(news: News) -> str:
    """Say that a run with sites cannot go on without some of them; empty if it can."""
    if news.state != "running" or not news.awaited:
        return ""
    why = "is away or has failed" if news.awaited == 1 else "are away or have failed"
    return f"the run waits for {many(news.awaited, 'site')} that {why}"


def credit_line(news: News) -> str:
    """Say what the miner has earned; empty if the run does not count that."""
    if news.among_friends:
        return f"you have contributed {news.verified_tokens:,} tokens" if news.verified_tokens else ""
    parts = [] if news.verified_tokens is None else [f"{news.verified_tokens:,} verified tokens"]
    if news.place is not None:
        parts.append(f"place {news.place} of {news.miners} in the whole run")
    return f"you have {', '.join(parts)}" if parts else ""


def concern_line(news: News) -> str:
    """Say what the host has found wrong with a friend's work; empty if nothing. Other miners read their receipts."""
    if not (news.among_friends and news.concern):
        return ""
    return f"the host's checks of this machine: {printable(news.concern)}"


def friendly_line(receipt: Receipt) -> str:
    """Tell a friend the result of an order; empty if the work was refused or left out, which needs all details."""
    if receipt.status == "failed":
        return f"round {receipt.round} went on without this machine: {meaning_of(receipt.reason)}"
    if receipt.status != "admitted":
        return ""
    work = f"{receipt.tokens:,} tokens" if receipt.tokens else "gradient"  # a protected site states no number
    if not receipt.applied:
        return f"round {receipt.round}: the host has your {work}, but took no step"
    return f"round {receipt.round}: the model has learnt from your {work}" if receipt.weight else ""


def helps(news: News) -> bool:
    """Whether the miner's work is used and sound, in a group that is not known to be slower than one machine."""
    is_used = bool(news.share) and not news.idle and not news.concern
    return is_used and (news.speedup is None or news.speedup >= 1)


def help_line(news: News) -> str:
    """Say whether the miner's work enters the model at present; empty if the validator does not tell."""
    if news.state != "running" or news.share is None:
        return ""
    if news.idle:
        return f"this machine had no work in the last round: {printable(news.idle)}"
    if not news.share:
        return "the last rounds have used no work of this machine"
    part = f"this machine computed {100 * news.share:.3g} % of the last rounds' tokens"
    if news.speedup is None or news.concern:  # the share is also of rounds before the concern
        return part
    return f"{part}, and speeds up the run" if helps(news) else f"{part}, but one machine alone would be faster"
