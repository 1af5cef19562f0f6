"""Estimate for today's rule how much work a check at other weights confirms, as version 0.5 did."""

from collections.abc import Mapping
from dataclasses import replace
from itertools import dropwhile

import msgspec

from fedgpt2.protocol.round_record import Check, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.verified.account import Account
from fedgpt2.validator.ranking.verified.drift.checks import CheckHistory, usual_of
from fedgpt2.validator.ranking.verified.drift.streaming import Peer, StreamHistory

__all__ = ["BY_DRIFT", "ByDrift"]

# A check at other weights confirms at most its squared cosine: a cheat gets that much from this share of the work at
# the broadcast weights. The discount leaves room to count a cosine of 0.77 as all work.
_WEAK_FULL = 0.6
_WEAK_NOISE = 0.3  # a cosine that the gradient of other text can reach


class ByDrift:
    """The `Amounts` that compare a miner's drift and coverage with those of the others."""

    def share(self, check: Check, accounts: Mapping[Hotkey, Account], record: RoundRecord) -> float:
        """See `Amounts`."""
        new = {each.hotkey: each for each in record.evidence.checks or ()}
        tokens = {miner.hotkey: miner.tokens for miner in record.miners}
        if record.plan and record.plan.streaming:
            others = [hotkey for hotkey in tokens if hotkey != check.hotkey]
            peers = [_peer(hotkey, accounts[hotkey], tokens[hotkey], new.get(hotkey), record) for hotkey in others]
            history, _ = StreamHistory().after(record.round, tokens[check.hotkey], check, [*filter(None, peers)])
            return history.judged[-1].share
        histories = {key: msgspec.convert(accounts[key].checks, CheckHistory, from_attributes=True) for key in tokens}
        usual = usual_of((histories[hotkey], new.get(hotkey)) for hotkey in tokens)
        return CheckHistory().after(check, usual).judged[-1].share

    def proven(self, account: Account, check: Check | None) -> float:
        """See `Amounts`."""
        if check is None:
            return float(not account.checks.hopeless)
        judged = account.log.judged[-1]
        useless = account.stream.useless
        is_excused = bool(account.stream) and not (useless.following_up or useless.convicted)  # its peers were too old
        return proven_by(check, has_passed=judged.share == 1 and (judged.useful or is_excused))


BY_DRIFT = ByDrift()


def proven_by(check: Check, *, has_passed: bool) -> float:
    """Return the share of a discounted order that its check at other weights shows; it may be negative."""
    is_shown = has_passed and check.cosine >= _WEAK_NOISE
    share = min(1.0, check.cosine * check.cosine / _WEAK_FULL) if is_shown else 0.0
    return 1 - (1 - share) / check.chance


def _peer(hotkey: Hotkey, account: Account, tokens: int, new: Check | None, record: RoundRecord) -> Peer | None:
    """Summarise a streaming miner's remembered checks and its `new` one; None if it has none."""
    if not (account.stream or new):
        return None
    history = replace(msgspec.convert(account.stream, StreamHistory, from_attributes=True), tokens=tokens)
    peer = history.as_peer(record.round, tokens, new, is_host=hotkey in (record.evidence.hosts or ()))
    # The checks from before a released miner joined have not measured the coverage, and would set too high a standard.
    measured = StreamHistory(tuple(dropwhile(lambda each: each.check.coverage == 1, history.judged)))
    unevenness = measured.as_peer(record.round, tokens, new).unevenness if measured or new else 1.0
    return replace(peer, unevenness=unevenness)
