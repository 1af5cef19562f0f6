"""Add up gradients for the adapters' second factors, that of each unit's rows scaled to a bounded norm. Blocking.

The host chooses the weights, so nothing here may trust them:

    tokens whose gradients cancel   each row's gradient is formed and measured as it is added, never estimated
    an overflow                     that row counts as zero; rows share no sequence, so it reaches no other
    an error on one row             the others of its pass are computed again, and no error leaves the site
    a strange architecture          it could carry values from row to row, so only `keeps_rows_apart` are computed
    amplified rounding              a row is padded by its own length, and `RowsApart` fixes its bits for all passes
    slow numbers on one word        subnormal numbers are zero, and a row that overflows is added as zeros

Letters in shapes: b rows of t tokens, o outputs of a layer, r the rank.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import numpy as np
import torch
from jaxtyping import Float, Float64
from torch import Tensor

from fedgpt2.batch import Batch, mean_over_targets
from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.model.device.failures import check_alive
from fedgpt2.model.device.memory import held_memory, release_after, usable_memory
from fedgpt2.model.device.precision import gradient_precision
from fedgpt2.model.device_batch import upload
from fedgpt2.model.families.known.options import FAMILIES
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.row_gradients import ReplayedRows, joined, row_gradients, second_factors
from fedgpt2.types import ModelShape

# A longer gradient is scaled to the norm 1, so rows that the model knows well still outweigh the noise
# ("Automatic Clipping", 2022, https://arxiv.org/abs/2206.07136). At the start, a row of public text has about 1.
SMALLEST_NORM = 0.01
_MARGIN = 1 - 1e-4  # for the rounding of a row's norm in fp32
_MAX_NORM = 1e18  # a longer gradient counts as an overflow, because its scale would lose digits in fp32
_PASS_TOKENS = {"cpu": 512}
_GPU_TOKENS = 2048
_LEAST_GPU_LENGTH = 32
_MEMORY_PART = 2  # graphs keep their activations for good, so these may take only this part of the free memory
_PARTS = 6  # the last pass of a length may have so many different sizes, whose kernels are tried once each
_MAX_VALUES = 1 << 29  # of the gradients of one pass
_MAX_HELD = 1 << 27  # values of the units with several rows, whose sums are held until they are whole
_LOGGER = logging.getLogger(__name__)
_FAILURES = (MemoryError, RuntimeError, ArithmeticError, AssertionError, LookupError, TypeError, ValueError)

T = TypeVar("T")
_Take = Callable[[Sequence[int], Sequence[Tensor]], None]


class ClippedSum(NamedTuple):
    """The sum over some units."""

    tensors: dict[str, Float64[Tensor, "o r"]]  # on the CPU, by the names of `second_factors`
    failed: int  # units that count as zero, because they have overflowed or do not fit into the memory


def keeps_rows_apart(shape: ModelShape) -> bool:
    """Whether models of this type are known to compute each row by itself, with any options and weights.

    Trained tokens rule that out, because their logits are a product of all targets of a pass.
    """
    is_known = not shape.architecture or shape.architecture in FAMILIES
    return is_known and not (shape.lora and shape.lora.tokens)


def squared_norms(gradients: Sequence[Float[Tensor, "b o r"]]) -> Float64[Tensor, "b tensors"]:
    """Return the squared norm of each row's part of each tensor, on `_sums_device`; it may overflow."""
    return torch.stack([_squared_norms(each) for each in gradients], 1)


def _squared_norms(gradient: Float[Tensor, "b o r"]) -> Float64[Tensor, " b"]:
    if gradient.is_cuda:  # the order of a GPU's additions depends on the number of rows, and fp32 would show that
        norms: Tensor = torch.linalg.vector_norm(gradient, dim=(1, 2), dtype=torch.float64)
        return norms.square()
    # fp32 adds only r squares at a time, which it does almost exactly; one row's copy in fp32 stays in the cache
    lines = torch.stack([torch.linalg.vector_norm(row, dim=-1, dtype=torch.float32) for row in gradient])
    return lines.cpu().double().square().sum(1)


def _pass_tokens(model: Network) -> int:
    return _PASS_TOKENS.get(model.device.type, _GPU_TOKENS)


@dataclass
class Clipper:
    """Computes the clipped gradients of one model on one device."""

    precision: str  # bf16 or fp32
    _passes: dict[int, tuple[int, bool]] = field(default_factory=dict)  # length -> rows, and whether to recompute
    _replayed: WeakKeyDictionary[Network, ReplayedRows] = field(default_factory=WeakKeyDictionary)

    @classmethod
    def on(cls, device: torch.device, precision: str = "auto") -> "Clipper":
        """`precision`: the value of `--gradient.precision`. fp16 would need a loss scale, which rows would share."""
        precision = gradient_precision(device) if precision == "auto" else precision
        return cls("bf16" if precision == "bf16" else "fp32")

    def sum(
        self, model: Network, units: Sequence[Sequence[Example]], weights: Sequence[float], check: Check
    ) -> ClippedSum:
        """Add up the gradients of `units` of rows, each with a norm of at most its weight. Raises what `check` does."""
        names = second_factors(model.shape)
        shapes = [model.weights.schema[name] for name in names]
        sizes = [math.prod(shape) for shape in shapes]
        total = torch.zeros(sum(sizes) + 1, dtype=torch.float64, device=_sums_device(model.device))
        singles = [number for number, rows in enumerate(units) if len(rows) == 1]
        others = [number for number, rows in enumerate(units) if len(rows) > 1]

        def add(numbers: Sequence[int], gradients: Sequence[Tensor]) -> None:
            # in one operation, or an error could let a unit count twice
            total.add_(_clipped_sum(gradients, [weights[number] for number in numbers]))

        def add_all() -> None:
            self._each_pass(model, [(number, units[number][0]) for number in singles], add, check)
            most = max(1, _MAX_HELD // sum(sizes))
            for first in range(0, len(others), most):
                some = others[first : first + most]
                with _at_home(model.device):
                    sums = self._unit_gradients(model, [units[number] for number in some], sum(sizes), check)
                    parts = zip(torch.split(sums, sizes, 1), shapes, strict=True)
                    add(some, [part.view(-1, *shape) for part, shape in parts])

        self._without_subnormals(model.device, add_all)
        *parts, added = torch.split(total.cpu(), [*sizes, 1])
        tensors = {name: part.view(shape) for name, part, shape in zip(names, parts, shapes, strict=True)}
        return ClippedSum(tensors, sum(weight > 0 for weight in weights) - int(added))

    def _unit_gradients(
        self, model: Network, units: Sequence[Sequence[Example]], values: int, check: Check
    ) -> Float[Tensor, "units values"]:
        """Return the sum of each unit's gradients. Its rows are added in an order that no other unit changes."""
        sums = torch.zeros(len(units), values, device=model.device)

        def add(numbers: Sequence[int], gradients: Sequence[Tensor]) -> None:
            for number, row in zip(numbers, joined(gradients), strict=False):
                sums[number].add_(row)

        self._each_pass(model, [(number, row) for number, rows in enumerate(units) for row in rows], add, check)
        return sums

    def _each_pass(self, model: Network, rows: Sequence[tuple[int, Example]], take: _Take, check: Check) -> None:
        """Give `take` the gradients of the `rows` pass by pass, with their numbers. A row that fails is left out."""

        def compute(some: Sequence[tuple[int, Example]], length: int) -> bool:
            """Compute the rows of one pass, and return whether that has worked."""
            is_taken = False
            with _at_home(model.device):
                full, recomputing = self._fit(model, length)
                batch = padded([row for _, row in some], length, _padded_rows(len(some), full, model.device))
                take([number for number, _ in some], self._gradients(model, batch, full, recomputing, check))
                is_taken = True
            return is_taken  # noqa: RET504  (an error ends the block early)

        for length, places in _by_length([row for _, row in rows], model).items():
            with _at_home(model.device):
                size, _ = self._fit(model, length)
                for first in range(0, len(places), size):
                    some = [rows[place] for place in places[first : first + size]]
                    # not by recursion: a closure that names itself would keep the sums until the collector runs
                    if not compute(some, length) and len(some) > 1:
                        for each in some:
                            compute([each], length)

    def _gradients(self, model: Network, batch: Batch, full: int, recomputing: bool, check: Check) -> list[Tensor]:
        if (replayed := self._replayed.get(model)) and batch.seq_len in replayed:
            return replayed.gradients(model, batch, check)
        return row_gradients(model, batch, self.precision, recomputing=recomputing, full=full, check=check)

    def mean_squares(self, model: Network, rows: Sequence[Example]) -> Float64[Tensor, " tensors"]:
        """Return the mean squared norm of a row's gradient for each of `second_factors`. Only for public rows."""
        squares = []
        for length, members in _by_length(rows, model).items():
            size, recomputing = model.fit(length, max(1, _pass_tokens(model) // length))
            for first in range(0, len(members), size):
                batch = padded([rows[number] for number in members[first : first + size]], length)
                squares.append(squared_norms(row_gradients(model, batch, self.precision, recomputing=recomputing)))
        return torch.cat(squares).mean(0).cpu()

    def mean_loss(self, model: Network, rows: Sequence[Example], idle: Sequence[Example], check: Check) -> float:
        """Return the loss of the `rows` in nats per token; NaN if that fails, as for lack of memory, or they are none.

        `idle`: rows that are computed too, only to take their time.
        """

        def of(some: Sequence[Example]) -> float:
            losses = []
            groups = _by_length(some, model)
            with _at_home(model.device):
                for length, members in groups.items():
                    batch = padded([some[number] for number in members], length)
                    size = max(1, _GPU_TOKENS // length)
                    value = mean_loss(model, batch, micro_batch=size, precision=self.precision, check=check)
                    losses.append((value, batch.n_targets))
            return mean_over_targets(losses) if 0 < len(losses) == len(groups) else math.nan

        self._without_subnormals(model.device, partial(of, idle))
        return self._without_subnormals(model.device, partial(of, rows))

    def try_out(self, model: Network, longest: int = 1) -> None:
        """Prepare the passes for rows of up to `longest` tokens, so that no step is slow for meeting a new length.

        Raises the error of a device on which `sum` would fail for all rows.
        """
        first, *others = sorted({_padded_length(tokens, model) for tokens in range(longest + 1)})

        def fit_all() -> None:
            self._fit(model, first)
            with _at_home(model.device):
                for length in others:
                    self._fit(model, length)

        self._without_subnormals(model.device, fit_all)  # as in `sum`, or the kernels would seem to round otherwise

    def _without_subnormals(self, device: torch.device, work: Callable[[], T]) -> T:
        """Return what `work` does. A CPU takes subnormal numbers for zero, since some are a hundred times as slow."""
        return self._flushing.submit(work).result() if device.type == "cpu" else work()

    @cached_property
    def _flushing(self) -> ThreadPoolExecutor:
        # The mode belongs to a thread, and OpenMP's workers inherit it only when their thread first starts them.
        return ThreadPoolExecutor(1, "rows", initializer=torch.set_flush_denormal, initargs=(True,))

    def _fit(self, model: Network, length: int) -> tuple[int, bool]:
        """Return the rows of each pass with this `length`, and whether its activations are recomputed."""
        if length not in self._passes:
            most = min(_pass_tokens(model) // length, _MAX_VALUES // model.shape.spec().parameters)
            size, recomputing = model.fit(length, max(1, most))
            try:
                self._try_pass(model, length, size, recomputing=recomputing)
            except RuntimeError as error:  # NotApart, or a kernel that takes no part of a batch
                _LOGGER.info("rows of %d tokens are computed one at a time: %s", length, error)
                size = 1
                self._try_pass(model, length, size, recomputing=recomputing)
            self._passes[length] = size, recomputing
        return self._passes[length]

    def _try_pass(self, model: Network, length: int, full: int, *, recomputing: bool) -> None:
        """Compute made-up rows, and record their pass if that pays. Raises RuntimeError."""
        size = _padded_rows(1, full, model.device), length + 1
        tokens = np.random.default_rng(0).integers(model.shape.vocab_size, size=size, dtype=np.uint32)
        batch = padded([Example(each, np.arange(length + 1) == length) for each in tokens], length)
        gradients = row_gradients(model, batch, self.precision, recomputing=recomputing, full=full)
        if full == 1 or recomputing:
            return
        if model not in self._replayed and _can_replay(model):
            self._replayed[model] = ReplayedRows(model, self.precision)
        if model in self._replayed:
            self._replayed[model].add(model, batch, gradients)


def _can_replay(model: Network) -> bool:
    """Whether a model's passes can be CUDA graphs. Those of all lengths share their memory."""
    if model.device.type != "cuda" or not model.takes_offsets:  # others may wait for the device, which no graph can
        return False
    spare = (usable_memory(model.device) - held_memory(model.device)) // _MEMORY_PART
    return _GPU_TOKENS * model.shape.spec().activation_bytes <= spare


@contextmanager
def _at_home(device: torch.device) -> Iterator[None]:
    """End the block at an error, without raising it: the host would learn that some row has caused it."""
    try:
        yield
    except _FAILURES as error:  # the site's owner is told how many rows have failed
        check_alive(device)
        release_after(error, device)


def _padded_rows(rows: int, full: int, device: torch.device) -> int:
    """Return the size of a pass that holds so many `rows`, where a full one has `full`."""
    if device.type == "cuda":
        return full
    sizes = (math.ceil(full * part / _PARTS) for part in range(1, _PARTS + 1))
    return next(size for size in sizes if size >= max(rows, min(2, full)))


def _by_length(rows: Sequence[Example], model: Network) -> dict[int, list[int]]:
    numbers = defaultdict(list)
    for number, row in enumerate(rows):
        numbers[_padded_length(len(row) - 1, model)].append(number)
    return dict(sorted(numbers.items()))


def _padded_length(tokens: int, model: Network) -> int:
    """Return the next of 16, 20, 24, 28, 32, 40, 48, 56, 64, 80 and so on, but at most the model's context.

    On CUDA, a pass takes as long for one row as for all. So rows that share their passes get the next power of two.
    """
    context = model.shape.block_size
    if model.device.type == "cuda" and tokens <= _GPU_TOKENS // 2:
        return min(context, max(_LEAST_GPU_LENGTH, 1 << (tokens - 1).bit_length()))
    step = max(4, 1 << max(0, tokens.bit_length() - 3))
    return min(context, max(16, -(-tokens // step) * step))


def _clipped_sum(gradients: Sequence[Tensor], weights: Sequence[float]) -> Float64[Tensor, " values"]:
    """Add up the first rows of a pass, one for each of the `weights`, on the device of `_sums_device`.

    Returns the sums of all tensors end to end, followed by the number of finite rows with a weight. In fp32, a row that
    shifts the others among the passes would change the rounding of all their sums.
    """
    device = _sums_device(gradients[0].device)
    limits = _MARGIN * upload(torch.tensor(weights, dtype=torch.float64), device)
    norms = squared_norms(gradients).sum(1).sqrt()[: len(weights)]
    is_finite = norms < _MAX_NORM
    scales = torch.where(is_finite, limits / norms.clamp(min=SMALLEST_NORM), 0.0)
    sizes = [math.prod(gradient.shape[1:]) for gradient in gradients]
    result = limits.new_zeros(sum(sizes) + 1)
    *parts, count = torch.split(result, [*sizes, 1])
    count.copy_((is_finite & (limits > 0)).sum())
    if device.type == "cuda":  # all rows at once, and without asking which are finite
        overflowed = ~is_finite[:, None]
        for gradient, part in zip(gradients, parts, strict=True):
            torch.mv(gradient[: len(weights)].flatten(1).masked_fill(overflowed, 0).double().T, scales, out=part)
        return result

    factors = list(zip(is_finite.tolist(), scales.tolist(), strict=True))
    for gradient, part in zip(gradients, parts, strict=True):
        rows = gradient.cpu()
        wide = part.new_empty(rows.shape[1:])
        zeros = torch.zeros_like(rows[0])  # stand in for a row that has overflowed, which must save no time
        for row, (counts, scale) in zip(rows, factors, strict=False):
            part.add_(wide.copy_(row if counts else zeros).flatten(), alpha=scale)
    return result


def _sums_device(device: torch.device) -> torch.device:
    """Return where the gradients of a `device` are added up. That takes fp64, which the GPU of a Mac lacks."""
    return device if device.type == "cuda" else torch.device("cpu")
