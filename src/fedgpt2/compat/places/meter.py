"""Measure how useful the admitted contributions are, on text that no miner knows in advance. Blocking.

The ranking is computed only from the `Evidence` that `PlacesMeter.measure` returns and from the miners' records.

Letters: n contributions, k baseline vectors (what any miner could send without work), d parameters.
"""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec
import numpy as np
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.compat.places.audits import Shared, budget, draw_sample, window_shape
from fedgpt2.compat.places.outcomes import RECENT, is_zero
from fedgpt2.config import Ranking, ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import Audit, BaselineVector, Evidence, Products
from fedgpt2.training.optim.server import ServerOptimizer
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.aggregation.gram import inner
from fedgpt2.validator.aggregation.sparse import Row
from fedgpt2.validator.audit.measuring import MeasuredRound, Meter
from fedgpt2.validator.audit.sequences import draw_held_out
from fedgpt2.validator.ranking.table import no_evidence

__all__ = ["PlacesMeter", "measure_products"]


_LOGGER = logging.getLogger(__name__)
_MOST = 0.5  # a contribution with a larger weight in the aggregate is not audited


class PlacesMeter(Meter):
    """Keeps the baseline vectors: the aggregates of the last steps, and the optimizer's momentum."""

    needs_weights = True
    saved = tuple(f"aggregate_{age}" for age in range(1, RECENT + 1))  # newest first

    def __init__(self, config: ValidatorConfig, weights: FlatState, optimizer: ServerOptimizer) -> None:
        super().__init__(config, weights, optimizer)
        self.vectors = {name: weights.empty_like().flat for name in self.saved}
        self._optimizer = optimizer
        self._momentum = weights.empty_like() if optimizer.has_momentum else None
        self._baseline: list[tuple[BaselineVector, Tensor]] = []

    @classmethod
    def device_vectors(cls, optimizer_has_state: bool) -> int:
        """Count the momentum too, which is copied into one vector."""
        return super().device_vectors(optimizer_has_state) + optimizer_has_state

    def baseline(self) -> list[tuple[BaselineVector, Tensor]]:
        """Return the vectors that any miner could send without work. The next call overwrites the momentum."""
        recent = [self.vectors[name] for name in self.saved[: self.filled]]
        found = [(BaselineVector(kind="aggregate", age=age), kept) for age, kept in enumerate(recent, 1)]
        moment = self._optimizer.momentum(self._momentum)
        if moment is not None:
            found.append((BaselineVector(kind="moment"), moment))
        return found

    def before_step(self) -> None:
        """Keep the baseline vectors as the miners could know them."""
        self._baseline = self.baseline()

    def measure(self, measured: MeasuredRound) -> Evidence:
        """Measure the contributions; then make the round's aggregate a baseline vector."""
        rule = self.config.ranking
        if self.config.optimizer.local_steps:  # an audit compares sizes of gradients; a change of weights is far larger
            rule = replace(rule, audits=0)
        evidence = _measure(rule, measured, self._baseline)
        if measured.applied and measured.aggregate is not None:
            *kept, oldest = self.vectors.values()
            self.vectors = dict(zip(self.saved, (oldest.copy_(measured.aggregate), *kept), strict=True))
            self.filled = min(self.filled + 1, RECENT)
        return evidence


def _measure(rule: Ranking, measured: MeasuredRound, baseline: Sequence[tuple[BaselineVector, Tensor]]) -> Evidence:
    """Compare all contributions with the validator's own gradient on held-out text, and audit some of them.

    An audit checks that a contribution was computed on the miner's assigned text; miners with uncertain ratings are
    audited more often. `budget` limits the tokens used. If this limit is 0, there is no aggregate, or the text cannot
    be read, nothing is measured.
    """
    gradients, corpus, seed = measured.gradients, measured.corpus, measured.seed
    plan, unmeasured = budget(rule, [each.issued.tokens for each in gradients]), no_evidence(rule)
    if measured.aggregate is None or not plan.gradient:
        return unmeasured
    count, length = window_shape(plan.gradient, corpus.manifest.seq_len)
    try:
        picks, windows = draw_held_out(corpus, seed, count)
    except CorpusError as error:
        _LOGGER.warning("the miners of round %d are not ranked: %s", seed.round, error)
        return unmeasured
    hotkeys, rows = [each.hotkey for each in gradients], [each.values for each in gradients]
    products = measure_products(hotkeys, rows, baseline, measured.gradient(windows.prefix_with(length * len(windows))))
    able = [each for each in gradients if _can_be_audited(each, measured.weights)]
    drawn = draw_sample(measured.table.accounts, [each.hotkey for each in able], plan.audits, seed.for_sample())
    audits = _audits(drawn, able, measured.aggregate, measured, tokens=plan.audit, seed=seed.for_audits())
    return msgspec.structs.replace(unmeasured, picks=picks, products=products, audits=tuple(audits))


def _can_be_audited(gradient: AdmittedGradient, weights: Mapping[Hotkey, float]) -> bool:
    """An audit needs the part of a contribution that is orthogonal to the aggregate.

    So a contribution is not audited if its norm is 0 or if it makes up most of the aggregate.
    """
    return not is_zero(gradient.norm) and weights.get(gradient.hotkey, 0.0) <= _MOST


def _audits(
    drawn: Sequence[Hotkey],
    gradients: Sequence[AdmittedGradient],
    aggregate: Tensor,
    measured: MeasuredRound,
    *,
    tokens: int,
    seed: int,
) -> Iterator[Audit]:
    """Audit each of the `drawn` miners on `tokens` tokens of its assigned text, where that is possible.

    `gradients`: theirs, and those of the other miners, which set the scale of the results.
    """
    if not drawn or (shared := _shared(gradients, aggregate)) is None:
        return
    place, rng = {each.hotkey: i for i, each in enumerate(gradients)}, np.random.default_rng(seed)
    for hotkey in drawn:
        audited = gradients[place[hotkey]]
        try:
            numbers, start, windows = _assigned_part(measured.corpus, audited.issued.order, tokens, rng)
        except (CorpusError, Refused):
            continue
        _, slope, shared_slope = inner([measured.gradient(windows), audited.values, aggregate], 1)[0].tolist()
        trace = shared.trace(place[hotkey], slope, shared_slope)
        if math.isfinite(trace):
            yield Audit(hotkey=hotkey, windows=numbers, start=start, trace=trace)


def _shared(gradients: Sequence[AdmittedGradient], aggregate: Tensor) -> Shared | None:
    """Compute what each of the `gradients` shares with the aggregate; None if the aggregate is 0."""
    square, *along = inner([aggregate, *(each.values for each in gradients)], 1)[0].tolist()
    norms, tokens = [each.norm for each in gradients], [float(each.issued.tokens) for each in gradients]
    return Shared(np.array(norms), np.array(along), square, np.array(tokens)) if square else None


def _assigned_part(
    corpus: Corpus, order: Order, tokens: int, rng: np.random.Generator
) -> tuple[tuple[int, ...], int, Batch]:
    """Draw `tokens` tokens of an order's text. Raises CorpusError or Refused if it cannot be read.

    Returns the numbers of the drawn windows, the place in each at which the part starts, and the parts [n, l + 1].
    """
    assigned, whole = order.assignment, corpus.manifest.seq_len
    windows = corpus.batch(assigned)
    count, length = window_shape(tokens, whole)
    numbers = sorted(rng.permutation(len(windows))[:count].tolist())
    if windows.is_masked:  # a part could lack targets, or their questions
        return tuple(numbers), 0, windows[numbers]
    start = int(rng.integers(whole - length + 1))  # random, so that a miner cannot train on the audited part only
    return tuple(numbers), start, Batch(windows.tokens[numbers, start : start + length + 1])


def measure_products(
    hotkeys: Sequence[Hotkey],
    contributions: Sequence[Row],
    baseline: Sequence[tuple[BaselineVector, Tensor]],
    gradient: Tensor,
) -> Products:
    """Compute the inner products of `gradient` and the baseline vectors with each other and with all `contributions`.

    `contributions` are in the order of `hotkeys`. All tensors are fp32 [d], each on the device or on the host.
    A contribution with a NaN or infinite inner product is left out.

    Raises ValueError if the norm of the gradient or of a baseline vector is not finite.
    """
    names, vectors = [name for name, _ in baseline], [vector for _, vector in baseline]
    k = len(vectors)
    products = inner([gradient, *vectors, *contributions], k + 1)
    if not np.isfinite(products[:, : k + 1]).all():
        raise ValueError("the norm of the scoring gradient or of a baseline vector is not finite")
    finite = np.isfinite(products[:, k + 1 :]).all(axis=0)
    chosen: list[int] = np.flatnonzero(finite).tolist()
    columns = [k + 1 + i for i in chosen]
    return Products(
        miners=tuple(hotkeys[i] for i in chosen),
        baseline=tuple(names),
        gradient_norm=float(np.sqrt(products[0, 0])),
        gradient=tuple(products[0, columns].tolist()),
        gradient_baseline=tuple(products[0, 1 : k + 1].tolist()),
        contributions_baseline=tuple(map(tuple, products[1:, columns].T.tolist())),
        baseline_gram=tuple(tuple(row[: i + 1]) for i, row in enumerate(products[1:, 1 : k + 1].tolist())),
    )
