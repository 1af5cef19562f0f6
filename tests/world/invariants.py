"""What must hold for every run of honest machines. Each function yields a line for each violation."""

from collections import Counter
from itertools import pairwise
from statistics import median

import fedgpt2

MAX_IDLE_ROUNDS = 5
MAX_CHANGES = 4
_DIRECT_SECONDS = 5.0  # of a direct round, except in the warm-up and before an evaluation
_NEARBY = 10  # rounds on each side from which the usual length of a round is taken


def safety(host, epochs, hostile=()):
    """Check the stored run of `host`: the chain of weights, each sequence once an epoch, blame, credit, the export.

    `hostile`: the miners that may be blamed, and that have earned no credit.
    """
    run = fedgpt2.open_run(host.folder)
    records = list(run.records())
    if any(one.model != other.parent for one, other in pairwise(records)):
        yield "a round does not begin with the weights of the one before"
    used = Counter()
    tokens = Counter()
    for record in records:
        for miner in record.miners:
            if miner.at_fault and miner.hotkey not in hostile:
                yield f"round {record.round} blames an honest miner: {miner.reason}: {miner.detail}"
            if miner.admitted and not record.is_void:
                tokens[miner.hotkey] += miner.tokens
                ranges = record.deal.orders[miner.slot]
                used.update((buffer, place) for buffer, start, stop in ranges for place in range(start, stop))
    if max(used.values()) > 1:
        yield "a sequence was used twice in one epoch"
    by_epoch = Counter(buffer for buffer, _ in used)  # these data sets have one shuffle buffer
    if epochs and (sorted(by_epoch) != list(range(epochs)) or len(set(by_epoch.values())) > 1):
        yield f"the epochs have {dict(by_epoch)} sequences"
    for line in run.ranking():
        if line.total < 0.99 * tokens[line.hotkey] and line.hotkey not in hostile:
            yield f"{line.hotkey[1:4]} is credited {line.total} of its {tokens[line.hotkey]} tokens"
    fedgpt2.export(host.folder, host.folder / "exported")


def nothing_unsent(host):
    last = host.records[-1].plan
    if last and last.streaming and last.streaming.fragments > 1:
        yield "the run has ended with steps that its miners have not sent"


def no_accusation(follower):
    for report in (follower.folder / "evidence").glob("*"):
        yield f"the follower reports its honest leader: {report.name}"


def steady_steps(host, outages=()):
    """Check that no five usual rounds pass without a step, except in `outages`, pairs of a beginning and an end.

    The time in which the host evaluates does not count, because it takes no step then if it is alone either.
    """
    stepped = [each for each in zip(host.times, host.records, strict=True) if each[1].reason != "too_few"]
    steps = [committed - _judging_seconds(record) for committed, record in stepped]
    gaps = [later - earlier for earlier, later in pairwise(steps)]
    for index, gap in enumerate(gaps):
        before = gaps[max(0, index - _NEARBY) : index] or [0.0]
        after = gaps[index + 1 : index + 1 + _NEARBY] or [0.0]
        usual = max(median(before), median(after))
        if any(record.is_direct for _, record in stepped[index : index + 2]):
            usual = max(usual, _DIRECT_SECONDS)
        is_excused = any(began <= steps[index + 1] and steps[index] <= ended for began, ended in outages)
        evaluating = stepped[index][1].seconds.evaluate
        if gap - evaluating > MAX_IDLE_ROUNDS * usual and not is_excused:
            yield f"no step for {gap:.1f} s from {steps[index]:.1f} s on, where a round takes {usual:.1f} s"


def _judging_seconds(record):
    """Return the time from a round's step until it is committed."""
    return record.seconds.rank + record.seconds.evaluate + record.seconds.checkpoint


def changes(host, friend):
    """Return how often a friend that never fails went in or out of the group."""
    is_in = False
    count = 0
    for record in host.records:
        has_order = any(miner.hotkey == friend.hotkey for miner in record.miners)
        is_out = record.plan is None or friend.hotkey in record.plan.left_out
        if (has_order and not is_in) or (is_out and is_in):
            is_in = not is_in
            count += 1
    return count
