"""Put the rounds of our runs on the heat's clock, and sum up where their time went."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from benchmarks.race.drift import Stretch
from fedgpt2.protocol.round_record import RoundRecord

_STRETCH_SECONDS = 15


class Span(NamedTuple):
    """A round, in seconds since the start of the command."""

    start: float
    end: float
    tokens: int
    computing: float  # the seconds in which it waited for the work of the miners


@dataclass(frozen=True)
class Profile:
    """What a run of ours did until Ctrl-C."""

    minutes: list[int]  # the tokens of each whole minute since the start of the command
    speed: float  # tokens a second while the rounds wait for the miners' work
    checks: float  # share of the rounds' time in `rank_wait` and `checkpoint_wait`
    gate: float  # share of it in the loss gate
    screen: float | None  # the last speed-up that the screen showed
    stretches: list[Stretch]  # how that speed changed


def spans_of(records: Sequence[RoundRecord], committed: Sequence[float], share: float) -> list[Span]:
    """Return the times of the rounds, given those at which their records appeared and the machine's `share` of a core.

    A record appears late if its audits or evaluation overlap the next round. So a round ends when its record appears
    or when the next round starts, whichever is earlier.
    """
    spans: list[Span] = []
    for record, seen in zip(reversed(records), reversed(committed), strict=True):
        end = min(seen, spans[-1].start) if spans else seen
        spans.append(Span(end - share * record.seconds.total, end, record.progress, share * record.seconds.wait))
    return spans[::-1]


def tokens_by_minute(spans: Sequence[Span], seconds: float) -> list[int]:
    """Return the tokens of each whole minute within `seconds`. A round's tokens are spread evenly over its time."""
    starts = range(0, int(seconds) - 59, 60)
    return [round(sum(_tokens_within(span, start, start + 60) for span in spans)) for start in starts]


def stop_cost(spans: Sequence[Span], stopped: float, ended: float) -> float:
    """Return the seconds from Ctrl-C to the program's end, less those in which its last rounds trained as usual.

    A streaming group goes on training until its closing round. Its speed is taken to be that of the minute before.
    """
    since = max(spans[0].start, stopped - 60)
    before = sum(_tokens_within(span, since, stopped) for span in spans)
    after = sum(_tokens_within(span, stopped, ended) for span in spans)
    training = after * (stopped - since) / before if before else 0.0
    return ended - stopped - min(training, max(0.0, spans[-1].end - stopped))


def _tokens_within(span: Span, start: float, end: float) -> float:
    overlap = min(span.end, end) - max(span.start, start)
    return span.tokens * overlap / (span.end - span.start) if overlap > 0 else 0.0


def stretches_of(spans: Sequence[Span]) -> list[Stretch]:
    """Return the speed of computing over time. Pauses for evaluations and checkpoints do not count as slowness."""
    stretches = []
    warm = [span for span in spans[1:] if span.tokens and span.computing]  # the first round also loads and warms up
    for _, group in groupby(warm, key=lambda span: span.end // _STRETCH_SECONDS):
        rounds = list(group)
        speed = sum(span.tokens for span in rounds) / sum(span.computing for span in rounds)
        stretches.append(Stretch(round(rounds[0].start, 1), round(rounds[-1].end, 1), round(speed, 1)))
    return stretches


def profile_of(records: Sequence[RoundRecord], committed: Sequence[float], stopped: float, share: float) -> Profile:
    """Sum up the rounds that began before Ctrl-C came, after `stopped` seconds."""
    spans = spans_of(records, committed, share)
    before = [record for record, span in zip(records, spans, strict=True) if span.start < stopped]
    phases = [record.seconds for record in before]
    total = sum(each.total for each in phases)
    gains = [record.gain.speedup for record in before if record.gain]
    return Profile(
        minutes=tokens_by_minute(spans, stopped),
        speed=round(sum(record.progress for record in before) / sum(each.wait for each in phases) / share, 1),
        checks=round(sum(each.rank_wait + each.checkpoint_wait for each in phases) / total, 4),
        gate=round(sum(each.gate for each in phases) / total, 4),
        screen=round(gains[-1], 3) if gains else None,
        stretches=stretches_of(spans[: len(before)]),
    )
