"""`fedgpt2 ranking`: show a run's ranking or the rounds of one miner, or compute the ranking again from the ledger."""

from collections.abc import Sequence

from fedgpt2.cli.commands import RankingSettings
from fedgpt2.cli.ranking_report import report
from fedgpt2.config import Ranking
from fedgpt2.config.flags import flags_of, suggestion
from fedgpt2.errors import UsageError
from fedgpt2.terminal import escaped

__all__ = ["changes_of", "run"]

_MEASURED = ("rule", "tokens", "audits", "proof")  # they decide what a round measures


def run(settings: RankingSettings) -> int:
    """Print the ranking; return 1 if `--replay` without `--set` computes other numbers than were recorded, else 0.

    Raises UsageError for an unknown setting, RunDirectoryError for a ledger that was edited.
    """
    changes = changes_of(settings.set)
    if settings.set and not settings.replay:
        raise UsageError("--set changes what --replay ranks by; add --replay")
    text, equal = report(settings, changes)
    print(escaped(text, keep="\n"))
    return 0 if equal else 1


def changes_of(words: Sequence[str]) -> dict[str, object]:
    """Parse the words of `--set`, such as `ranking.period=200`; returns the new values: {"period": 200}.

    Raises UsageError for anything but settings of the group `ranking`, and for those in `_MEASURED`.
    """
    flags = {flag.key: flag for flag in flags_of(Ranking(), "ranking.")}
    changes: dict[str, object] = {}
    for word in words:
        name, equals, text = word.partition("=")
        if name not in flags:
            raise UsageError(f"--set {word}: not a setting of ranking{suggestion(name, list(flags))}")
        if not equals:
            raise UsageError(f"--set {word}: add a value, as in {name}=VALUE")
        if name.removeprefix("ranking.") in _MEASURED:
            raise UsageError(f"--set {word}: it decides what is measured in a round; a replay cannot measure again")
        changes[name.removeprefix("ranking.")] = flags[name].read(text, f"--set {name}")
    return changes
