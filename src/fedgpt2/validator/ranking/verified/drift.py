"""Estimate the work of a miner that streams without states, from checks at the validator's own weights.

The miner's weights have drifted from these, so honest cosines range from 0.05 to 1. A check is therefore compared
with those of the other miners, in its cosine and in its coverage of the text (`audit.drift`).
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from statistics import median_high

from fedgpt2.protocol.round_record import Check, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import Account
from fedgpt2.validator.ranking.verified.cheap_checks import NOISE

_DRIFT = 1.3  # most drift, as a multiple of the usual, while that is small
_SCATTER = 12.0  # times the usual `_unevenness` is added to that multiple
_UNEVEN = 2.5  # most `_unevenness`, as a multiple of the usual
_UNEVENNESS = (0.015, 0.25)  # least and most that counts as usual: the sketches' noise, and that of a model of width 16
_UNCOVERED = 0.04  # share of the text that any check may miss

# A check at other weights confirms at most its squared cosine: a cheat gets that much from this share of the work at
# the broadcast weights. The discount leaves room to count a cosine of 0.77 as all work.
_WEAK_FULL = 0.6
_WEAK_NOISE = 0.3  # a cosine that the gradient of other text can reach


@dataclass(frozen=True)
class _Peer:
    """A summary of another miner's checks, with which a check is compared."""

    tokens: int  # of its order in this round
    newest: Check | None  # None if it is too old for a comparison
    unevenness: float  # mean of its remembered checks
    is_host: bool  # whether it is the operator's own, and so known to be honest


def estimated_share(check: Check, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> float:
    """Return the share of the work, 0 to 1, that a `check` finds in the streaming round of `record`.

    `accounts`: those before the round. The standard is the median of the other miners, which a hostile minority cannot
    move far.
    """
    tokens = next(miner.tokens for miner in record.miners if miner.hotkey == check.hotkey)
    peers = _peers(check.hotkey, accounts, record)

    # A larger order has more spans in a part, which explain more of any error.
    least, most = _UNEVENNESS
    scaled = [max(least, each.unevenness) * math.sqrt(_excess(tokens, each.tokens)) for each in peers]
    unevenness = min(most, median_high(scaled or [most]))
    share = _covered(check, unevenness)

    drifts = [(_drift(check, tokens, each.newest, each.tokens), each.is_host) for each in peers if each.newest]
    if 2 * len(drifts) < len(peers):
        return share
    usual, enough = _cosines(drifts, unevenness)
    if enough >= NOISE and check.cosine < enough:
        ratio = max(0.0, check.cosine) / usual
        share = min(share, ratio * ratio)
    return share


def proven_share(account: Account, check: Check | None) -> float:
    """Return the share of its newest order that a miner with a discounted work log has shown; it may be negative.

    `account`: the miner's, with the `check` of this round added if there is one.
    """
    if check is None:
        return float(not account.checks.hopeless)
    judged = account.log.judged[-1]
    useless = account.stream.useless
    is_excused = bool(account.stream) and not (useless.following_up or useless.convicted)  # its peers were too old
    is_shown = judged.share == 1 and (judged.useful or is_excused) and check.cosine >= _WEAK_NOISE
    share = min(1.0, check.cosine * check.cosine / _WEAK_FULL) if is_shown else 0.0
    return 1 - (1 - share) / check.chance


def _peers(checked: Hotkey, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> list[_Peer]:
    """Summarise the remembered and new checks of each miner of a round that has any, except the `checked` one."""
    peers = []
    for miner in record.miners:
        stream = accounts[miner.hotkey].stream
        remembered = [each.check for each in stream.judged]
        new = [each for each in record.evidence.checks or () if each.hotkey == miner.hotkey]
        if miner.hotkey == checked or not (remembered or new):
            continue
        # While all miners had states, checks did not measure the coverage. They would set too high a standard.
        measured = [*dropwhile(lambda each: each.coverage == 1, remembered), *new]
        peer = _Peer(
            tokens=miner.tokens,
            newest=(new or remembered)[-1] if new or record.round <= stream.fresh_until else None,
            unevenness=math.fsum(map(_unevenness, measured)) / len(measured) if measured else 1.0,
            is_host=miner.hotkey in (record.evidence.hosts or ()),
        )
        peers.append(peer)
    return peers


def _cosines(drifts: Sequence[tuple[float, bool]], unevenness: float) -> tuple[float, float]:
    """Return the cosine to expect of honest work, and the lowest one that still counts as all of it.

    `drifts`: the `_drift` that each peer leads to expect, and whether that peer is a host.
    `unevenness`: how unevenly honest miners seem to use their text.
    """
    if not drifts:
        return 1.0, NOISE  # a miner that streams alone must only be better than chance
    # Newcomers have hardly left the broadcast weights, so several of them would make honest drift look large.
    of_hosts = [each for each, is_host in drifts if is_host]
    drift = max([median_high(each for each, _ in drifts), *of_hosts])
    # Honest drift varies more between checks if it is large, or lies in few directions.
    multiple = _DRIFT + 2 * drift + _SCATTER * unevenness
    return 1 / (1 + drift), 1 / (1 + multiple * drift) - NOISE


def _unevenness(check: Check) -> float:
    """Return how unevenly a miner seems to have used the checked text, from 0 to 1.

    It is the share of its sketch's squared error that goes away if each span of the text gets a free coefficient.
    Skipped text raises it. Drift does not: it enlarges the error, but mostly in other directions.
    """
    by_sum = check.cosine * check.cosine
    by_spans = min(1.0, by_sum / check.coverage) if check.coverage > 0 else by_sum
    return (by_spans - by_sum) / (1 - by_sum) if by_sum < 1 else 0.0


def _drift(check: Check, tokens: int, other: Check, other_tokens: int) -> float:
    """Return the error, 1 / cosine - 1, to expect in `check` of an honest miner, judging by an `other` miner's check.

    It is the other's error, scaled up if this miner has taken more steps or had a smaller order, with noisier batches.
    `tokens`, `other_tokens`: the sizes of the two orders.
    """
    by_steps = _excess(check.steps, other.steps)
    by_size = math.sqrt(math.sqrt(_excess(other_tokens, tokens)))
    return (1 / max(other.cosine, NOISE) - 1) * by_steps * by_size


def _excess(own: int, other: int) -> float:
    return max(1.0, own / max(1, other))


def _covered(check: Check, unevenness: float) -> float:
    """Return the share of the checked text that a miner has used: `check.coverage`, or 1 if it is within honest noise.

    `unevenness`: how unevenly honest miners seem to use their text, 0 to 1; the larger, the more is tolerated.
    """
    by_sum = check.cosine * check.cosine
    by_drift = _UNEVEN * unevenness * (1 - by_sum)
    enough = by_sum / (by_sum + by_drift) - _UNCOVERED
    return 1.0 if check.coverage >= enough else max(0.0, check.coverage)
