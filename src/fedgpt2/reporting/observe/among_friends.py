"""Decide whether a run is among friends, whose screens are calmer.

A run is *among friends* if its operator computes too, trusts the others with the cheap checks, and is on no subnet,
as with `fedgpt2 train`. So is every run with sites, which trust each other. Its screens show the loss, the speed, the
time left and who helps. They speak of audits, pay and aggregation only while there are `miner_concerns`. The
screens of all other runs always do. Records, receipts, rankings and JSON are the same for both.
"""

from collections.abc import Mapping
from typing import Any

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.training import CHEAP, EXACT
from fedgpt2.run.run_info import count_sites


def is_among_friends(config: ValidatorConfig) -> bool:
    """Whether a run with these resolved settings is among friends."""
    if config.data.sites:
        return True
    return bool(config.axons.own) and config.ranking.proof == CHEAP and not config.chain.netuid


def was_among_friends(settings: Mapping[str, Any]) -> bool:
    """Whether a run with these stored settings was among friends."""
    if count_sites(settings):
        return True
    axons, ranking, chain = (settings.get(name, {}) for name in ("axons", "ranking", "chain"))
    return bool(axons.get("own")) and ranking.get("proof") != EXACT and not chain.get("netuid")
