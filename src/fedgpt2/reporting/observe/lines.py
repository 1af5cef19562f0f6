"""Show a run as plain lines. The display and the miners' news use many of the same."""

import textwrap
from collections import Counter
from collections.abc import Callable, Sequence

from fedgpt2.errors import Culprit, Reason, printable
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.observe.failure_reasons import meaning_of
from fedgpt2.reporting.observe.formatting import count, duration, loss, many
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.progress import PhaseTimes, Progress
from fedgpt2.reporting.observe.view import RunView
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.terminal import escaped
from fedgpt2.units import volume

_WIDTH = 100  # most columns of the lines about a round
_LONGEST = 4  # phases that the closing line lists
_LEAST = 0.01  # phases that take less than this fraction of a round's time are not listed
_FEWEST_EPOCHS = 0.01  # fewer are not shown
_MOST_PLACES = 10
_HELPERS_WIDTH = 24  # most columns of the names in a round's line; longer lists are counted
_MOST_FAULTS = 8  # failures listed one by one; if there are more, they are counted by reason
_LIMITS = {  # `validator.notices.rounds` advises on these and on the deadline
    "growth": "; the batch size is still ramping up",
    "batch": "; the global batch size is at its limit",
    "share": "; fast miners wait for slow ones",
    "text": "; the size of the data set limits the batch",
}
_STEPS = {
    "halved": "the full step would have raised the loss",
    "loss_gate": "the step would have raised the loss",
    "too_few": "too few gradients were admitted",
    "non_finite": "the combined gradient was not finite",
    "wrong_sum": "the sum of the sites' answers cannot be right",
}
_FRIENDS_PHASES = {
    "waiting for miners": "waiting for the machines",
    "ranking": "checking the work",
    "waiting for the ranking": "waiting for the checks",
}


class Lines(RunView):
    """Writes a line for each event."""

    def __init__(self, write: Callable[[str], None], *, is_private: bool = False) -> None:
        """`is_private`: whether only the user can read what is written, so that it may quote their data."""
        super().__init__()
        self._is_private = is_private
        self._write: Callable[[str], None] = lambda line: write(escaped(line, keep="\n"))
        self._written: dict[str, str] = {}  # the last one written, by hotkey

    def started(self, start: RunStart) -> None:
        """Write a line about the run, and one with the losses of simple models for comparison."""
        super().started(start)
        resumed = f", resuming after round {start.resumed_after}" if start.resumed_after else ""
        miners = f", {many(len(start.axons), 'miner')}" if start.axons else ""  # on a subnet, they are found later
        miners = "" if start.among_friends else miners
        what = f"{model_words(start)}, {data_words(start)}{miners}"
        self._write(f"run {start.run_dir}: {what}, {length_words(start)}{resumed}")
        if start.unigram_loss is not None:
            self._write(baselines_line(start.unigram_loss, start.bigram_loss))

    def waiting(self, message: str) -> None:
        """Write the message, with the names of the miners in it."""
        super().waiting(message)
        if message:
            self._write(message if self.end else self.state)

    def round_done(self, record: RoundRecord) -> None:
        """Write the line that `round_line` returns, and indented ones about the sites and what went wrong."""
        super().round_done(record)
        start = self.start
        helpers = _helpers(record, self.names) if start.among_friends else None
        self._write(round_line(record, start.rounds, pace(self), helpers=helpers))
        missing = [miner for miner in record.miners if not miner.admitted]
        failed = [miner for miner in missing if not _is_joining(miner, record)]
        joining = len(missing) - len(failed)
        awaited = f"still receiving the weights: {many(joining, 'miner')}" if joining else ""
        doubts = self._new_concerns(record) if start.among_friends else []
        by_site = _site_losses(record, self.names)
        for remark in [by_site, step_line(record), *_faults(failed, self.names), *doubts, awaited]:
            for line in textwrap.wrap(remark, _WIDTH, initial_indent="  ", subsequent_indent="    "):
                self._write(line)

    def _new_concerns(self, record: RoundRecord) -> list[str]:
        """Describe the concerns about admitted work that have changed since their miners' last admitted round."""
        lines = []
        for miner in record.miners:
            if miner.admitted:
                why = self.concerns.get(miner.hotkey, "")
                if why and why != self._written.get(miner.hotkey):
                    lines.append(f"{self.names.label(miner.hotkey, miner.axon)}: {why}")
                self._written[miner.hotkey] = why
        return lines

    def notice(self, line: str) -> None:
        """Write the notice, with the names of the miners in it."""
        self._write(self.names.within(line))

    def explain(self, line: str) -> None:
        """Write the line as a notice, unless the run is known to be among friends."""
        if not self.start.among_friends:
            self.notice(line)

    def announce(self, line: str) -> None:
        """Write the line as it is."""
        self._write(line)

    def example(self, text: str) -> None:
        """Write the example, or else where to find it."""
        elsewhere = "left out, because others may read this log; fedgpt2 data verify shows one"
        self._write(f"example: {text if self._is_private else elsewhere}")

    def finished(self, end: RunEnd) -> None:
        """Write why the run has ended, the miners' places, and the line that `closing_line` returns."""
        super().finished(end)
        self._write(self.state)
        among_friends = self.start.among_friends
        if places := places_line(end, self.names, among_friends=among_friends):
            self._write(places)
        self._write(closing_line(end, self.times, among_friends=among_friends))


def model_words(start: RunStart) -> str:
    """Name the model and the size of what is trained: `distilgpt2 (81.9M parameters)`."""
    trained = "LoRA parameters" if start.model.endswith("+lora") else "parameters"
    return f"{start.model_name or start.model} ({count(start.parameters)} {trained})"


def baselines_line(unigram: float | None, bigram: float | None) -> str:
    """State the validation losses of simple models, with what these are."""
    models = {"counting tokens (unigram)": unigram, "counting pairs (bigram)": bigram}
    known = [f"{name} {loss(value)}" for name, value in models.items() if value is not None]
    return f"losses to beat: {', '.join(known)}"


def data_words(start: RunStart) -> str:
    """Name what the model is trained on: `data set my.txt`, or `3 sites`."""
    return many(len(start.sites), "site") if start.sites else f"data set {start.source}"


def length_words(start: RunStart) -> str:
    """Say for how long the run trains: `for 2.5M tokens (3.0 epochs)`, or `until the validation loss stops falling`."""
    epochs = start.tokens / start.text_tokens if start.text_tokens else 0.0
    limits = [
        many(start.rounds, "round") if start.rounds else "",
        f"{count(start.tokens)} tokens{f' ({epochs:.1f} epochs)' if epochs >= 0.1 else ''}" if start.tokens else "",
        duration(start.seconds) if start.seconds else "",
    ]
    if start.protected_epochs:
        return f"for {many(start.protected_epochs, 'epoch')}"
    length = " or ".join(filter(None, limits))
    ends = [f"for {length}" if length else "", "until the validation loss stops falling" if start.stops_early else ""]
    return ", or ".join(filter(None, ends)) or "until it is stopped"


def round_line(record: RoundRecord, rounds: int = 0, more: Sequence[str] = (), *, helpers: str | None = None) -> str:
    """Describe a round in at most 100 columns; `rounds`: number of rounds of the run, 0 if it has no end.

    `more`: further parts. If room is short, the round's seconds are left out, and then the first of these parts.
    `helpers` replaces the number of admitted miners.
    """
    admitted = sum(miner.admitted for miner in record.miners)
    parts = [
        f"round {record.round}/{rounds}" if rounds else f"round {record.round}",
        f"train {loss(record.train_loss)}" if record.train_loss is not None else "",
        f"val {loss(record.val_loss)}" if record.val_loss is not None else "",
        f"{record.val_bits_per_byte:.3f} bits/byte" if record.val_bits_per_byte else "",
        f"{admitted}/{len(record.miners)} admitted" if helpers is None else helpers,
    ]
    optional = [f"{record.seconds.total:.2f} s", *more]
    while len(line := "  ".join(filter(None, [*parts, *optional]))) > _WIDTH and optional:
        optional.pop(0)
    return line[:_WIDTH]


def _helpers(record: RoundRecord, names: Names) -> str:
    """Say whose work a round has used: `by host, Ada`, or `by 6 machines`; empty if only one machine had work.

    It is also empty for sites, of which a round leaves none out.
    """
    if len(record.miners) < 2 or record.sites:
        return ""
    used = [miner for miner in record.miners if miner.admitted]
    listed = ", ".join(names.name(miner.hotkey, miner.axon) for miner in used)
    return f"by {listed if 0 < len(listed) <= _HELPERS_WIDTH else many(len(used), 'machine')}"


def _site_losses(record: RoundRecord, names: Names) -> str:
    """List each site's own validation loss, the largest site first; empty if the round has measured none."""
    sites = sorted(record.sites or (), key=lambda site: -site.sequences)
    losses = [f"{names.name(site.hotkey)} {loss(site.val_loss)}" for site in sites if site.val_loss is not None]
    return f"val by site: {'; '.join(losses)}" if losses else ""


def step_line(record: RoundRecord) -> str:
    """Say why a round had no step, or a smaller one; empty if it had the full one."""
    if record.applied and not record.reason:
        return ""
    why = _STEPS.get(record.reason or "") or printable(record.reason or "no reason")
    return f"smaller step: {why}" if record.applied else f"step skipped: {why}"


def pace(view: RunView) -> list[str]:
    """Describe the epochs, the speed and what is left: `1.25 epochs`, `2.0k tokens/s`, `51:04 left`."""
    progress = view.progress
    end = progress.length
    epochs = progress.epochs
    speed = progress.speed
    left = view.seconds_left
    return [
        *([f"{count(progress.tokens)} of {count(end)} tokens"] if end else []),
        *([f"{epochs:.2f} epochs"] if epochs and epochs >= _FEWEST_EPOCHS else []),
        *([f"{count(round(speed))} tokens/s"] if speed else []),
        *([f"{duration(left)} left"] if left is not None else []),
    ]


def plan_line(record: RoundRecord) -> str:
    """Describe the planned orders of a round; empty if the user has fixed their size."""
    plan = record.plan
    if plan is None or plan.limit == "fixed":
        return ""
    orders = [miner.tokens for miner in record.miners]
    sizes = " to ".join(f"{tokens:,}" for tokens in sorted({min(orders), max(orders)}))
    computing = "" if plan.computing is None else f" and computes {plan.computing:.0%} of the time"
    return f"a miner gets {sizes} tokens{computing}{_LIMITS.get(plan.limit, '')}"


def speedup_line(speedup: float, token_factor: float = 1.0) -> str:
    """Describe a `Gain` by its `speedup` and its `token_factor`."""
    measured = f"the group has {speedup * token_factor:.1f} times the tokens a second of one machine"
    if round(token_factor, 1) == 1:
        return measured
    return f"{measured}; for the same loss, it needs an estimated {token_factor:.1f} times the tokens"


def stall_line(progress: Progress, seconds: float) -> str:
    """Say that the run stalls, `seconds` after its last round; empty if that time is still usual."""
    if progress.stall_seconds is None or seconds < progress.stall_seconds:
        return ""
    return f"no round has ended for {duration(seconds)}; one usually takes {progress.round_seconds:.1f} s"


def places_line(end: RunEnd, names: Names, *, among_friends: bool = False) -> str:
    """List the first places; empty unless several miners have verified tokens."""
    first = list(end.verified_tokens.items())[:_MOST_PLACES]
    if len(first) < 2:
        return ""
    if among_friends:
        return f"tokens contributed: {'; '.join(f'{names.name(hotkey)} {tokens:,}' for hotkey, tokens in first)}"
    places = [f"{place}. {names.label(hotkey)} {tokens:,}" for place, (hotkey, tokens) in enumerate(first, 1)]
    return f"ranking by the verified tokens of the whole run: {'; '.join(places)}"


def closing_line(end: RunEnd, times: PhaseTimes, *, among_friends: bool = False) -> str:
    """Describe a run in one line: its directory, peak memory, and mean seconds of a round and its longest phases."""
    parts = [f"{many(end.rounds, 'round')} in {end.run_dir}"]
    if end.peak_mb is not None:
        parts.append(f"peak memory {volume(end.peak_mb * 1e6)}")
    if times.total:
        longest = sorted(times.by_words.items(), key=lambda phase: -phase[1])[:_LONGEST]
        least = _LEAST * times.total
        words = _FRIENDS_PHASES if among_friends else {}
        phases = [f"{words.get(name, name)} {took / times.rounds:.2f}" for name, took in longest if took >= least]
        parts.append(f"{times.total / times.rounds:.2f} s per round: {', '.join(phases)}")
    return ", ".join(parts)


def _is_joining(miner: MinerRecord, record: RoundRecord) -> bool:
    """Whether the round has gone on without a newcomer, as planned. On a home uplink that lasts for minutes."""
    is_new = (record.roster or {}).get(miner.hotkey) is MinerStatus.JOINING
    return is_new and miner.reason == Reason.TIMED_OUT and miner.sent is None


def _faults(miners: Sequence[MinerRecord], names: Names) -> list[str]:
    """Describe why each miner's gradient was not admitted; for many miners, each reason with its count."""
    if len(miners) <= _MOST_FAULTS:
        return [f"{names.label(miner.hotkey, miner.axon)} {_fault(miner)}" for miner in miners]
    return [f"{many(times, 'miner')} {fault}" for fault, times in Counter(map(_fault, miners)).most_common()]


def _fault(miner: MinerRecord) -> str:
    blame = " (its fault)" if miner.fault == Culprit.MINER else ""
    return f"{miner.status}{blame}: {meaning_of(miner.reason)}"
