"""What must hold for every run of honest machines. Each function yields a line for each violation."""

from collections import Counter
from itertools import pairwise
from statistics import median

import fedgpt2
from fedgpt2.validator.ranking.table import Table, advance, doubts_in
from tests.world.machines import kind_of

MAX_IDLE_ROUNDS = 5
MAX_CHANGES = 4
_CHANGE_SECONDS = 15.0  # for a direct round, a checkpoint, and the start of the host's miner
_START_SECONDS = 15.0
_MAX_UNSENT = 0.01
_WINDOW = 30  # rounds
_MIN_PACE = 0.5
_NEARBY = 10  # rounds on each side from which the usual length of a round is taken


def safety(host, epochs, hostile=(), cut_off=()):
    """Check the stored run of `host`: the chain of weights, each sequence once an epoch, blame, credit, the export.

    `hostile`: the miners that may be blamed, and that have earned no credit.
    `cut_off`: a miner's hotkey for each time that it died or lost its link. That may cost it the stake of one open
    check, and no more. A clean stop and a restart of the host cost nothing.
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
    extra = [0, *(each.plan.lengthening.tokens for each in records if each.plan and each.plan.lengthening)][-1]
    size = by_epoch[0]
    sequences = (epochs or 0) * size + extra // (sum(tokens.values()) // len(used))
    if epochs and by_epoch != Counter(number // size for number in range(sequences)):
        yield f"the epochs have {dict(by_epoch)} sequences"
    for line in run.ranking():
        if line.hotkey not in hostile:
            yield from _fair_credit(records, line, tokens[line.hotkey], cut_off.count(line.hotkey))
    fedgpt2.export(host.folder, host.folder / "exported")


def sites_safety(records, epochs):
    """Check the records of a run whose sites never change: the chain of weights, every share, and whole epochs."""
    if any(one.model != other.parent for one, other in pairwise(records)):
        yield "a round does not begin with the weights of the one before"
    tokens = Counter()
    for record in records:
        if not (record.applied and all(miner.admitted for miner in record.miners)):
            yield f"round {record.round} has gone on without a site, or taken no step"
        tokens.update({miner.hotkey: miner.tokens for miner in record.miners})
    sites = records[-1].sites
    if len({tokens[site.hotkey] / site.dealt for site in sites}) > 1:
        yield "the sites have trained on other sequences than they were dealt"
    for site in sites:
        if epochs and site.dealt != epochs * site.sequences:
            yield f"{site.hotkey[1:4]} has trained on {site.dealt} sequences in {epochs} epochs of {site.sequences}"


def _fair_credit(records, line, tokens, times_cut_off):
    stakes = _missed_stakes(records, line.hotkey)
    if len(stakes) > times_cut_off:
        yield f"{line.hotkey[1:4]} has missed {len(stakes)} exact checks, but was cut off {times_cut_off} times"
    if line.total < 0.99 * max(0, tokens - sum(stakes)):
        yield f"{line.hotkey[1:4]} is credited {line.total} of its {tokens} tokens"


def _missed_stakes(records, hotkey):
    """Return for each check whose state a miner did not upload the unpaid credit that it had then."""
    openings = ((record.round, each) for record in records for each in record.evidence.openings or ())
    missed = [number for number, each in openings if each.hotkey == hotkey and each.outcome == "missing"]
    stakes = []
    table = Table()
    for record in records[: max(missed, default=0)]:
        if record.round in missed:
            order = sum(miner.tokens for miner in record.miners if miner.hotkey == hotkey and miner.admitted)
            stakes.append(doubts_in(table).collateral.get(hotkey, 0) + order)
        table, _ = advance(table, record)
    return stakes


def unsent_tokens(records):
    """Return for each miner the tokens that count as trained, but whose local steps never reached the model."""
    lost = Counter()
    pending = {}  # the tokens of each miner's last five answers, of which 5/6 to 1/6 are unsent
    for record, following in pairwise([*records, None]):
        stream = record.plan.streaming if record.plan else None
        for miner in record.miners:
            if stream and miner.admitted and not record.is_void:
                pending[miner.hotkey] = [] if stream.is_closing else [*pending.get(miner.hotkey, []), miner.tokens][-5:]
        if following is None or kind_of(following) != "streaming":
            for hotkey, orders in pending.items():
                lost[hotkey] += sum(tokens * (5 - age) / 6 for age, tokens in enumerate(reversed(orders)))
            pending = {}
    return lost


def tokens_without_effect(records):
    """Return the tokens that count as trained, but were not sent, had no weight, or belong to a skipped step."""
    answers = [(each, miner) for each in records if not each.is_void for miner in each.miners if miner.admitted]
    unused = sum(miner.tokens for record, miner in answers if not (record.applied and miner.weight))
    return unused + unsent_tokens(records).total()


def nothing_unsent(records, excused=()):
    """Check that the steps of all but the `excused` miners have reached the model, up to a hundredth of the run."""
    lost = sum(tokens for hotkey, tokens in unsent_tokens(records).items() if hotkey not in excused)
    share = lost / sum(record.progress for record in records)
    if share > _MAX_UNSENT:
        yield f"the steps on {share:.1%} of the tokens were never sent"


def all_have_the_model(friends):
    for friend in friends:
        if not any((friend.folder / "models").glob("*/*.safetensors")):
            yield f"{friend.name} did not get the model"


def no_accusation(follower):
    for report in (follower.folder / "evidence").glob("*"):
        yield f"the follower reports its honest leader: {report.name}"


def follower_agrees(follower, leader):
    yield from no_accusation(follower)
    if not follower.records or follower.records[-1].model != leader.records[-1].model:
        yield "the follower has not kept up"


def steady_steps(host, outages=()):
    """Check that no five usual rounds pass without a step, except in `outages`, pairs of a beginning and an end.

    The time in which the host evaluates does not count, because it takes no step then if it is alone either. A step
    that the loss gate has skipped is none. `keeps_pace` finds a lasting slowdown.
    """
    stepped = [each for each in zip(host.times, host.records, strict=True) if each[1].applied]
    steps = [committed - _judging_seconds(record) for committed, record in stepped]
    gaps = [later - earlier for earlier, later in pairwise(steps)]
    is_late = steps[0] > _START_SECONDS + MAX_IDLE_ROUNDS * median(gaps[:_NEARBY] or [0.0])
    if is_late and not _has_outage(outages, 0.0, steps[0]):
        yield f"the first step comes after {steps[0]:.1f} s"
    for index, gap in enumerate(gaps):
        before = gaps[max(0, index - _NEARBY) : index] or [0.0]
        after = gaps[index + 1 : index + 1 + _NEARBY] or [0.0]
        allowed = MAX_IDLE_ROUNDS * max(median(before), median(after))
        if any(record.is_direct for _, record in stepped[index : index + 2]):
            allowed = max(allowed, _CHANGE_SECONDS)
        is_excused = _has_outage(outages, steps[index], steps[index + 1])
        evaluating = stepped[index][1].seconds.evaluate
        if gap - evaluating > allowed and not is_excused:
            yield f"no step for {gap:.1f} s from {steps[index]:.1f} s on, where {allowed:.1f} s are allowed"


def _has_outage(outages, since, until):
    return any(began <= until and since <= ended for began, ended in outages)


def keeps_pace(host, rates, outages=()):
    """Check that any 30 rounds without an outage train at least half of the tokens that the host's device could.

    `rates`: pairs of a time and the tokens a second of that device from then on.
    """
    for first in range(len(host.records) - _WINDOW):
        began = host.times[first]
        ended = host.times[first + _WINDOW]
        rate = min(
            rate for (since, rate), (until, _) in pairwise([*rates, (ended, 0)]) if since <= ended and until >= began
        )
        tokens = sum(record.progress for record in host.records[first + 1 : first + _WINDOW + 1])
        share = tokens / (rate * (ended - began))
        if share < _MIN_PACE and not any(down <= ended and began <= up for down, up in outages):
            yield f"from {began:.0f} to {ended:.0f} s, the run has {share:.2f} of the host's speed"
            return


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
