"""The run as metrics for Prometheus, named by its conventions (https://prometheus.io/docs/practices/naming).

Only miners of the last round have metrics of their own, and at most 500 of them. So the answer stays small, even if
many miners come and go.
"""

from collections.abc import Iterable, Iterator, Mapping

from prometheus_client import CollectorRegistry, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from fedgpt2.reporting.dashboard.history import PHASES, History, MinerRow
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.view import Status

_MINERS = 500
_OF_MINERS = {
    "rating": ("rating", "Rating of the miner"),
    "pay": ("pay_ratio", "Share of the payout that the miner gets"),
    "weight": ("weight_ratio", "Share that the miner's gradient had in the last aggregate"),
}


def exposition(history: History, names: Names | None = None) -> bytes:
    """Return all metrics in Prometheus' text format."""
    registry = CollectorRegistry()
    registry.register(_Metrics(history, names or Names()))
    return bytes(generate_latest(registry))


class _Metrics(Collector):
    """Makes the metrics of a run at each request."""

    def __init__(self, history: History, names: Names) -> None:
        self._history = history
        self._names = names

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics."""
        rounds, totals = self._history.rounds, self._history.totals
        steps = {"taken": totals.applied, "skipped": len(rounds) - totals.applied}
        yield _counter("rounds", "Finished rounds, by whether the optimizer took a step", steps, "step")
        yield _counter("tokens", "Tokens of all admitted gradients", {"": totals.tokens})
        seconds = dict(zip(PHASES, totals.phases, strict=True))
        yield _counter("phase_seconds", "Time that each phase of the rounds took", seconds, "phase")
        moved = {"sent": totals.bytes_down, "received": totals.bytes_up}
        yield _counter("transferred_bytes", "Bytes sent to and received from miners", moved, "direction")
        now = self._history.status
        yield _gauge(
            "status", "1 for the status that the run has", {each.value: each is now for each in Status}, "status"
        )
        awaited = {str(hotkey): 1.0 for hotkey in self._history.awaited[:_MINERS]}
        yield _gauge("miner_awaited", "1 for each miner or site that the round waits for", awaited, "hotkey")
        if rounds:
            yield from self._last_round()

    def _last_round(self) -> Iterator[Metric]:
        last = self._history.rounds[-1]
        if last.train_loss is not None:
            yield _gauge("train_loss", "Loss before the last step, in nats per token", {"": last.train_loss})
        if (held_out := self._history.held_out_loss) is not None:
            yield _gauge("held_out_loss", "Latest validation loss, in nats per token", {"": held_out})
        yield _gauge("round_seconds", "Duration of the last round", {"": last.seconds})
        results = {"admitted": last.admitted, "refused": last.refused, "failed": last.failed}
        yield _gauge("miners", "Miners of the last round, by result", results, "status")
        shown = [row for row in self._history.miners.values() if row.round == last.round][:_MINERS]
        for name, (metric, about) in _OF_MINERS.items():
            yield _of_miners(f"fedgpt2_miner_{metric}", about, name, shown)
        yield _names(shown, self._names)


def _names(rows: Iterable[MinerRow], names: Names) -> Metric:
    """Return the names as a metric of their own, so that a new name does not begin new series of the others."""
    family = GaugeMetricFamily("fedgpt2_miner_info", "Name of the miner; always 1", labels=("hotkey", "name"))
    for row in rows:
        family.add_metric((row.hotkey, names.label(row.hotkey, row.axon)), 1)
    return family


def _of_miners(metric: str, about: str, name: str, rows: Iterable[MinerRow]) -> Metric:
    family = GaugeMetricFamily(metric, about, labels=("hotkey", "axon"))
    for row in rows:
        if (value := getattr(row, name)) is not None:
            family.add_metric((row.hotkey, row.axon), value)
    return family


def _gauge(name: str, about: str, values: Mapping[str, float], label: str = "") -> Metric:
    return _filled(GaugeMetricFamily(f"fedgpt2_{name}", about, labels=(label,) if label else ()), values)


def _counter(name: str, about: str, values: Mapping[str, float], label: str = "") -> Metric:
    return _filled(CounterMetricFamily(f"fedgpt2_{name}", about, labels=(label,) if label else ()), values)


def _filled(family: GaugeMetricFamily | CounterMetricFamily, values: Mapping[str, float]) -> Metric:
    for of_label, value in values.items():
        family.add_metric((of_label,) if of_label else (), value)
    return family
