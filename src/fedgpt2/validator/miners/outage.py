"""Handle rounds without a gradient or without a quorum: report why, and decide how long to go on asking the miners."""

import math
import time
from collections.abc import Callable, Sequence

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import Culprit, EmptyShareError, NoMinersError, Reason, SetupError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.validator.plan.membership import still_receiving
from fedgpt2.validator.step.admission import AdmissionResult

FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 4.0  # seconds before the miners are asked again; the pause doubles each time
_LASTING = frozenset({Reason.WRONG_MANIFEST, Reason.UNKNOWN_CALLER})  # failures that last until a setting is changed
_ON_SUBNET = _LASTING - {Reason.UNKNOWN_CALLER}  # on a subnet, miners soon learn of a new validator
_ADVICE = {
    Reason.WRONG_MANIFEST: (
        "give each miner a copy of this data set and the same --data.source, unless it gets the data by --data.share"
    ),
    Reason.UNKNOWN_CALLER: "start the miners with --axon.validators {validator}",
    Reason.STALE_REQUEST: "set the clocks of validator and miners",
    Reason.NORM_BOUND: "check --limits.gradient_norm",
    Reason.STALE_ORDER: "the run directory is older than the miners' journals, a higher attempt follows",
    Reason.STALE_TERM: "if that validator is gone, use `fedgpt2 promote` with a higher --term",
    Reason.LATE: "check --round.deadline",
    Reason.NON_FINITE: "lower --optimizer.lr",
}


def attempt_after_refusal(attempt: int) -> int:
    """Return the next attempt number after a miner refused orders because it has stored a higher one.

    That happens after the run directory was restored from a backup, or if earlier attempts ended without a commit. Unix
    time is higher than all numbers before, and nobody can drive it up.
    """
    return max(attempt + 1, int(time.time()))


class NoGradientError(SetupError):
    """No gradient was admitted in a round, so nothing of the round is committed."""

    def __init__(self, number: int, results: Sequence[AdmissionResult]) -> None:
        """`results`: those of all orders; each has a failure."""
        failures = [each.failure for each in results if each.failure is not None]
        first = {failure.reason: failure for failure in reversed(failures)}
        advice = next((_ADVICE[reason] for reason in first if reason in _ADVICE), "see what the miners print")
        advice = advice.format(validator=results[0].result.issued.order.sender if results else "")
        whys = "; ".join(map(str, first.values()))
        super().__init__(f"round {number}: no gradient from {many(len(failures), 'miner')} ({whys}); {advice}")
        self.asked = len(failures)
        self.miners = [each.result.issued.miner.hotkey for each in results]
        self.late = [each.result.issued for each in results if each.failure and each.failure.reason is Reason.LATE]
        self.reasons = frozenset(first)
        # a miner that refuses a request for its time has not read the order
        self._culprits = {failure.culprit for failure in failures if failure.reason is not Reason.STALE_REQUEST}
        self.receiving = any(_receiving(each) for each in results)

    def next_attempt(self, attempt: int) -> int:
        """Return the attempt number (part of each order) with which the miners are asked again.

        It stays the same if the network or a wrong clock caused all failures, late answers included: the miners can
        then send the gradients that they have already computed.
        """
        if Reason.STALE_ORDER in self.reasons:
            return attempt_after_refusal(attempt)
        return attempt if self._culprits <= {Culprit.NETWORK} else attempt + 1


class NoQuorumError(SetupError):
    """A round had too few admitted gradients for an honest majority. It is committed, but has no step."""

    def __init__(self, record: RoundRecord) -> None:
        admitted = sum(miner.admitted for miner in record.miners)
        reasons = ", ".join(sorted({miner.reason for miner in record.miners if miner.reason}))
        super().__init__(
            f"outage: round {record.round} has no step, because it needs {2 * record.f + 1} gradients, and only "
            f"{admitted} of {len(record.miners)} were admitted ({reasons}); repair or stop the other miners"
        )


def _receiving(each: AdmissionResult) -> bool:
    """Whether a miner is still receiving the weights."""
    traffic, order = each.result.traffic, each.result.issued.order
    reason = each.failure.reason if each.failure else None
    mirrored = bool(order.mirror) or traffic.bytes_mirrored is not None
    return still_receiving(reason, traffic.sent, traffic.bytes_down, mirror=mirrored)


class Outage:
    """A time without a step, because text, miners or gradients are missing.

    The run gives up after `axons.wait_seconds` if it has taken no optimizer step yet, else after `run.give_up_seconds`.
    This time begins anew while a miner is still receiving the weights: over a slow link, that may take several rounds.
    """

    def __init__(
        self,
        config: ValidatorConfig,
        notice: Callable[[str], None],
        *,
        began: float,
        stepped: bool,
        first_pause: float = FIRST_PAUSE,
    ) -> None:
        """`began`: when the round began, in seconds; `stepped`: whether the run has taken an optimizer step."""
        self._limit = (config.run.give_up_seconds or math.inf) if stepped else config.axons.wait_seconds
        self._lasting = _ON_SUBNET if config.chain.netuid else _LASTING
        self._notice = notice
        self._began = began
        self._first_pause = self._pause = first_pause
        self._told: set[object] = set()

    def pause_after(self, error: SetupError, *, now: float, miners: int) -> float:
        """Report `error` (each kind once), and return the seconds to wait before the round is tried again.

        `now`: by the clock of `began`; `miners`: how many the run expects, connected or not. Raises `error` if waiting
        cannot help or the time is up.
        """
        receiving = isinstance(error, NoGradientError) and error.receiving
        # the first time, the round had miners, so the outage begins now
        if receiving or not (self._told or isinstance(error, NoMinersError)):
            self._began = now
        left = self._began + self._limit - now
        if left < self._first_pause or self._lasts(error, miners):
            raise error
        kind = error.reasons if isinstance(error, NoGradientError) else type(error)
        if kind not in self._told:
            self._notice(f"{error}; asking again")
        self._told.add(kind)
        pause, self._pause = self._pause, min(2 * self._pause, _LONGEST_PAUSE)
        return min(pause, left)

    def _lasts(self, error: SetupError, miners: int) -> bool:
        """Whether waiting cannot help. It can help if some miners were not asked yet: they may accept the order."""
        if isinstance(error, NoGradientError):
            return error.reasons <= self._lasting and error.asked == miners
        return isinstance(error, EmptyShareError)
