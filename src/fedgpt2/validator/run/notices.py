"""Tell the user what the records of the rounds show: failures of miners, waiting miners, a changed learning rate."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace
from statistics import fmean
from typing import Any

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import REMOTE, downloads_outlast_rounds, may_share_memory, may_stream, streaming_obstacle
from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.errors import Culprit
from fedgpt2.protocol.round_record import Limit, PlanRecord, RoundRecord
from fedgpt2.reporting.observe.lines import speedup_line
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.reasons import Exclusions, is_among_friends
from fedgpt2.reporting.observe.text import count, loss, many
from fedgpt2.terminal import shell_word
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of, all_algorithms
from fedgpt2.training.codec.dense import Dense
from fedgpt2.validator.plan.forecast import Exchange, length_for_same_loss
from fedgpt2.validator.plan.gradient_orders import DEADLINE_SHARE
from fedgpt2.validator.plan.schedule import Position, decays, learning_rate, round_tokens
from fedgpt2.validator.run.requirements import link_advice
from fedgpt2.validator.step.checkpoint_state import Best
from fedgpt2.validator.step.update import SkipReason

_MAX_COMPLAINTS = 8  # largest number of failures reported after a round; further ones are reported if they happen again
_SLOW_SECONDS, _SLOW_SHARE = 5.0, 1 / 3  # transfers are slow if they take more than 5 s and a third of the round
_LEAST_SEND_SECONDS = 1.0
_FEWER_BYTES = "--codec.update int4 --codec.gradient int4 sends at most 27 % of the bytes (docs/architecture.md)"
_LINK_FAILED = ("unreachable", "timed_out", "cut_off")  # no notice here: the collector reports unreachable miners
_IDLE = 0.8  # miners that are planned to compute for less of a round get a notice
_NEAR_DEADLINE = DEADLINE_SHARE / 2  # a round that takes a smaller share of the deadline was not cut short by it
_LASTING = 3  # rounds in which that must happen first
_SETTLED = 20  # the same over links, which the planner needs some rounds to measure
_UNPAID = 8  # audited rounds in a row without pay for anybody that get a notice; a weak trace needs several
_GRADIENTS = "synchronous data parallelism (a gradient a round)"
_SHORT_ANSWERS = (
    "many answers in this data set are too short to audit when a miner's weights differ from the validator's, so "
    "miners do not stream, and those without a work log may go unpaid; if you trust all miners, "
    "--ranking.audits 0 lifts both limits"
)
_MEASURED = 12  # rounds with a gain, after which it is reported
_JUMP = 1.5  # a learning rate that a restart multiplies by more than this gets a notice


class Watch:
    """Reports each round, and writes notices.

    A notice says that the aggregation rule has changed, why a miner's work failed (each reason once for each miner),
    what keeps the orders too small (each limit once), that transfers are slow (once), that nobody is paid, or why the
    planner has chosen another algorithm or fewer miners.
    """

    def __init__(self, config: ValidatorConfig, observer: Observer, *, short_answers: bool = False) -> None:
        """`short_answers`: see `audit.logs`."""
        self._short_answers = short_answers
        self._config = config
        self._fallbacks = fallback_notices(config)
        self._rule = config.aggregation.rule
        # with shared memory, the advised codecs would only end the speculation
        shares = config.axons.addresses and not REMOTE.holds(config) and may_share_memory(config)
        self._advise = not shares and not config.codec.sends_updates and algorithm_of(config).is_gradient
        self._observer = observer
        self._told: set[tuple[str, str]] = set()
        self._limits: Counter[Limit] = Counter()
        self._streams = False
        self._measured = 0  # rounds in a row whose records have a gain
        self._exclusions = Exclusions()
        self._slow_rounds: Counter[str] = Counter()  # that bear out each advice of the planner
        self._about_settings: set[str] = set()
        self._unpaid = 0  # audited rounds

    def round_done(self, record: RoundRecord) -> None:
        """Report a round, and write the notices for it."""
        if self._config.model.init and record.initial_val_loss is not None:
            self._observer.announce(
                f"{self._config.model.init} has a validation loss of {loss(record.initial_val_loss)}"
            )
        self._observer.round_done(record)
        for miner in record.miners:
            if miner.admitted:
                self._exclusions.admitted(miner.hotkey)
        for line in [
            *self._complaints(record),
            *self._small_orders(record),
            *self._forecast(record),
            *self._gain(record),
            *self._settings(record),
            *self._pay(record),
        ]:
            say = self._observer.explain if line == UNSCREENED else self._observer.notice
            say(line)
        if record.rule != self._rule and not record.is_direct:
            self._rule = record.rule
            miners = many(len(record.miners), "miner")
            change = f'the aggregation rule "{record.rule}" combines the work of {miners}'
            self._observer.explain(f"from round {record.round} on, {change}")
        seconds = record.seconds
        is_undecided = not all(miner.admitted for miner in record.miners)  # the planner may yet choose streaming
        planned = (
            record.plan and record.plan.forecast and (record.plan.streaming or record.plan.left_out or is_undecided)
        )
        if (
            self._advise
            and not planned
            and seconds.send + seconds.receive > max(_SLOW_SECONDS, _SLOW_SHARE * seconds.total)
        ):
            self._advise = False
            share = (seconds.send + seconds.receive) / seconds.total
            state = "--codec.state fp32 " if codec.get(self._config.codec.state, "state").relative_error else ""
            self._observer.notice(f"transfers took {share:.0%} of round {record.round}; {state}{_FEWER_BYTES}")

    def _complaints(self, record: RoundRecord) -> list[str]:
        lines: dict[tuple[str, str], str] = {}
        for miner in record.miners:
            key = (miner.axon, miner.reason or "")
            told = miner.fault == Culprit.VALIDATOR or miner.reason in _LINK_FAILED or key in self._told
            if miner.status == "failed" and miner.detail and not told:
                lines[key] = f"{miner.axon}: {miner.reason}: {miner.detail}"
        shown = list(lines)[:_MAX_COMPLAINTS]
        self._told.update(shown)
        return [lines[key] for key in shown]

    def _settings(self, record: RoundRecord) -> list[str]:
        """Say once which settings a training algorithm does not follow as typed."""
        is_audited = record.evidence.checks or record.evidence.traces or _SHORT_ANSWERS in self._about_settings
        held_back = self._short_answers and is_audited
        # held back, streaming's notice would name another cause; and if the run streams, it asks for no action
        is_quiet = held_back or (is_among_friends(self._config) and record.plan and record.plan.streaming)
        ways = [way for way in all_algorithms() if not (is_quiet and way.continuous)]
        notices = [way.notice(self._config, record.plan) for way in ways] if record.plan else []
        notices.append(_SHORT_ANSWERS if held_back else None)
        if not record.is_direct:
            notices += self._fallbacks
        lines = [line for line in notices if line and line not in self._about_settings]
        self._about_settings.update(lines)
        return lines

    def _pay(self, record: RoundRecord) -> list[str]:
        if not record.evidence.traces:
            return []
        self._unpaid = 0 if any(miner.pay for miner in record.miners) else self._unpaid + 1
        if self._unpaid != _UNPAID:
            return []
        answers = codec.get(self._config.codec.gradient, "gradient")
        lossy = algorithm_of(self._config, record.plan).is_gradient and not codec.is_precise(answers)
        size = "--data.windows" if self._config.data.windows else "--optimizer.batch"
        return [
            f"no miner's work was verified in {_UNPAID} audited rounds, so nobody is paid. If the miners are honest, "
            "their batches are too large for the audits: lower "
            f"{size}{', or use --codec.gradient bf16' if lossy else ''}"
        ]

    def _forecast(self, record: RoundRecord) -> list[str]:
        forecast = record.plan.forecast if record.plan else None
        if not record.plan or not forecast:
            return []
        new = [hotkey for hotkey, why in forecast.left_out.items() if self._exclusions.is_news(hotkey, why)]
        lines = [f"{hotkey} gets no orders: {forecast.left_out[hotkey]}" for hotkey in new]
        if new and (advice := link_advice(self._config)) and advice not in self._about_settings:
            self._about_settings.add(advice)
            lines.append(advice)
        if bool(record.plan.streaming) != self._streams:
            self._streams = not self._streams
            lines.append(f"from round {record.round} on, the run trains by {_way(record.plan)}")
        # The rates of small transfers are mostly noise, so the advice waits until sending really costs time.
        idle = record.seconds.send + (0.0 if record.plan.streaming else record.seconds.receive)
        if forecast.advice and idle > max(_LEAST_SEND_SECONDS, _SLOW_SHARE * record.seconds.total):
            self._slow_rounds[forecast.advice] += 1
            if self._slow_rounds[forecast.advice] == _LASTING:
                lines.append(forecast.advice)
        return lines

    def _gain(self, record: RoundRecord) -> list[str]:
        """Say what a group gains, once that is well measured."""
        self._measured = self._measured + 1 if record.gain else 0
        if not record.gain or self._measured != _MEASURED:
            return []
        return [speedup_line(record.gain.speedup, record.gain.token_factor)]

    def _small_orders(self, record: RoundRecord) -> list[str]:
        plan = record.plan
        if plan is None or (plan.limit != "text" and (plan.computing is None or plan.computing >= _IDLE)):
            return []
        if plan.limit == "deadline" and record.seconds.total < _NEAR_DEADLINE * self._config.round.deadline:
            return []
        self._limits[plan.limit] += 1
        lasting = _SETTLED if downloads_outlast_rounds(self._config) else _LASTING
        if self._limits[plan.limit] != (1 if plan.limit == "text" else lasting):
            return []
        advice = _advice(self._config, record, plan.limit)
        idle = "" if plan.limit == "text" else f"miners compute {plan.computing:.0%} of the time: "
        return [idle + advice] if advice else []


def _way(plan: PlanRecord) -> str:
    stream = plan.streaming
    return f"Streaming DiLoCo ({Exchange.of(stream)})" if stream else _GRADIENTS


def _advice(config: ValidatorConfig, record: RoundRecord, limit: Limit) -> str | None:
    """Explain a limit of the orders and how to lift it; None for one that passes by itself, or that the user set."""
    orders = [miner.tokens for miner in record.miners]
    grows = config.optimizer.first_batch or config.optimizer.critical_batch
    match limit:
        case "batch" if grows and sum(orders) < config.optimizer.batch // 2:
            return None
        case "batch":
            return "a larger --optimizer.batch would keep them busy, but this model gains little from larger batches"
        case "share" if len(orders) > 1:
            return (
                "the fast ones wait for the slow ones, because a robust rule limits each miner's share of the tokens; "
                "if you trust all miners, use --aggregation.rule mean"
            )
        case "deadline":
            return "an order may take only half of --round.deadline; raise it"
        case "text":
            sizes = " to ".join(f"{tokens:,}" for tokens in sorted({min(orders), max(orders)}))
            typed = f", not the {config.data.windows} sequences of --data.windows" if config.data.windows else ""
            given = [name for name in ("max_pages", "span") if getattr(config.data, name)]
            also = f", leave out {' and '.join(f'--data.{name}' for name in given)}" if given else ""
            if record.deal and len(record.deal.orders) == len(record.miners):
                return f"round {record.round} has a whole epoch, so its orders have only {sizes} tokens{typed}"
            return (
                f"the size of the data set limits the orders of round {record.round} to {sizes} tokens{typed}: lower "
                f"--data.max_slots to the number of miners{also}, or use more data"
            )
    return None


def best_notice(best: Best) -> str:
    """Say which weights a run keeps."""
    if best.is_tie:
        when = f"after round {best.round}" if best.round else "before training"
        lowest = f"the lowest validation loss, {loss(best.loss)} {when}"
        return f"the last weights are kept: {lowest}, is within the noise of theirs"
    if not best.round:
        return f"the initial weights are kept: training has made their validation loss, {loss(best.loss)}, only worse"
    which = "averaged weights" if best.averaged else "weights"
    return f"the {which} after round {best.round} have the lowest validation loss, {loss(best.loss)}, and are kept"


def stalled_notice(best: Best) -> str:
    """Say that a run ends because it no longer improves, and how to go on."""
    return (
        f"early stopping: the validation loss has not fallen in {many(best.later, 'evaluation')} since round "
        f"{best.round}; --run.patience {2 * best.later} continues the run"
    )


def rate_notice(config: ValidatorConfig, earlier: ValidatorConfig, at: Position) -> str | None:
    """Return a notice if the settings `config` raise the learning rate at `at` far above that of the `earlier` ones."""
    before, now = learning_rate(earlier, at), learning_rate(config, at)
    if now <= _JUMP * before:
        return None
    rises = f"the learning rate rises from {before:.2e} to {now:.2e} in round {at.round}"
    if earlier.optimizer != config.optimizer:
        return f"{rises}, because the --optimizer settings have changed"
    return (
        f"{rises}, because its decay now ends later, and the loss may rise for a while; "
        f"--optimizer.horizon {at.round - 1} keeps it low"
    )


# --- Say what each setting does that a resumed run gets anew, or why it does nothing. No I/O.

_WARMUP = ("optimizer.warmup", "optimizer.warmup_tokens")
_DECAY = ("optimizer.min_lr_factor", "optimizer.horizon", "optimizer.decay")
_RATE = ("optimizer.lr", *_WARMUP, *_DECAY)
_BATCH = ("optimizer.batch", "optimizer.first_batch", "optimizer.critical_batch")
_OF_ADAM = ("optimizer.beta2", "optimizer.eps")
# With these, other data would have been refused.
_READING = ("data.column", "data.format", "data.encoding", "data.sheet", "data.roles", "data.revision", "data.person")
_OF_GROUPS = (  # keys and their beginnings
    *("codec.", "aggregation.", "ranking.", "round.", "limits.", "run.score_windows", "run.check_budget"),
    *("optimizer.warmup_exchanges", "optimizer.batch_stretch"),
    *("data.max_slots", "data.lease", "data.trial_share", "data.share", "data.span", "data.max_pages"),
)
_TITLES = {"muon": "Muon", "muon_whitened": "Muon", "adamw": "AdamW", "sgd": "SGD"}


def unused_notice(config: ValidatorConfig, former: Mapping[str, Any]) -> str | None:
    """Return a line for a run that has no round left; None if no setting has changed.

    `former`: the stored value of each changed setting, by `Flag.key`.
    """
    if not former:
        return None
    return f"{_flags(config, former)}: no effect, because no round is left; the run keeps its settings"


def effect_notices(
    config: ValidatorConfig, earlier: ValidatorConfig, former: Mapping[str, Any], at: Position, *, is_direct: bool
) -> list[str]:
    """Return a line for each effect that changed settings have on a run that goes on.

    `config`: the resolved settings.
    `earlier`: the same with the optimizer and the end that the run had.
    `former`: the stored value of each changed setting, by `Flag.key`.
    `at`: the next round.
    `is_direct`: whether the run takes direct rounds while it is alone.
    """
    by_effect: dict[str, dict[str, Any]] = {}
    for key, value in former.items():
        if key in _RATE:
            effect = _on_rate(config, earlier, {key: former[key] for key in _RATE if key in former}, at)
        elif key in _BATCH:
            effect = _on_batch(config, earlier, at)
        else:
            effect = _on_others(config, key, at, is_direct=is_direct)
        by_effect.setdefault(effect, {})[key] = value
    lines = [f"{_flags(config, keys)}: {effect}" for effect, keys in by_effect.items()]

    # A later end raises the rate too, because the decay then has further to go.
    is_same_rate = not former.keys() & _RATE
    if is_same_rate and (line := rate_notice(config, replace(earlier, optimizer=config.optimizer), at)):
        lines.append(line)
    return lines


def _on_rate(config: ValidatorConfig, earlier: ValidatorConfig, former: Mapping[str, Any], at: Position) -> str:
    unchanged = replace_values(config, former)  # with today's end, which changes the rate too
    now = learning_rate(config, at)
    name = _TITLES.get(config.optimizer.name, config.optimizer.name)
    if now != learning_rate(unchanged, at):
        before = learning_rate(earlier, at)
        return f"the learning rate of {name} goes from {before:.2e} to {now:.2e} in round {at.round}"
    if not former.keys() & _DECAY:
        return "no effect, because the warm-up is over" if former.keys() & _WARMUP else "no effect"
    if decays(config) or decays(unchanged):
        return f"the learning rate of {name} stays at {now:.2e} in round {at.round}, and decays differently later"
    if config.optimizer.min_lr_factor == 1:
        return "no effect, because the learning rate does not decay with --optimizer.min_lr_factor 1"
    return "no effect, because the learning rate decays only in a run with --epochs, --tokens or --rounds"


def _on_batch(config: ValidatorConfig, earlier: ValidatorConfig, at: Position) -> str:
    if config.data.windows:
        return "no effect on the batch size, because --data.windows sets it"
    before = round_tokens(earlier, at.before)
    now = round_tokens(config, at.before)
    if now != before:
        return f"the batch size goes from {before:,} to {now:,} tokens in round {at.round}"
    # the batch is the smallest of a ramp and two limits
    return f"no effect yet, because another setting keeps the batch size at {now:,} tokens"


def _on_others(config: ValidatorConfig, key: str, at: Position, *, is_direct: bool) -> str:
    if key in _READING and config.data.sites:
        return "this machine's site checks whether it still reads its rows as before"
    if key in _READING:
        return "no effect, because the data set reads as before"
    if key in _OF_ADAM and config.optimizer.name == "sgd":
        return "no effect, because the optimizer is SGD"
    if is_direct and key.startswith(_OF_GROUPS):
        return "no effect until another machine joins"
    if key == "run.eval_windows":
        return "the validation loss is measured on other sequences from now on, so do not compare it with earlier ones"
    return f"in effect from round {at.round} on"


def _flags(config: ValidatorConfig, former: Mapping[str, Any]) -> str:
    values = values_of(config)
    return ", ".join(f"--{key} {_typed(values[key])} (was {_typed(value)})" for key, value in former.items())


def _typed(value: object) -> str:
    """Return a value as a user would type it."""
    if isinstance(value, bool):
        return str(value).lower()
    return f"{value:g}" if isinstance(value, float) else shell_word(str(value))


# --- Tell the operator early how long a run must be for this group to get the model of one machine.

_WORSE = 1.05  # a run that should be so many times as long gets a notice
_DOUBLED_ROUNDS = 1.6  # times the further tokens that rounds of twice the length cost, by the forecast's law
_AGAIN = 1.25  # and another when the group has come to need so many times the length that the last one has named


def needed_length(config: ValidatorConfig, token_factor: float, trained: int) -> float:
    """Return the factor on a run's length with which it ends at the loss of one machine; 1 if it has no length.

    `token_factor`: see `Plan`. `trained`: the tokens so far; only the rest of the run learns less.
    """
    rest = max(0.0, 1 - trained / config.tokens) if config.tokens else 0.0
    # The forecast is for steady rounds. Those of joining and probation are about twice as long, which matters the more,
    # the shorter the run is for its group.
    further = (token_factor - 1) * min(token_factor, _DOUBLED_ROUNDS)
    return length_for_same_loss(1 + rest * further)


def is_news(length: float, announced: float) -> bool:
    """Whether to name a factor on the run's length, after `announced` has been named, or is 1."""
    return length >= (_AGAIN * announced if announced > 1 else _WORSE)


def length_notice(config: ValidatorConfig, length: float, *, is_taken: bool) -> str:
    """Say that the run should be `length` times as long. `is_taken`: whether it has been made so."""

    def flag(factor: float) -> str:
        return (
            f"--epochs {factor * config.epochs:.3g}"
            if config.epochs
            else f"--tokens {count(round(factor * config.tokens))}"
        )

    if is_taken:
        return (
            f"this group learns less from each token, so for the model that one machine gets with {flag(1)}, "
            f"it trains on about {count(round(length * config.tokens))} tokens"
        )
    return (
        f"expect a worse model than one machine gets with {flag(1)}, because this group learns less from each token; "
        f"to make up for that, press Ctrl-C and start again with about {flag(length)}"
    )


# --- Name the settings that turn off a feature of checked rounds which the run would otherwise use. No I/O.

UNSCREENED = "--lora.rank freezes the output head, so gradients are not screened for backdoors"
_RULES = ("default", "mean")  # these draw nothing from the digests, which are not known yet


def fallback_notices(config: ValidatorConfig) -> list[str]:
    """Return a line for each feature that the resolved settings turn off, with the flag that does so."""
    lines = []
    is_remote = REMOTE.holds(config)

    # Streaming helps only miners on other machines.
    if (is_remote or config.validator.port) and config.round.streaming == "planned" and not may_stream(config):
        lines.append(_why_not_streaming(config))

    # Miners speculate only if all of them share memory with a validator on a GPU.
    on_local_gpus = config.device.startswith("cuda") and bool(config.axons.addresses) and not is_remote
    if on_local_gpus and may_share_memory(config) and (obstacle := speculation_obstacle(config)):
        lines.append(f"because of {obstacle}, miners do not begin their next gradient while the last one is checked")

    if config.model.shape.lora:
        lines.append(UNSCREENED)
        if on_local_gpus:
            lines.append("because of --lora.rank, miners use no shared memory, and wait while a gradient is checked")
    return lines


def _why_not_streaming(config: ValidatorConfig) -> str:
    """Name the flag that keeps a run from streaming, and the changes that would let it."""
    obstacle = streaming_obstacle(config)
    changes = [f"leave out {obstacle}"] if obstacle else []
    if config.rounds:
        changes.append("give --tokens or --epochs in place of --rounds")
    cause = f"{obstacle or '--rounds'} rules out Streaming DiLoCo, which is faster over slow links"
    return f"{cause}; to allow it, {' and '.join(changes)}"


def speculation_obstacle(config: ValidatorConfig) -> str | None:
    """Return a flag whose value keeps the validator from computing candidate weights; None if there is none."""
    obstacles = {
        "--codec.update": config.codec.sends_updates,
        "--codec.state": not isinstance(codec.find(config.codec.state), Dense),
        "--codec.gradient": not isinstance(codec.find(config.codec.gradient), Dense),
        "--round.overlap": not config.round.overlap,
        "--aggregation.rule": config.aggregation.rule not in _RULES,
    }
    return next((flag for flag, holds in obstacles.items() if holds), None)


# --- Tell from the records of a finished run whether it has learnt anything, and if not, which setting is likely wrong.

_ROUNDING = 1e-5  # nats; a held-out loss that moves less has not moved
_KNOWN = 0.1  # nats; with a lower loss, the model knows the held-out rows, and has nothing left to gain on them
_TRIAL_STEPS, _TRIAL_RISE = 10, 1.1  # in so few steps, the loss may rise by this factor with the right settings
_IDLE_RATE = 1e-6  # a few steps with this learning rate change next to nothing
_TOO_HIGH = "The learning rate is likely too high: use a lower --optimizer.lr or leave it out, in another --run.dir"
_TOO_LOW = "The learning rate is likely too low: use a higher --optimizer.lr or leave it out, in another --run.dir"
_TOO_FEW = (
    "Too few miners gave usable work: use more, or --aggregation.rule mean if you trust all, in another --run.dir"
)


def fallen_training_loss(records: Iterable[RoundRecord]) -> tuple[float, float] | None:
    """Return the training loss at the start of a run and in the last quarter of its steps if it fell; else None.

    A few held-out rows may not show what such a run has learnt, as when rows were added to data that it knew. Its first
    batch may then hold only known rows, so the mean of the first half counts too, unless that has diverged.
    """
    losses = []
    initial = 0.0  # the validation loss before the first step
    for record in records:
        initial = record.initial_val_loss or initial
        if record.applied and record.learning_rate > _IDLE_RATE and record.train_loss is not None:
            losses.append(record.train_loss)
    if len(losses) < 2:
        return None
    first_half = fmean(losses[: len(losses) // 2])
    start = max(losses[0], min(first_half, initial))
    end = fmean(losses[-max(1, len(losses) // 4) :])
    return (start, end) if end < start else None


def why_nothing_learnt(records: Iterable[RoundRecord]) -> str | None:
    """Return the finding and advice if a run took no step, or its held-out loss was never below the first; else None.

    `records`: all rounds from the first. Those after the first lower loss are not read. A trial of a few steps may
    end at or a little above its first loss, unless the loss gate objected to most of them.
    """
    first: float | None = None
    lowest: float | None = None
    skipped: Counter[str | None] = Counter()
    steps = halved = 0
    highest_rate = 0.0
    for record in records:
        steps += record.applied
        highest_rate = max(highest_rate, record.learning_rate)
        halved += record.reason == SkipReason.HALVED
        if not record.applied:
            skipped[record.reason] += 1
        if first is None:
            first = record.initial_val_loss
        if first is None or record.val_loss is None or not steps:
            continue
        if record.val_loss < max(first - _ROUNDING, _KNOWN):
            return None
        lowest = record.val_loss if lowest is None else min(lowest, record.val_loss)

    if skipped and not steps:
        advice = _TOO_FEW if 2 * skipped[SkipReason.TOO_FEW] > skipped.total() else _TOO_HIGH
        return f"the run learnt nothing: no step was taken in {many(skipped.total(), 'round')}. {advice}"
    if first is None or lowest is None:
        return None  # nothing was measured
    has_risen = lowest > first + _ROUNDING
    full_steps = steps - halved
    is_trial = steps <= _TRIAL_STEPS and full_steps >= halved + skipped[SkipReason.LOSS_GATE]
    could_move = has_risen or highest_rate > _IDLE_RATE  # the effects of a few real steps may cancel by chance
    if could_move and is_trial and lowest < _TRIAL_RISE * first:
        return None
    advice = _TOO_HIGH if has_risen else _TOO_LOW
    return (
        f"the run learnt nothing: its validation loss began at {loss(first)}, and was {loss(lowest)} at best. {advice}"
    )
