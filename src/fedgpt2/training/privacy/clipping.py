"""Add up gradients for the adapters' second factors, that of each unit's rows scaled to a bounded norm. Blocking.

The host chooses the weights, so nothing here may trust them:

    tokens whose gradients cancel   each row's gradient is formed and measured as it is added, never estimated
    an overflow or an error         that unit counts as zero, and the others of its pass are computed again
    a strange architecture          it could carry values from row to row, so each row gets a pass of its own
    amplified rounding              a row is padded by its own length, and `RowsApart` fixes its bits for all passes

Letters in shapes: b rows of t tokens, o outputs of a layer, r the rank.
"""

import logging
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, TypeVar
from weakref import WeakKeyDictionary

import numpy as np
import torch
from jaxtyping import Float, Float64
from msgspec import MsgspecError
from torch import Tensor

from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.errors import SetupError
from fedgpt2.model.device.failures import check_alive, first_line
from fedgpt2.model.device.memory import release_after
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.pass_sizes import can_replay, full_rows, padded_length, padded_rows
from fedgpt2.training.privacy.row_gradients import ReplayedRows, joined, may_share, row_gradients, second_factors

# A longer gradient is scaled to the norm 1, so rows that the model knows well still outweigh the noise
# ("Automatic Clipping", 2022, https://arxiv.org/abs/2206.07136). At the start, a row of public text has about 1.
SMALLEST_NORM = 0.01
OVERFLOW = "the gradient overflows"
_MARGIN = 1 - 1e-4  # for the rounding of a row's norm in fp32
_MAX_NORM = 1e18  # a longer gradient counts as an overflow, because its scale would lose digits in fp32
_HELD_VALUES = 1 << 27  # of the units with several rows, whose sums are held until they are whole
_HELD_UNITS = 256
_FAULTS = (
    *(ArithmeticError, AssertionError, AttributeError, LookupError, MemoryError, NameError, OSError, RuntimeError),
    *(EOFError, ImportError, MsgspecError, SetupError, StopIteration, TypeError, ValueError),
)
_LOGGER = logging.getLogger(__name__)

T = TypeVar("T")
_Take = Callable[[Sequence[int], Sequence[Tensor]], None]  # the numbers of units, and a gradient for each


class ClippedSum(NamedTuple):
    """The sum over some units."""

    tensors: dict[str, Float64[Tensor, "o r"]]  # on the CPU, by the names of `second_factors`
    faults: list[str]  # the cause for each unit that counts as zero


class Clipper:
    """Computes the clipped gradients of one model on one device."""

    def __init__(self, model: Network, precision: str, longest: int) -> None:
        """Fix the passes for rows of up to `longest` tokens now, so that no row can change them. Raises RuntimeError.

        `precision`: bf16 or fp32.
        """
        self.precision = precision
        self.longest = longest
        self._shapes = {name: model.weights.schema[name] for name in second_factors(model.shape)}
        self._sizes = [math.prod(shape) for shape in self._shapes.values()]
        held = max(1, min(_HELD_UNITS, _HELD_VALUES // sum(self._sizes)))
        self._held = torch.empty(held, sum(self._sizes), device=model.device)
        self._replayed: WeakKeyDictionary[Network, ReplayedRows] = WeakKeyDictionary()
        # The mode belongs to a thread, and OpenMP's workers inherit it only when their thread first starts them.
        self._flushing = ThreadPoolExecutor(1, "rows", initializer=torch.set_flush_denormal, initargs=(True,))
        lengths = sorted({padded_length(tokens, model) for tokens in range(longest + 1)})
        self._passes = self.flushing(model, lambda: {length: self._fit(model, length) for length in lengths})

    def sum(self, model: Network, units: Sequence[Sequence[Example]], check: Check) -> ClippedSum:
        """Add up the gradients of `units` of rows, each with a norm of at most 1. Raises what `check` does."""
        total = torch.zeros(sum(self._sizes) + 1, dtype=torch.float64, device=_sums_device(model.device))
        singles = [(number, rows[0]) for number, rows in enumerate(units) if len(rows) == 1]
        others = [rows for rows in units if len(rows) > 1]

        def add(numbers: Sequence[int], gradients: Sequence[Tensor]) -> None:
            total.add_(_clipped_sum(gradients, len(numbers)))  # at once, or an error could let a unit count twice

        def add_all() -> list[str]:
            faults = list(self._each_pass(model, singles, add, check).values())
            for some in _batches(others, len(self._held)):
                faults += self._each_unit(model, some, add, check).values()
            return faults

        faults = self.flushing(model, add_all)
        *parts, overflows = torch.split(total.cpu(), [*self._sizes, 1])
        tensors = {name: part.view(shape) for (name, shape), part in zip(self._shapes.items(), parts, strict=True)}
        return ClippedSum(tensors, faults + [OVERFLOW] * int(overflows))

    def flushing(self, model: Network, work: Callable[[], T]) -> T:
        """Return what `work` does. A CPU takes subnormal numbers for zero, since some are a hundred times as slow."""
        return self._flushing.submit(work).result() if model.device.type == "cpu" else work()

    def _each_unit(
        self, model: Network, units: Sequence[Sequence[Example]], take: _Take, check: Check
    ) -> dict[int, str]:
        """Give `take` the sum of each unit's gradients, whose order no other unit changes; return the faults."""
        sums = self._held[: len(units)].zero_()

        def gather(numbers: Sequence[int], gradients: Sequence[Tensor]) -> None:
            for number, row in zip(numbers, joined(gradients), strict=False):
                sums[number].add_(row)

        def hand_over(numbers: Sequence[int]) -> None:
            parts = torch.split(sums[numbers[0] : numbers[-1] + 1], self._sizes, 1)
            take(numbers, [part.view(-1, *shape) for part, shape in zip(parts, self._shapes.values(), strict=True)])

        rows = [(number, row) for number, own in enumerate(units) for row in own]
        faults = self._each_pass(model, rows, gather, check)
        for number in faults:
            sums[number].zero_()
        return faults | dict(failing(hand_over, range(len(units)), model.device))

    def _each_pass(
        self, model: Network, rows: Iterable[tuple[int, Example]], take: _Take, check: Check
    ) -> dict[int, str]:
        """Give `take` the gradients of the `rows` pass by pass; return the faults by the numbers of their units."""

        def compute(length: int, some: Sequence[tuple[int, Example]]) -> None:
            full, recomputing = self._passes[length]
            batch = padded([row for _, row in some], length, padded_rows(len(some), full, model.device))
            if (replayed := self._replayed.get(model)) and length in replayed:
                gradients = replayed.gradients(model, batch, check)
            else:
                gradients = row_gradients(model, batch, self.precision, recomputing=recomputing, full=full, check=check)
            take([number for number, _ in some], gradients)

        by_length = defaultdict(list)
        for number, row in rows:
            by_length[padded_length(len(row) - 1, model)].append((number, row))
        faults: dict[int, str] = {}
        for length, members in sorted(by_length.items()):
            for some in _batches(members, self._passes[length][0]):
                faults |= {
                    number: cause for (number, _), cause in failing(partial(compute, length), some, model.device)
                }
        return faults

    def _fit(self, model: Network, length: int) -> tuple[int, bool]:
        """Return the rows of each pass with this `length`, and whether its activations are recomputed."""
        full, recomputing = model.fit(length, full_rows(length, model) if may_share(model.shape) else 1)
        if full == 1:
            return full, recomputing
        size = padded_rows(1, full, model.device), length + 1
        tokens = np.random.default_rng(0).integers(model.shape.vocab_size, size=size, dtype=np.uint32)
        batch = padded([Example(each, np.arange(length + 1) == length) for each in tokens], length)
        try:
            gradients = row_gradients(model, batch, self.precision, recomputing=recomputing, full=full)
            if not recomputing and model not in self._replayed and can_replay(model):
                self._replayed[model] = ReplayedRows(model, self.precision)
            if not recomputing and model in self._replayed:
                self._replayed[model].add(model, batch, gradients)
        except RuntimeError as error:  # NotApart, or a kernel that takes no part of a batch
            _LOGGER.info("rows of %d tokens are computed one at a time: %s", length, error)
            full = 1
        return full, recomputing


def failing(work: Callable[[Sequence[T]], object], items: Sequence[T], device: torch.device) -> list[tuple[T, str]]:
    """Do `work` on all `items` together, or if that fails on each alone; return those that fail, with their causes.

    No error is raised, since the host would learn that some unit has caused it; except a cancellation, and DeviceError.
    """
    try:
        work(items)
    except _FAULTS as error:
        check_alive(device)
        release_after(error, device)
        cause = f"{type(error).__name__}: {first_line(error)}"
    else:
        return []
    if len(items) == 1:
        return [(items[0], cause)]
    return [fault for item in items for fault in failing(work, [item], device)]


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


def _clipped_sum(gradients: Sequence[Tensor], rows: int) -> Float64[Tensor, " values"]:
    """Add up the first `rows` of a pass; return all tensors end to end, and then the number of rows that overflow.

    In fp32, a row that shifts the others among the passes would change the rounding of all their sums.
    """
    norms = squared_norms(gradients).sum(1).sqrt()[:rows]
    overflows = ~(norms < _MAX_NORM)
    scales = (_MARGIN / norms.clamp(min=SMALLEST_NORM)).masked_fill(overflows, 0.0)
    sizes = [math.prod(gradient.shape[1:]) for gradient in gradients]
    result = scales.new_zeros(sum(sizes) + 1)
    *parts, count = torch.split(result, [*sizes, 1])
    count.copy_(overflows.sum())
    if result.is_cuda:  # all rows at once, and without asking which are finite
        for gradient, part in zip(gradients, parts, strict=True):
            torch.mv(gradient[:rows].flatten(1).masked_fill(overflows[:, None], 0).double().T, scales, out=part)
        return result
    for gradient, part in zip(gradients, parts, strict=True):
        wide = part.new_empty(gradient.shape[1:])
        for row, scale in zip(gradient.cpu(), scales.tolist(), strict=False):
            if scale:
                part.add_(wide.copy_(row).flatten(), alpha=scale)
    return result


def _sums_device(device: torch.device) -> torch.device:
    """Return where the gradients of a `device` are added up. That takes fp64, which the GPU of a Mac lacks."""
    return device if device.type == "cuda" else torch.device("cpu")


def _batches(items: Sequence[T], size: int) -> list[Sequence[T]]:
    return [items[first : first + size] for first in range(0, len(items), size)]
