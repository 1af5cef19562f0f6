"""Tell the user what the records of the rounds show, such as failures of miners, small orders and slow transfers."""

from collections import Counter

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import downloads_outlast_rounds
from fedgpt2.errors import Culprit
from fedgpt2.protocol.round_record import Limit, PlanRecord, RoundRecord
from fedgpt2.reporting.observe.among_friends import is_among_friends
from fedgpt2.reporting.observe.exclusions import Exclusions
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.reporting.observe.lines import speedup_line
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of, all_algorithms
from fedgpt2.validator.notices.fallbacks import UNSCREENED, fallback_notices
from fedgpt2.validator.notices.lora_advice import link_advice
from fedgpt2.validator.plan.forecast import Exchange
from fedgpt2.validator.plan.gradient_orders import DEADLINE_SHARE

_MAX_COMPLAINTS = 8  # largest number of failures reported after a round; further ones are reported if they happen again
_SLOW_SECONDS, _SLOW_SHARE = 5.0, 1 / 3  # transfers are slow if they take more than 5 s and a third of the round
_LEAST_SEND_SECONDS = 1.0
_FEWER_BYTES = "--codec.update int4 --codec.gradient int4 sends at most 27 % of the bytes (docs/architecture.md)"
_GONE = ("unreachable", "timed_out", "cut_off", "cancelled")  # no notice here: the collector reports absent miners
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


class Watch:
    """Reports each round, and writes notices.

    A notice says that the aggregation rule has changed, why a miner's work failed (each reason once for each miner),
    what keeps the orders too small (each limit once), that transfers are slow (once), that nobody is paid, or why the
    planner has chosen another algorithm or fewer miners.
    """

    def __init__(self, config: ValidatorConfig, observer: Observer, *, short_answers: bool = False) -> None:
        """`short_answers`: see `audit.short_answers`."""
        self._short_answers = short_answers
        self._config = config
        self._fallbacks = fallback_notices(config)
        self._rule = config.aggregation.rule
        self._advise = not config.codec.sends_updates and algorithm_of(config).is_gradient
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
            told = miner.fault == Culprit.VALIDATOR or miner.reason in _GONE or key in self._told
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
