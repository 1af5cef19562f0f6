"""State the ranking rule in full, its constants included, for the readers of rounds.jsonl and config.json."""

from collections.abc import Sequence
from dataclasses import asdict

from fedgpt2.config import Ranking
from fedgpt2.ranking.places.audits import budget
from fedgpt2.ranking.places.outcomes import RECENT, REPLAY
from fedgpt2.ranking.places.standing import BETA, CAUTION, MU, SIGMA

__all__ = ["describe_rule"]

_CONSTANTS = {
    "score": "proven",  # `Credit.effect` times contribution share and authenticity
    "basis": "aggregate+moment",  # the kinds of baseline vectors
    "recent": RECENT,
    "own": REPLAY,
    "mu": MU,
    "sigma": SIGMA,
    "beta": BETA,
    "caution": CAUTION,
    "waive": 0.5,  # `common_failure`
    "blend": 0.0,  # share of the raw credit that is added to the score
    "smooth": 0,  # rounds over which scores are averaged before they are compared
    "trial": 0,  # tokens on which a step along a single gradient is tried
}


def describe_rule(rule: Ranking, assigned: Sequence[int]) -> dict[str, object]:
    """Return settings and constants as JSON values. `assigned`: tokens of each admitted miner, which size an audit."""
    return {**asdict(rule), "sample": int(rule.audits), "audit": budget(rule, assigned).audit, **_CONSTANTS}
