"""Choose the codecs and the length of a round from the miners' links.

This serves runs with `planned` codecs. Sparse gradients teach less than local steps: eight simulated miners of a
small model did not reach one machine's loss with twice its tokens. At equal bytes, a mask shared by all miners,
low-rank gradients and larger batches did worse still.

The gap is the time from a miner's answer until it has the next weights: its upload, the validator's pause, its
download. Miners fill it by computing ahead, so it may take most of a round. The codecs are the finest that fit into
it. Only if these would be sparser than `signs256` and `sparse256` does the batch grow before its time; if that is
not enough, miners wait.

All that concerns every miner follows the usual link, the slowest but for a few (`max_outliers`). A miner's own link
decides only its own codec, and whether it can take part.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.gradient_orders import COMPUTING
from fedgpt2.validator.plan.link import ROUND_TRIPS
from fedgpt2.validator.plan.offers import Bound, Offer
from fedgpt2.validator.plan.workload import Workload, max_outliers

__all__ = ["COMPUTING", "Bound", "Offer", "Transfers", "plan_transfers", "with_finer_codecs"]

_FILLED = 0.78  # share of the time of computing ahead that communication may use; the rest absorbs jitter
_TOLERABLE = 32.0  # maximum `_Option.cost` of the usual answers; sparser ones cost more than a larger batch
_FAST = 8 / 400e6  # seconds per byte; a link of 400 Mbit/s keeps the finest codec
_BRIEF = 0.1  # seconds; so does a transfer that takes no longer
_FIRST_BYTES = 4e6  # enough to measure a link, and no long wait on a slow one
_BAND = 1.2  # a choice is kept until it exceeds its limit by this factor
_MIN_ROUND = 1.0  # seconds that any miner may take
_MEASURED = 2  # transfers after which a link may count as too slow


@dataclass(frozen=True)
class Transfers:
    """The codecs of a round, the share to compute ahead, and the times that they are expected to take."""

    update: str
    gradients: Mapping[Hotkey, str]
    seconds: float = 0.0  # of computing, for which they are made
    ahead: float = 0.0  # most of an order to compute ahead
    down: float | None = None  # of the usual link, in seconds per byte; None if it is not known
    up: float | None = None
    times: Mapping[Hotkey, tuple[float, float]] = field(default_factory=dict)  # seconds of receiving and of sending
    too_slow: Mapping[Hotkey, str] = field(default_factory=dict)  # why these miners cannot take part


class _Option(NamedTuple):
    name: str
    # The loss that a codec adds is about proportional to its ratio; signs add half as much as sparse values.
    cost: float
    seconds: float


@dataclass(frozen=True)
class _Times:
    """The seconds that the transfers of a miner take."""

    latency: float
    down: float  # per byte
    up: float
    updates: Mapping[str, float]  # by codec
    answers: Mapping[str, float]


@dataclass(frozen=True)
class _Shared:
    """What is chosen once for all miners of a round: the update's codec, and the budget of seconds for transfers."""

    update: str
    length: float  # of computing the batch
    period: float  # of a round
    pause: float  # of the validator
    fixed: float  # of the gap: the round trips, and the pause
    allowed: float  # for the bytes in both directions
    ahead: float


def plan_transfers(
    config: ValidatorConfig, workload: Workload, offers: Mapping[Hotkey, Offer], seconds: tuple[float, float] | None
) -> Transfers:
    """Choose the codec of the update and of each miner's answer, and how much miners compute ahead.

    The result also has the expected times, and the miners whose links are too slow. It has neither if the settings fix
    the codecs or if speeds or links are still unknown; the codecs are then chosen by their sizes alone.
    `config`: the resolved settings.
    `workload`: the measured links, and the latest choices.
    `offers`: the bytes of each miner's transfers in each codec.
    `seconds`: of computing the scheduled and the largest batch; None while no speed is known.
    """
    times = _times(workload, offers)
    if seconds is None or not times or not config.codec.planned:
        names = next(iter(offers.values())).updates
        update = _first({name: _usual([offer.updates[name] for offer in offers.values()]) for name in names})
        first = {hotkey: _first(offer.answers) for hotkey, offer in offers.items()}
        return Transfers(update, first, ahead=algorithm_of(config).overlap(config).least)
    # an unfinished download gives only a bound, so it counts only if no other was long enough to be measured
    measured = [each for hotkey, each in times.items() if workload.speed(hotkey).link.downs]
    usual = _usual_times(measured or [*times.values()])
    shared = _shared(config, workload, offers, usual, seconds)
    gradients = {}
    expected = {}
    for hotkey, own in times.items():
        gradients[hotkey], _, upload = _answer(own, shared, workload.speed(hotkey).codecs)
        arriving = next((name for name in workload.updates[-1:] if name in own.updates), shared.update)
        expected[hotkey] = own.latency + own.updates[arriving], upload
    too_slow = _too_slow(config, workload, offers, times, shared.update, max(shared.period, _MIN_ROUND) - shared.pause)
    return Transfers(shared.update, gradients, shared.length, shared.ahead, usual.down, usual.up, expected, too_slow)


def _first(sizes: Mapping[str, float]) -> str:
    """Return the codec for an unmeasured link: the finest of at most 4 MB, or else the smallest.

    `sizes`: the bytes of a transfer in each codec, the finest first.
    """
    return min(sizes, key=lambda name: max(sizes[name], _FIRST_BYTES))


def _shared(
    config: ValidatorConfig,
    workload: Workload,
    offers: Mapping[Hotkey, Offer],
    usual: _Times,
    seconds: tuple[float, float],
) -> _Shared:
    """Choose the update's codec, the round's length, and the share of an order that miners compute ahead.

    `config`: the resolved settings.
    `workload`: the validator's pause, and the latest choices.
    `offers`: what each miner supports.
    `usual`: the transfer times of the slowest link but for a few outliers, to which all this is fitted.
    `seconds`: of computing the scheduled and the largest batch.
    """
    last = [name for hotkey in offers for name in workload.speed(hotkey).codecs[-1:]]
    answered = [max(last, key=last.count)] if last else []
    downs = _options(usual.updates, usual.down, workload.updates)
    ups = [each for each in _options(usual.answers, usual.up, answered) if each.cost <= _TOLERABLE]
    fast = _is_fast(usual.updates, usual.down) and _is_fast(usual.answers, usual.up)
    needless = fast or _usual([not offer.ahead for offer in offers.values()])
    overlap = algorithm_of(config).overlap(config)
    ahead = overlap.least if needless else overlap.most
    hidden = max(1 - COMPUTING, _FILLED * ahead)
    fixed = workload.pause + usual.latency

    least = _BAND**0.5 * sum(min(each.seconds for each in way) for way in (downs, ups))  # in the middle of the band
    length = min(max(seconds[0], (fixed + least) / hidden if ahead else 0.0), seconds[1])
    # transfers that are short beside the rest of the gap are not worth a sparser codec
    allowed = max(hidden * length - fixed, least, fixed / 2, 2 * _BRIEF)
    pairs = [
        _Option(down.name, down.cost + up.cost, down.seconds + up.seconds)
        for down in downs
        for up in ups
        if down.seconds + up.seconds <= allowed or up.name in answered  # only present codecs may exceed the limit
    ]
    update = _choose(pairs, allowed, (_BAND - 1) * allowed, workload.updates)

    gap = fixed + update.seconds
    waits = gap * (_BAND if workload.ahead else 1.0) > (1 - COMPUTING) * length
    period = max(min(length, gap / (1 - COMPUTING)), _BAND * gap)
    ahead = ahead if waits else overlap.least
    return _Shared(update.name, length, period, workload.pause, fixed, allowed, ahead)


def _answer(own: _Times, shared: _Shared, recent: Sequence[str]) -> _Option:
    """Return the finest codec for a miner's upload that fits the round's time for transfers, or else the fastest.

    `own`: the seconds of its transfers.
    `shared`: the choices for all miners.
    `recent`: its latest codecs, of which the last is preferred.
    """
    before = shared.pause + own.latency + own.updates[shared.update]
    allowed = max(shared.fixed + shared.allowed - before, min(shared.allowed / 4, shared.period - before))
    return _choose(_options(own.answers, own.up, recent), allowed, (_BAND - 1) * shared.allowed, recent)


def _times(workload: Workload, offers: Mapping[Hotkey, Offer]) -> dict[Hotkey, _Times]:
    """Return the seconds of each miner's transfers; empty until both a download and an upload have been measured.

    An unmeasured direction gets the slowest rate of the other miners, ignoring `max_outliers` of them.
    """
    links = {hotkey: workload.speed(hotkey).link for hotkey in offers}
    downs = [link.down for link in links.values() if link.down is not None]
    ups = [link.up for link in links.values() if link.up is not None]
    times = {}
    for hotkey, offer in offers.items() if downs and ups else ():
        link = links[hotkey]
        down = link.down or _usual(downs)
        up = link.up or _usual(ups)
        updates = {name: size * down for name, size in offer.updates.items()}
        answers = {name: size * up for name, size in offer.answers.items()}
        times[hotkey] = _Times(ROUND_TRIPS * link.round_trip, down, up, updates, answers)
    return times


def _usual(values: Sequence[float]) -> float:
    return sorted(values)[-1 - max_outliers(len(values))]


def _usual_times(times: Sequence[_Times]) -> _Times:
    return _Times(
        _usual([each.latency for each in times]),
        _usual([each.down for each in times]),
        _usual([each.up for each in times]),
        {name: _usual([each.updates[name] for each in times]) for name in times[0].updates},
        {name: _usual([each.answers[name] for each in times]) for name in times[0].answers},
    )


def _is_fast(seconds: Mapping[str, float], rate: float, band: float = 1.0) -> bool:
    """Whether one direction of a link has 400 Mbit/s, or moves the finest codec in 0.1 s.

    `seconds`: of a transfer in each codec, the finest first.
    `rate`: seconds per byte.
    `band`: the factor by which both limits are relaxed.
    """
    return rate <= band * _FAST or next(iter(seconds.values())) <= band * _BRIEF


def _options(seconds: Mapping[str, float], rate: float, recent: Sequence[str]) -> list[_Option]:
    """Return the codecs to choose from for one direction of a link, each with its seconds and its harm to the loss.

    A fast link has only the finest codec.
    `seconds`: of a transfer in each codec, the finest first.
    `rate`: seconds per byte.
    `recent`: the latest choices; if the last was the finest, a slightly slower link still counts as fast.
    """
    options = [_Option(name, 2.0**place, each) for place, (name, each) in enumerate(seconds.items())]
    return options[:1] if _is_fast(seconds, rate, _BAND if options[0].name in recent[-1:] else 1.0) else options


def _choose(options: Sequence[_Option], seconds: float, slack: float, recent: Sequence[str]) -> _Option:
    """Return the codec with the least harm to the loss that fits a time limit, or else the fastest one.

    `options`: the codecs, with their harm and their seconds.
    `seconds`: the limit.
    `slack`: the seconds by which the present codec may exceed the limit and stay, so that choices do not oscillate.
    `recent`: the latest choices, the present codec last. If they differ, a present codec that fits is kept even where
    a finer one would fit too.
    """
    wanted = min(options, key=lambda each: (max(each.seconds, seconds), each.cost))
    limit = max(seconds, wanted.seconds) + slack
    same = [each for each in options if each.name in recent[-1:] and each.seconds <= limit]
    kept = min(same, key=lambda each: each.cost, default=wanted)
    return kept if kept.cost <= wanted.cost or len(set(recent)) > 1 else wanted


def _too_slow(
    config: ValidatorConfig,
    workload: Workload,
    offers: Mapping[Hotkey, Offer],
    times: Mapping[Hotkey, _Times],
    update: str,
    allowed: float,
) -> dict[Hotkey, str]:
    """Return the miners whose links are too slow to take part, with the reasons; at most `max_outliers` of them.

    `config`, `workload`: the resolved settings, and the measured links.
    `offers`, `times`: the bytes and the seconds of each miner's transfers in each codec.
    `update`: the codec of the round's update.
    `allowed`: the seconds into which that update and a miner's smallest answer must fit.
    """
    found = []
    for hotkey, own in times.items():
        free = allowed - own.latency - own.updates[update]
        offer = offers[hotkey]
        upload = min(own.answers.values())
        size = offer.updates[update]
        if len(workload.speed(hotkey).link.downs) < _MEASURED:
            continue
        up = f", {8e-6 / own.up:.3g} up" if workload.speed(hotkey).link.ups else ""
        link = f"at {8e-6 / own.down:.3g} Mbit/s down{up} and {1000 * own.latency / ROUND_TRIPS:.0f} ms"
        if free < upload:
            seconds = f"take {allowed - free + upload:.1f} s of the {allowed:.1f} s that a round allows"
            found.append((free - upload, hotkey, f"{link}, an update of {size / 1e6:.2g} MB and an answer {seconds}"))
        elif hotkey not in workload.current and offer.weights * own.down > MAX_UPDATES * free:
            found.append((0.0, hotkey, f"{link}, the complete weights would take more than {MAX_UPDATES} rounds"))
    most = min(max_outliers(len(offers)), max(0, len(offers) - config.round.min_miners))
    return {hotkey: f"its link is too slow for this run: {why}" for _, hotkey, why in sorted(found)[:most]}


def with_finer_codecs(
    chosen: Transfers, workload: Workload, offers: Mapping[Hotkey, Offer], bounds: Mapping[Hotkey, Bound]
) -> Transfers:
    """Give finer codecs to miners without a work log, where that lets them compute more and delays nobody.

    `chosen`: the transfers by the links alone.
    `workload`: the measured speeds.
    `offers`: the bytes of each miner's transfers in each codec.
    `bounds`: the largest order that can be audited in each codec, for these miners.
    """
    gradients = dict(chosen.gradients)
    times = dict(chosen.times)
    for hotkey in bounds.keys() & times.keys():
        pace = workload.speed(hotkey).pace
        sizes = offers[hotkey].answers
        if not pace:
            continue
        receiving, sending = times[hotkey]
        longest = max(sending, chosen.seconds - receiving - workload.pause)
        uploads = {name: sending * (size / sizes[gradients[hotkey]]) for name, size in sizes.items()}
        tokens = {
            name: min(bounds[hotkey][name], (chosen.seconds + sending - upload) / pace)
            for name, upload in uploads.items()
            if sending <= upload <= longest
        }
        best = max([gradients[hotkey], *reversed(tokens)], key=tokens.__getitem__)
        gradients[hotkey] = best
        times[hotkey] = receiving, uploads[best]
    return replace(chosen, gradients=gradients, times=times)
