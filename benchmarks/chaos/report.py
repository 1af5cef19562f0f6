"""What a federation must keep during faults, checked by the records of its rounds and its miners' receipts."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from benchmarks.chaos.faults import MACHINE
from benchmarks.chaos.observed import Observed
from benchmarks.chaos.useful_time import useful_shares
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.types import Hotkey

_LEAST_SHARE = 0.95
_LEAST_OF_LIVING = 0.98
_SHOWN = 5  # violations of a promise that are printed; the others are counted


@dataclass(frozen=True)
class Promise:
    """Something that must hold, and what contradicts it."""

    promise: str
    violations: Sequence[str]

    def __str__(self) -> str:
        more = len(self.violations) - _SHOWN
        shown = [*self.violations[:_SHOWN], *([f"{more} more"] if more > 0 else [])]
        return "\n    ".join([f"{'FAIL' if shown else 'pass'}  {self.promise}", *shown])


@dataclass(frozen=True)
class Report:
    """The result of a run."""

    share: float  # of the whole time that went into admitted work, downtime included; see `useful_time`
    share_of_living: float  # the same of the time in which a validator led, and as far as miners were alive
    seconds: float  # the whole time in which faults happened
    takeovers: int
    faults: int
    rounds: int  # committed while faults happened
    rounds_lost: int  # of these, rounds without an optimizer step, because too few contributions were admitted
    tokens: int  # admitted while faults happened
    tokens_without_faults: int  # that the time with a leader would have given if none of it had been lost
    validator_seconds: float  # for which the validator ran while faults happened
    restarts: int
    restart_seconds: float  # CPU time of the restarts
    promises: Sequence[Promise]
    holds: bool  # whether all promises were kept

    def __str__(self) -> str:
        return "\n".join(
            [
                f"{self.share:.1%} of the whole time, {self.seconds:.0f} s, went into admitted work",
                f"{self.share_of_living:.1%} of the time in which a validator led and miners were alive did so",
                f"{many(self.faults, 'fault')}, {many(self.takeovers, 'takeover')}; "
                f"a validator led for {self.validator_seconds:.0f} s meanwhile",
                f"{many(self.rounds, 'round')}, {self.rounds_lost} of them without a step for lack of contributions",
                f"{self.tokens:,} tokens admitted; without faults in that time: {self.tokens_without_faults:,}",
                f"{many(self.restarts, 'restart')} took {self.restart_seconds:.0f} s of CPU time",
                *map(str, self.promises),
            ]
        )


def make_report(
    observed: Observed, records: Sequence[RoundRecord], receipts: Collection[Receipt], miners: Mapping[Hotkey, str]
) -> Report:
    """Check all promises. `miners`: their names by hotkey."""
    disturbed = observed.disturbed
    shares = useful_shares(observed, records, miners)
    least = _LEAST_OF_LIVING if observed.streams else _LEAST_SHARE
    promises = [
        _at_least(least, shares.of_living, "of the living miners' time went into admitted work"),
        Promise("no round ended more than 2 s after its deadline", observed.late),
        Promise("no contribution was lost that the validator had acknowledged", [*_lost(records, receipts, miners)]),
        Promise("no miner was blamed for its link or for the validator", [*_blamed(observed, records, miners)]),
        Promise("at the end, all miners had the weights of the validator", [*_behind(observed, records, miners)]),
        Promise("no program ended by itself", observed.crashes),
    ]
    if observed.takeovers is not None:
        promises.append(_at_least(_LEAST_SHARE, shares.of_whole, "of the whole time went into admitted work"))
    numbers = {number for period in disturbed for number in range(period.first, period.last + 1)}
    rounds = [record for record in records if record.round in numbers]
    tokens = sum(record.tokens for record in rounds)
    return Report(
        share=round(shares.of_whole, 4),
        share_of_living=round(shares.of_living, 4),
        seconds=round(sum(period.whole for period in disturbed), 1),
        takeovers=observed.takeovers or 0,
        faults=len(observed.faults),
        rounds=len(rounds),
        rounds_lost=sum(record.reason == "too_few" for record in rounds),
        tokens=tokens,
        tokens_without_faults=round(tokens / shares.of_led) if shares.of_led else 0,
        validator_seconds=round(sum(period.seconds for period in disturbed), 1),
        restarts=len(observed.restarts),
        restart_seconds=round(sum(observed.restarts), 1),
        promises=promises,
        holds=not any(promise.violations for promise in promises),
    )


def _at_least(least: float, share: float, what: str) -> Promise:
    return Promise(f"at least {least:.0%} {what}", [f"{share:.1%}"] if share < least else [])


def _lost(records: Sequence[RoundRecord], receipts: Collection[Receipt], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Compare the receipts with the ledger."""
    admitted = {miner.work_id for record in records for miner in record.miners if miner.admitted}
    for receipt in receipts:
        if receipt.status == "admitted" and receipt.work_id not in admitted:
            yield f"round {receipt.round}: {miners[Hotkey(receipt.receiver)]}"


def _blamed(observed: Observed, records: Sequence[RoundRecord], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Yield the faults of miners whose own machine had none in that round."""
    own = [fault for fault in observed.faults if fault.planned.fault in MACHINE]
    for record in records:
        excused = {fault.planned.member for fault in own if record.round in fault.rounds}
        for miner in record.miners:
            if miner.at_fault and (name := miners[miner.hotkey]) not in excused:
                yield f"round {record.round}: {name}: {miner.reason}: {miner.detail}"


def _behind(observed: Observed, records: Sequence[RoundRecord], miners: Mapping[Hotkey, str]) -> Iterator[str]:
    """Yield the miners without a contribution in the last rounds.

    A miner computes only if its weights have the digest that the order names, so a contribution proves that.
    """
    last = [record for record in records if record.round in observed.last]
    present = {miner.hotkey for record in last for miner in record.miners if miner.admitted}
    yield from (name for hotkey, name in miners.items() if hotkey not in present)
