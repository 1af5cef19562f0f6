"""Audit a miner without a work log: look for the trace that spans of its assigned text leave in its contribution.

A span consists of consecutive targets of one window; other tokens have no loss, and so leave no trace of their own.
`trace_matching` measures the traces, and `trace_statistics` turns them into the share of the text that was used.

Letters: n windows of t tokens.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.gradient_factors import Factors
from fedgpt2.protocol.round_record import Trace
from fedgpt2.validator.audit.interface import AuditedRound, Chosen, Findings, Submission
from fedgpt2.validator.audit.loss_effects import effects
from fedgpt2.validator.audit.trace_matching import Query, token_matches, token_squares, whiten
from fedgpt2.validator.audit.trace_statistics import Audit, Manner, adapted, manner_of, plan_audit, read_trace, refined

_HELD_OUT_WINDOWS = (4, 64)  # fewest and most
_TOGETHER = 4096  # audited tokens that are whitened together; their factors are in memory at once
_FAINT = 0.7  # a span whose gradient has less than this share of the usual norm leaves too faint a trace to be counted


@dataclass(frozen=True)
class _Sample:
    """The text on which one contribution is audited."""

    submission: Submission
    manner: Manner
    audit: Audit
    windows: Batch
    chosen: Chosen


class TraceAudit:
    """The audit of miners without a work log: it tests whether their assigned text shows in their contributions.

    It looks only at the matrices of one layer, which is drawn in secret.
    """

    def __init__(self, audited: AuditedRound, rng: np.random.Generator) -> None:
        self._audited = audited
        self._rng = rng
        self._layer = int(rng.integers(audited.submissions[0].order.model.n_layer))
        self._samples: list[_Sample] = []

    def accepts(self, submission: Submission) -> bool:
        """Return True: this kind needs nothing of a miner but its contribution."""
        return True

    def add(self, submission: Submission, tokens: int, drawn: float) -> None:
        """Queue a contribution for `check`, with random spans of its text, unless that is unreadable or has no targets.

        `tokens`: about how many all spans have together; 0: as many as cost a small share of the miner's work.
        `drawn`: is not used by this kind of audit.
        """
        order = submission.order
        text = self._audited.assigned(order)
        if text is None or not text.n_targets:
            return
        manner = adapted(manner_of(order), self._audited.signal)
        # A long sequence counts as several usual ones, or the spans would not fit into the held-out sequences.
        targets = max(1, text.prefix(text.usual_len).n_targets // len(text))
        count = max(len(text), text.n_targets // targets) if text.usual else order.n_windows
        size = plan_audit(order.model, manner, count, targets, doubt=submission.doubt, tokens=tokens)
        usable = np.flatnonzero(text.loss_mask.sum(1) >= size.span)
        size = replace(size, windows=min(size.windows, len(usable)))
        windows = text[usable[_spread(len(usable), size.windows, self._rng)]]
        chosen = _choose(windows, size.spans, size.span, self._rng)
        self._samples.append(_Sample(submission, manner, size, windows, chosen))

    def check(self) -> Findings:
        """Return for each queued contribution the estimated share of its assigned text that went into it.

        One without usable spans or with non-finite results is left out. The findings also hold every contribution's
        cosine with a gradient on held-out text. They are empty if all miners have sent a work log. Raises CorpusError.
        """
        audited = self._audited
        if all(each.log is not None for each in audited.submissions):
            return Findings()
        span, spans = self._held_out_spans()
        fewest, most = _HELD_OUT_WINDOWS
        targets = min((each.windows.n_targets // len(each.windows) for each in self._samples), default=audited.seq_len)
        wanted = -(-2 * spans * span // targets)  # the spans fill at most half of them
        picks, held_out = audited.held_out(min(most, max(fewest, wanted)))
        traces = tuple(self._find(held_out))
        submissions = sorted(audited.submissions, key=lambda each: each.hotkey)
        return Findings(picks, traces, effects=effects(submissions, audited.gradient, held_out))

    def _find(self, held_out: Batch) -> Iterator[Trace]:
        if not self._samples:
            return
        span, spans = self._held_out_spans()
        chosen = _choose(held_out, spans, span, self._rng)
        if not chosen.any():
            return
        names = self._samples[0].submission.order.model.spec().names("matrix", layer=self._layer)
        for group, factors in _factors(_groups(self._samples), held_out, chosen, self._audited, names):
            yield from _traces(group, factors, layer=self._layer, null_span=span)

    def _held_out_spans(self) -> tuple[int, int]:
        """Return the length and the number of the held-out spans, which all audits share: the maxima that any needs."""
        return max(((each.audit.span, each.audit.held_out) for each in self._samples), default=(1, 1))


def _spread(count: int, drawn: int, rng: np.random.Generator) -> NDArray[np.int64]:
    """Draw `drawn` distinct numbers below `count`, about evenly spaced and unsorted; each has the same chance."""
    bounds = np.arange(drawn + 1) * count // drawn
    return (rng.integers(bounds[:-1], bounds[1:]) + rng.integers(count)) % count


def _choose(windows: Batch, spans: int, span: int, rng: np.random.Generator) -> Chosen:
    """Return a mask [n, t] of up to `spans` random runs of `span` target tokens, spread evenly over the `windows`."""
    room = windows.loss_mask.sum(1) // span
    _, turns = np.nonzero(np.arange(room.max())[:, None] < room)  # the windows take turns while they have room
    counts = np.bincount(turns[:spans], minlength=len(windows))
    chosen = np.zeros_like(windows.loss_mask)
    for row, mask, places, count in zip(chosen, windows.loss_mask, room, counts, strict=True):
        if count:
            columns = np.flatnonzero(mask)[: places * span].reshape(places, span)
            row[columns[_spread(places, count, rng)]] = True
    return chosen


def _groups(samples: Sequence[_Sample]) -> Iterator[list[_Sample]]:
    group: list[_Sample] = []
    for sample in samples:
        if group and sum(int(each.chosen.sum()) for each in (*group, sample)) > _TOGETHER:
            yield group
            group = []
        group.append(sample)
    yield group


def _factors(
    groups: Iterable[list[_Sample]], held_out: Batch, chosen: Chosen, audited: AuditedRound, names: Sequence[str]
) -> Iterator[tuple[list[_Sample], Mapping[str, Factors]]]:
    """Yield each group of audits with the inputs and output gradients of some matrices, a row for each audited token.

    The rows of the held-out tokens come first. They are computed once, with the first group, to save passes.
    `groups`: the audits that share a backward pass.
    `held_out`, `chosen`: the held-out sequences, and the mask of their audited tokens.
    `audited`: computes the passes.
    `names`: the matrices.
    """
    null: dict[str, Factors] = {}
    held = int(chosen.sum())
    for group in groups:
        texts = [(held_out, chosen)] * (not null) + [(each.windows, each.chosen) for each in group]
        windows, tokens = zip(*texts, strict=True)
        joined = Batch.join(windows)
        masks = [np.pad(each, ((0, 0), (0, joined.seq_len - each.shape[1]))) for each in tokens]
        found = dict(audited.factors(joined, np.concatenate(masks), names))
        for name, (read, error) in null.items():
            found[name] = (torch.cat([read, found[name][0]]), torch.cat([error, found[name][1]]))
        null = null or {name: (read[:held].clone(), error[:held].clone()) for name, (read, error) in found.items()}
        yield group, found


def _traces(
    samples: Sequence[_Sample], factors: Mapping[str, Factors], *, layer: int, null_span: int
) -> Iterator[Trace]:
    """Yield for each of the `samples` the estimated share of its text that went into its contribution.

    `factors`: the inputs and output gradients of the matrices of `layer`, first for the held-out tokens.
    `null_span`: the tokens of a held-out span.
    """
    damping = max(sample.manner.damping for sample in samples)
    white = {name: whiten(each, damping) for name, each in factors.items()}
    squares = token_squares(white)
    held = len(squares) - sum(int(sample.chosen.sum()) for sample in samples)
    ends = held + np.cumsum([0, *(int(sample.chosen.sum()) for sample in samples)])
    rows = [np.r_[:held, first:last] for first, last in pairwise(ends)]
    pairs = zip(samples, rows, strict=True)
    queries = [Query(it.submission.tensors, _on(squares, each), it.audit.muted) for it, each in pairs]
    found = token_matches(white, queries)
    norms, *matches = np.split(torch.cat([squares, *found]).cpu().double().numpy(), _ends(len(squares), rows))
    for sample, each, values in zip(samples, rows, matches, strict=True):
        tokens = np.stack([values, norms[each]])
        lengths = _halving(tokens[:, held:], tokens[:, :held].reshape(2, -1, null_span), sample.audit.span)
        if np.isfinite(values).all() and (planned := next(lengths, None)):
            _, assigned, held_out = planned
            hotkey = sample.submission.hotkey
            trace = read_trace(hotkey, layer, sample.audit, sample.manner, assigned=assigned, held_out=held_out)
            yield refined(trace, sample.audit, sample.manner, lengths)


def _halving(
    own: NDArray[np.float64], null: NDArray[np.float64], longest: int
) -> Iterator[tuple[int, NDArray[np.float64], NDArray[np.float64]]]:
    """Yield (length, scores of assigned spans, scores of held-out spans) for `longest` tokens, half that, and so on.

    A span's score is the inner product of its gradient with the contribution, divided by that gradient's norm.
    `own`: the inner product and the squared norm of each assigned token, [2, tokens].
    `null`: the same of each held-out token, [2, spans, tokens of each].
    """
    kinds = (own.reshape(2, -1, longest), null)
    span = longest
    while span:
        assigned, held_out = _span_matches(*(_sums(each[..., : each.shape[2] // span * span], span) for each in kinds))
        if not len(assigned) or len(held_out) <= 1:
            return
        yield span, assigned, held_out
        span //= 2


def _on(like: Tensor, rows: NDArray[np.int64]) -> Tensor:
    return torch.from_numpy(rows).to(like.device)


def _ends(first: int, rows: Sequence[NDArray[np.int64]]) -> NDArray[np.int64]:
    return np.cumsum([first, *map(len, rows[:-1])])


def _sums(tokens: NDArray[np.float64], span: int) -> NDArray[np.float64]:
    """Sum both rows of `tokens` [2, ...] over each run of `span` values; returns [2, spans]."""
    sums: NDArray[np.float64] = tokens.reshape(2, -1, span).sum(2)
    return sums


def _span_matches(*kinds: NDArray[np.float64]) -> list[NDArray[np.float64]]:
    """Return product / sqrt(squared norm) for each array in `kinds`, whose two rows hold these values for some spans.

    Spans with less than 0.7 of the median norm over all arrays are left out.
    """
    least = _FAINT**2 * float(np.median(np.concatenate([squares for _, squares in kinds])))
    return [matches[squares > least] / np.sqrt(squares[squares > least]) for matches, squares in kinds]
