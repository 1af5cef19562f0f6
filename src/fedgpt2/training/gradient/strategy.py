"""The interface of gradient strategies, and the exact gradient by automatic differentiation."""

import logging
import math
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial
from typing import ClassVar, Literal, Protocol, runtime_checkable

import numpy as np
import torch
from blake3 import blake3
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.hardware import first_line, gradient_precision, out_of_memory, release_after
from fedgpt2.model.head import Check, new_sum
from fedgpt2.model.loss import DeviceBatch, add_gradient, arithmetic
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.precision import CHECKED, measure_precision
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.work_log import BUCKETS, SECTIONS
from fedgpt2.training.gradient.compiler import Compiler, LossScale, ScaleOverflowError, Trial
from fedgpt2.types import ModelShape

# --- Sketch a gradient: 1,024 sums in which every weight has a random sign.
# This is the count sketch of Charikar, Chen and Farach-Colton, "Finding Frequent Items in Data Streams", 2002, with
# fixed buckets. It is linear, and keeps inner products but for noise. The signs of a matrix have full rank and no
# period, so its sums take as many multiplications as its gradient. Each sixteenth of the weights has buckets of its
# own; tensors with small gradients could otherwise be left out unnoticed.
# Letters: d parameters, k = 1,024.

_VALUES = SECTIONS * BUCKETS
_CPU_ROWS = 256  # of k weights at a time, so that the products stay in the cache
_DEVICE_ROWS = 8192  # many, for fewer kernel launches


@lru_cache(maxsize=2)
def sign_bits(seed: str, round: int, count: int) -> Tensor:
    """Return the `count` random bits of a round's sketches, as read-only uint8 on the host.

    Those of two rounds are kept, so that a miner can draw the next ones while its GPU computes.
    """
    stream = blake3(round.to_bytes(8, "little"), key=bytes.fromhex(seed))
    return torch.frombuffer(bytearray(stream.digest(-(-count // 8))), dtype=torch.uint8)


class Sketcher:
    """Makes the sketches of one round. From the first one on, it holds a byte for each weight on that one's device."""

    def __init__(self, seed: str, round: int) -> None:
        """`seed`: 32 bytes in hex."""
        self.seed = seed
        self.round = round
        self._signs: Tensor | None = None

    def __call__(self, gradient: Float32[Tensor, " d"]) -> Float32[Tensor, " k"]:
        """Return the sketch, on the device of `gradient`; the host does not wait for it."""
        if self._signs is None:
            self._signs = self._draw_signs(len(gradient), gradient.device)
        rows, rest = divmod(len(gradient), _VALUES)
        whole = rows * _VALUES
        values = gradient[:whole].view(SECTIONS, rows, BUCKETS)
        signs = self._signs[:whole].view_as(values)
        on_cpu = gradient.device.type == "cpu"
        size = _CPU_ROWS if on_cpu else _DEVICE_ROWS
        sketch = gradient.new_zeros(_VALUES)
        sketch[:rest] = gradient[whole:] * self._signs[whole:]
        for some_values, some_signs in zip(torch.split(values, size, 1), torch.split(signs, size, 1), strict=True):
            # a GPU converts the signs within the product's kernel, which saves two fifths of the memory traffic
            products = some_signs.float().mul_(some_values) if on_cpu else some_values * some_signs
            sketch += products.sum(1).flatten()
        return sketch

    def _draw_signs(self, count: int, device: torch.device) -> Tensor:
        """Return int8 [count]: -1 for each bit of BLAKE3's output that is set, the lowest bit of a byte first."""
        random = sign_bits(self.seed, self.round, count)
        bits = np.unpackbits(np.arange(256, dtype=np.uint8), bitorder="little").astype(np.int8)
        by_byte = torch.from_numpy((1 - 2 * bits).view(np.int64))  # eight signs in one value
        return by_byte.to(device).index_select(0, random.to(device).int()).view(torch.int8)[:count]


# --- strategy ---

_LOGGER = logging.getLogger(__name__)

# called after each piece of the windows, with its number, the gradient so far, and the factor that this still has
_Note = Callable[[int, Tensor, float], None]


@dataclass(frozen=True)
class Result:
    """What a strategy returns: mean loss (nats per token) over the target tokens, and the tokens computed."""

    loss: float
    tokens: int


@runtime_checkable
class Strategy(Protocol):
    """Computes a gradient. Miners may use any method that gives the mean gradient of the next-token loss.

    Its attribute `takes_masks`, which `takes_batch` sets, says whether it obeys a batch's masks; see `for_batches`.
    """

    def __call__(self, model: Network, batch: Batch, /, *, out: FlatState, stop: threading.Event) -> Result:
        """Overwrite `out` with the mean gradient over the targets of `batch`; with zeros if there is none.

        Raises Refused(cancelled) soon after `stop` is set, and Refused(compute_failed) if the gradient cannot be
        computed; `out` is then undefined.
        """
        ...


def obeys_masks(strategy: Strategy) -> bool:
    """Whether a strategy has declared that it obeys loss masks and document boundaries."""
    return getattr(strategy, "takes_masks", False)


def masks_refused(name: str) -> Refused:
    """Return the refusal of a masked batch by the function with this `name`."""
    advice = "use --gradient.strategy exact, or take a Batch as examples/plugin_gradient.py does"
    detail = f"this run has loss masks, but {name} takes only tokens; {advice}"
    return Refused(Reason.UNSUPPORTED_STRATEGY, detail, public=PublicDetail.NO_MASKS)


def for_batches(strategy: Callable[..., Result]) -> Strategy:
    """Return a strategy that takes a `Batch`. One without `takes_masks` gets token ids [n, l], and only plain text."""
    if hasattr(strategy, "takes_masks"):
        return strategy

    def with_tokens(model: Network, batch: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        if batch.is_masked:
            raise masks_refused("the miner's strategy")
        return strategy(model, batch.tokens, out=out, stop=stop)

    return with_tokens


def check_stop(stop: threading.Event) -> None:
    """Raise Refused(cancelled) if `stop` is set."""
    if stop.is_set():
        raise Refused(Reason.CANCELLED, "the gradient was cancelled")


CPU_TOKENS = 2048  # tokens of the largest micro-batch on a CPU; larger ones take more memory and are no faster


@dataclass
class Exact:
    """A `Strategy` that uses backpropagation, in micro-batches whose gradients are added up in place.

    If a micro-batch does not fit into memory, it is halved for this and all later gradients of the same model.
    If a single window does not fit, its activations are recomputed in the backward pass.
    A gradient that overflows in fp16 is computed again, see `LossScale`.
    """

    takes_masks: ClassVar[bool] = True

    micro_batch: int  # windows
    precision: str  # bf16, fp16 or fp32
    compiler: Compiler | None = None  # None: nothing is compiled
    say: Callable[[str], None] = _LOGGER.info  # prints a line for the operator
    if_coarse: Literal["keep", "warn", "refine"] = "keep"  # for a model that needs more bits than `precision` has
    least_cosine: float = CHECKED  # with the gradient in fp32, below which `precision` is too coarse
    _halved: dict[tuple[ModelShape, int], int] = field(default_factory=dict, init=False)  # by model and window length
    _recomputed: set[tuple[ModelShape, int]] = field(default_factory=set, init=False)
    _said: set[str] = field(default_factory=set, init=False)
    _scales: defaultdict[ModelShape, LossScale] = field(default_factory=lambda: defaultdict(LossScale), init=False)

    @classmethod
    def build(cls, config: Gradient, device: torch.device) -> "Exact":
        """Make the strategy for these settings. Raises UsageError for an unknown value or an empty micro-batch."""
        if config.micro_batch < 1:
            raise UsageError(f"--gradient.micro_batch {config.micro_batch}: at least 1")
        precision = gradient_precision(device) if config.precision == "auto" else config.precision
        arithmetic(device, precision)
        return cls(
            config.micro_batch,
            precision,
            Compiler.build(config.compile, device),
            if_coarse="refine" if config.precision == "auto" else "warn",
        )

    def __call__(self, model: Network, batch: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`; checks `stop` between micro-batches and between transformer blocks."""
        return self._compute(model, [Batch.of(batch)], lambda _piece, _total, _scale: None, out, stop)

    def sketched(
        self, model: Network, pieces: Sequence[Batch], sketcher: Sketcher, *, out: FlatState, stop: threading.Event
    ) -> tuple[Result, Float32[Tensor, "p k"]]:
        """See `log_writer.sketched`. A piece's sketch is the difference of the accumulated gradient's around it."""
        after: dict[int, Tensor] = {}  # by piece, so that a second attempt replaces those of the first

        def note(piece: int, total: Tensor, scale: float) -> None:
            after[piece] = sketcher(total) / scale

        result = self._compute(model, pieces, note, out, stop)
        totals = torch.stack([torch.zeros_like(after[0]), *after.values()])
        return result, (totals[1:] - totals[:-1]) * sum(piece.weight for piece in pieces)

    def _compute(
        self, model: Network, pieces: Sequence[Batch], note: _Note, out: FlatState, stop: threading.Event
    ) -> Result:
        batch = Batch.join(pieces)
        if batch.n_tokens < 1:
            raise Refused(Reason.COMPUTE_FAILED, "no sequences to compute on")
        grads = out if out.device == model.device else model.weights.empty_like()
        if grads.schema != model.weights.schema:
            raise ValueError("the state is of another model")
        precision = self.precision_for(model, batch)
        model.bind_grads(grads)
        try:
            on_device = list(DeviceBatch.of(batch, model.device).split([len(piece) for piece in pieces]))
            loss = self._retrying(model, on_device, precision, note, grads, partial(check_stop, stop))
        finally:
            model.bind_grads(None)
        if grads is not out:
            out.copy_(grads)
        return Result(loss, batch.n_tokens)

    def precision_for(self, model: Network, batch: Batch) -> str:
        """Return the precision of a model's gradients. If `precision` is too coarse for it, that is said once."""
        if self.if_coarse == "keep":
            return self.precision
        finding = measure_precision(model, batch, self.precision, self.least_cosine)
        is_typed = self.if_coarse == "warn"
        if line := finding.notice(is_typed=is_typed):
            self._say_once(line)
        return self.precision if is_typed else finding.precision

    def windows_at_once(self, model: Network, length: int) -> int:
        """Return the number of windows of `length` tokens in a micro-batch of `model`."""
        return self._halved.get((model.shape, length)) or self._windows_at_once(model.device, length)

    def _retrying(
        self,
        model: Network,
        pieces: Sequence[DeviceBatch],
        usual_precision: str,
        note: _Note,
        grads: FlatState,
        check: Check,
    ) -> float:
        """Run `_accumulate`; if it fails, again with a lower loss scale, less memory or plain kernels."""
        longest = max(pieces, key=len)
        length = longest.seq_len
        while True:
            size, recomputing = self._fit(model, length)
            kernels = None
            is_compiled = self._may_compile(model, pieces, size)
            size = min(size, len(longest))
            precision, factor = self._arithmetic(model.shape, usual_precision)
            run = partial(self._accumulate, model, grads, size, precision, factor, check, note)
            try:
                if recomputing:
                    kernels = Kernels.recomputing()
                elif self.compiler is not None and is_compiled and not longest.passes(size, model)[0].tree:
                    trial = Trial(model.shape, size, length, precision, longest.is_masked)
                    first = next(longest.split(size))
                    kernels = self.compiler.kernels(trial, partial(run, [first]), grads, self.say)
                loss = run(pieces, kernels)
            except ScaleOverflowError:
                self._lower_scale(model.shape)
            except (MemoryError, RuntimeError) as error:
                if out_of_memory(error) and self._use_less_memory(error, model, length, size):
                    continue
                if self.compiler is None or kernels is None or recomputing:
                    raise
                self.compiler = None
                self.say(f"torch.compile is no longer used: {first_line(error)}")
            else:
                if usual_precision == "fp16":
                    self._scales[model.shape].succeeded()
                return loss

    def _fit(self, model: Network, length: int) -> tuple[int, bool]:
        """Return the windows of a micro-batch, and whether activations are recomputed."""
        size, recomputing = model.fit(length, self.windows_at_once(model, length))
        if recomputing:
            self._say_once(f"to fit the memory of {model.device}, activations are recomputed in a second forward pass")
        return size, recomputing or (model.shape, length) in self._recomputed

    def _may_compile(self, model: Network, pieces: Sequence[DeviceBatch], size: int) -> bool:
        """Whether there is a whole micro-batch to compile. If not, a user who asked for compiling is told once."""
        if not model.can_compile:
            cause = "only GPT-2 and the known types of models are compiled, and only without adapters"
        elif sum(map(len, pieces)) < size:
            cause = f"batches of fewer than {size} sequences are not compiled; --gradient.micro_batch lowers that"
        else:
            return True
        if self.compiler is not None and self.compiler.always:
            self._say_once(cause)
        return False

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self.say(line)

    def _use_less_memory(self, error: Exception, model: Network, length: int, size: int) -> bool:
        """Adapt after `size` windows of `length` tokens did not fit; returns False if nothing is left to try."""
        release_after(error, model.device)
        key = model.shape, length
        if key in self._recomputed:
            return False
        self._halved[key] = max(1, size // 2)
        if size > 1:
            self.say(f"{model.device} is out of memory: micro-batch halved from {size} to {size // 2}")
        else:
            self._recomputed.add(key)
            self.say(f"{model.device} is out of memory: activations are recomputed, which takes a third longer")
        return True

    def _arithmetic(self, shape: ModelShape, usual_precision: str) -> tuple[str, float | None]:
        """Return the precision of the next gradient of a model, and its `LossScale.factor` if that is fp16."""
        if usual_precision != "fp16":
            return usual_precision, None
        factor = self._scales[shape].factor
        return "fp16" if factor else "fp32", factor

    def _lower_scale(self, shape: ModelShape) -> None:
        self._scales[shape].overflowed()
        if self._scales[shape].factor is None:
            self.say("the gradient is not finite in fp16: computing in fp32 for a while")

    def _accumulate(
        self,
        model: Network,
        grads: FlatState,
        size: int,
        precision: str,
        factor: float | None,
        check: Check,
        note: _Note,
        pieces: Sequence[DeviceBatch],
        kernels: Kernels | None,
    ) -> float:
        """Write the mean gradient to `grads`, `size` windows at a time; returns the mean loss.

        The host waits for the device only at the end, so the device never waits for the next micro-batch. In fp16 it
        waits after each, so that little is computed in vain, and raises ScaleOverflowError.
        """
        grads.flat.zero_()
        total = max(1, sum(piece.n_targets for piece in pieces))
        # in fp16, a target's gradient has the same size however few targets there are
        scale = factor * total / (size * pieces[0].seq_len) if factor else 1.0
        add = partial(add_gradient, divisor=total, precision=precision, check=check, scale=scale)
        loss = new_sum(model.device)
        for number, passes in enumerate([piece.passes(size, model) for piece in pieces]):
            unchecked = 0  # windows; a tree may have fewer than a micro-batch
            for batch in passes:
                check()
                if batch.n_targets:
                    is_usual = len(batch) == size and not batch.tree  # another shape would be compiled anew
                    chosen = kernels if is_usual or kernels == Kernels.recomputing() else None
                    with model.turn():
                        loss += add(model, batch, grads, kernels=chosen)
                micro_batches, unchecked = divmod(unchecked + len(batch), size)
                if factor and (micro_batches or batch is passes[-1]) and not math.isfinite(grads.flat.sum()):
                    raise ScaleOverflowError("the gradient is not finite in fp16")
            note(number, grads.flat, scale)
        if factor:
            grads.flat.div_(scale)
        return float(loss)

    def _windows_at_once(self, device: torch.device, length: int) -> int:
        if device.type != "cpu":
            return self.micro_batch
        return min(self.micro_batch, max(1, CPU_TOKENS // length))
