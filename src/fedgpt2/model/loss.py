"""The next-token loss of a network on windows of text.

Letters in shapes: b or n windows of l = t + 1 tokens; the model reads the first t and predicts the last t.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
from typing import NamedTuple, TypeVar

import numpy as np
import torch
from jaxtyping import Float, Int, Shaped
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import UsageError
from fedgpt2.model.head import Check, new_sum
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.state import FlatState

# --- A `Batch` on the model's device.
# Which tokens are targets is worked out on the host. A boolean index on a GPU would make the host wait for its size.
# Letters in shapes: b sequences of l = t + 1 tokens, m targets.


@dataclass(frozen=True, eq=False)
class DeviceBatch:
    """The tensors of a batch. Plain text has only `tokens`."""

    tokens: Int[Tensor, "b l"]
    positions: Int[Tensor, "b t"] | None = None  # of the tokens read, each within its document
    places: Int[Tensor, " m"] | None = None  # those of the b * t predictions that count, ascending
    counts: Sequence[int] = ()  # how many of the `places` each sequence has

    @classmethod
    def of(cls, batch: Batch, device: torch.device) -> "DeviceBatch":
        """Copy a batch to `device`, in one transfer."""
        if not batch.is_masked:
            return cls(torch.from_numpy(batch.tokens.astype(np.int64)).to(device))
        arrays = [batch.tokens, batch.positions, np.flatnonzero(batch.loss_mask)]
        joined = torch.from_numpy(np.concatenate(arrays, axis=None, dtype=np.int64)).to(device)
        tokens, positions, places = torch.split(joined, [each.size for each in arrays])
        counts = batch.loss_mask.sum(1).tolist()
        return cls(tokens.view(len(batch), -1), positions.view(len(batch), -1), places, counts)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.tokens)

    @property
    def seq_len(self) -> int:
        """See `Batch`."""
        return self.tokens.shape[1] - 1

    @property
    def is_masked(self) -> bool:
        """See `Batch`."""
        return self.places is not None

    @property
    def n_targets(self) -> int:
        """See `Batch`."""
        return sum(self.counts) if self.is_masked else len(self) * self.seq_len

    def at_targets(self, values: Shaped[Tensor, "b t *rest"]) -> Tensor:
        """Return the values of the predictions that count, [1, m, ...]; for plain text, `values` as they are."""
        return values if self.places is None else values.flatten(0, 1).index_select(0, self.places)[None]

    def split(self, sizes: int | Sequence[int]) -> Iterator["DeviceBatch"]:
        """Yield consecutive sequences, as `torch.split` does."""
        bounds = [*range(0, len(self), sizes), len(self)] if isinstance(sizes, int) else [0, *accumulate(sizes)]
        before = [0, *accumulate(self.counts)]
        for first, end in pairwise(bounds):
            tokens = self.tokens[first:end]
            if self.positions is None or self.places is None:
                yield DeviceBatch(tokens)
            else:
                places = self.places[before[first] : before[end]] - first * self.seq_len
                yield DeviceBatch(tokens, self.positions[first:end], places, self.counts[first:end])


# --- loss ---

L = TypeVar("L", float, list[float])

_MAX_PARTS = 16  # each costs a product with the output head
_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


def to_tokens(windows: Shaped[np.ndarray, "n l"], device: torch.device) -> Int[Tensor, "n l"]:
    """Convert windows of token ids (uint16 or int64) to int64 on `device`."""
    return torch.from_numpy(windows.astype(np.int64)).to(device)


def window_loss(
    model: Network,
    batch: DeviceBatch,
    *,
    divisor: int,
    precision: str,
    check: Check | None = None,
    kernels: Kernels | None = None,
    boost: float = 1.0,
) -> Float[Tensor, ""]:
    """Sum the next-token losses (nats) of the targets of `batch`, and divide by `divisor`.

    If `divisor` is the number of target tokens of all micro-batches, their losses and gradients add up to the mean over
    all windows. `check`: see `Network.forward`. `kernels`: compiled ones, if any. `boost`: see `head_loss`.
    """
    with arithmetic(model.device, precision):
        hidden = model(batch.tokens[:, :-1], check, kernels, batch.positions)
    dtype = dtype_of(precision)
    # The head is computed only for the targets. Under a mask their number varies, and each would be compiled anew.
    softmax = kernels.softmax if kernels and not batch.is_masked else None
    return model.loss(
        batch.at_targets(hidden),
        batch.at_targets(batch.tokens[:, 1:]),
        divisor=divisor,
        dtype=dtype,
        scores=model.scores(dtype),
        check=check,
        softmax=softmax,
        boost=boost,
    )


def add_gradient(
    model: Network,
    batch: DeviceBatch,
    grads: FlatState,
    *,
    divisor: int,
    precision: str,
    check: Check,
    kernels: Kernels | None = None,
    scale: float = 1.0,
) -> Float[Tensor, ""]:
    """Return `window_loss`, and add its gradient to `grads`, to which the model must be bound.

    In fp16, and only there, the gradient is multiplied by `scale`; it is not finite if that is too large.
    """
    if precision == "fp16":
        scaled = partial(window_loss, model, batch, divisor=divisor, precision=precision, boost=scale / divisor)
        loss = scaled(check=check, kernels=kernels)
        (loss * scale).backward()  # type: ignore[no-untyped-call]
        return loss.detach()
    loss = window_loss(model, batch, divisor=divisor, precision=precision, check=check, kernels=kernels)
    loss.backward()  # type: ignore[no-untyped-call]
    return loss.detach()


@torch.no_grad()
def mean_loss(
    model: Network, windows: BatchLike, *, micro_batch: int, precision: str, check: Check | None = None
) -> float:
    """Compute the mean next-token loss (nats per token) over the targets of `windows`, in micro-batches.

    `check`: see `Network.forward`. Raises UsageError if there is no window.
    """
    if len(windows) == 0:
        raise UsageError("no sequences to measure the loss on")
    whole = DeviceBatch.of(Batch.of(windows), model.device)
    total = whole.n_targets
    loss = new_sum(model.device)
    for batch in whole.split(micro_batch):
        if batch.n_targets:
            with model.turn():
                loss += window_loss(model, batch, divisor=total, precision=precision, check=check)
    return float(loss)


def part_sizes(batch: Batch) -> list[int]:
    """Divide the targets of a batch into successive parts, and return their sizes.

    No conversation or sequence is divided, because the losses within one are not independent.
    """
    documents = np.cumsum(batch.positions == 0)[batch.loss_mask.ravel()]
    sizes = np.unique(documents, return_counts=True)[1]
    return [int(part.sum()) for part in np.array_split(sizes, min(len(sizes), _MAX_PARTS))]


@torch.no_grad()
def part_losses(
    model: Network, batch: Batch, sizes: Sequence[int], *, micro_batch: int, precision: str, check: Check | None = None
) -> list[float]:
    """Compute the terms of `mean_loss` that successive parts of the targets give; `sizes`: their numbers of targets."""
    dtype = dtype_of(precision)
    owners = np.repeat(np.arange(len(sizes)), sizes)  # the part of each target that is left
    losses = new_sum(model.device).repeat(len(sizes))
    for rows in DeviceBatch.of(batch, model.device).split(micro_batch):
        parts, counts = np.unique(owners[: rows.n_targets], return_counts=True)
        owners = owners[rows.n_targets :]
        if not len(parts):
            continue
        with model.turn():
            with arithmetic(model.device, precision):
                hidden = model(rows.tokens[:, :-1], check, positions=rows.positions)
            states = torch.split(rows.at_targets(hidden).flatten(0, 1), counts.tolist())
            targets = torch.split(rows.at_targets(rows.tokens[:, 1:]).flatten(), counts.tolist())
            for part, state, wanted in zip(parts.tolist(), states, targets, strict=True):
                scores = model.scores(dtype)
                losses[part] += model.loss(state[None], wanted[None], divisor=sum(sizes), scores=scores, check=check)
    return losses.cpu().tolist()


def without_overflow(measure: Callable[..., L], precision: str) -> L:
    """Return `measure(precision=precision)`; if that overflows in fp16, as Gemma's activations do, the same in fp32."""
    losses = measure(precision=precision)
    return measure(precision="fp32") if precision == "fp16" and not np.isfinite(losses).all() else losses


def arithmetic(device: torch.device, precision: str) -> contextlib.AbstractContextManager[object]:
    """Return the context for a forward pass: autocast, or no effect for fp32. Raises UsageError."""
    dtype = dtype_of(precision)
    if dtype == torch.float16 and device.type == "cpu":
        raise UsageError("--gradient.precision fp16 is for GPUs; on a CPU, use auto, bf16 or fp32")
    return contextlib.nullcontext() if dtype == torch.float32 else torch.autocast(device.type, dtype=dtype)


def dtype_of(precision: str) -> torch.dtype:
    """Return the type of matrix products for `--gradient.precision`. Raises UsageError for an unknown one."""
    if precision not in _DTYPES:
        raise UsageError(f"--gradient.precision {precision}: one of auto, bf16, fp32, fp16")
    return _DTYPES[precision]


# --- The log-likelihood of continuations, from which benchmarks such as LAMBADA and HellaSwag are computed.

_BATCH_TOKENS = 1024  # in one forward pass, unless one window is longer; their logits take at most 200 MB


class Likelihood(NamedTuple):
    """How likely a model finds a continuation."""

    log_probability: float  # nats, summed over its tokens
    greedy: bool  # whether each of its tokens is the most likely one


class _Window(NamedTuple):
    pair: int  # the number of the pair that it is from
    tokens: list[int]  # the model reads all but the last
    scored: int  # how many tokens at its end belong to the continuation


def likelihoods(
    model: Network,
    pairs: Sequence[tuple[Sequence[int], Sequence[int]]],
    progress: Callable[[float], None] = lambda _share: None,
) -> list[Likelihood]:
    """Score each pair of a context (at least one token) and its continuation.

    A context that is too long loses its beginning. A continuation that is too long is scored in parts of `block_size`
    tokens. `progress` gets the share of the work that is done, from 0 to 1.
    """
    windows = [window for i, pair in enumerate(pairs) for window in _windows(i, *pair, model.shape.block_size)]
    found, done, total = [Likelihood(0.0, True)] * len(pairs), 0, sum(len(window.tokens) for window in windows)
    for batch in _batches(windows):
        for window, part in zip(batch, _score(model, batch), strict=True):
            before = found[window.pair]
            found[window.pair] = Likelihood(
                before.log_probability + part.log_probability, before.greedy and part.greedy
            )
            done += len(window.tokens)
        progress(done / total)
    return found


def _windows(pair: int, context: Sequence[int], continuation: Sequence[int], most: int) -> Iterator[_Window]:
    tokens = [*context, *continuation]
    for first in range(len(context), len(tokens), most):
        end = min(first + most, len(tokens))
        yield _Window(pair, tokens[max(0, end - most - 1) : end], end - first)


def _batches(windows: Sequence[_Window]) -> Iterator[list[_Window]]:
    """Yield windows of similar lengths, so that little is padded; the longest first, as they need the most memory."""
    ordered, first = sorted(windows, key=lambda window: -len(window.tokens)), 0
    while first < len(ordered):
        count = max(1, _BATCH_TOKENS // len(ordered[first].tokens))
        yield ordered[first : first + count]
        first += count


@torch.no_grad()
def _score(model: Network, batch: Sequence[_Window]) -> Iterator[Likelihood]:
    """Score the windows. Attention is causal, so padding at their ends changes nothing before it."""
    tokens = pad_sequence([torch.tensor(window.tokens) for window in batch], batch_first=True).to(model.device)
    ends, counts = torch.tensor([[len(window.tokens) - 1, window.scored] for window in batch]).T[:, :, None]
    positions = torch.arange(tokens.shape[1] - 1)
    scored = ((ends - counts <= positions) & (positions < ends)).to(model.device)
    logits, targets = model.logits(model(tokens[:, :-1])[scored]), tokens[:, 1:][scored]  # the head only where needed
    chosen = (logits.gather(1, targets[:, None])[:, 0] - logits.logsumexp(1)).cpu().double()
    best, sizes = (logits.argmax(1) == targets).cpu(), [window.scored for window in batch]
    for log_probabilities, greedy in zip(torch.split(chosen, sizes), torch.split(best, sizes), strict=True):
        yield Likelihood(float(log_probabilities.sum()), bool(greedy.all()))
