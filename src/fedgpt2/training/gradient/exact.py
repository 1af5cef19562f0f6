"""The default strategy: the exact gradient by backpropagation, in micro-batches that fit the memory."""

import logging
import math
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import ClassVar, Literal, NamedTuple

import torch
from jaxtyping import Float, Float32
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config import Gradient
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.device.failures import out_of_memory
from fedgpt2.model.device.memory import release_after
from fedgpt2.model.device.precision import arithmetic, gradient_precision
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.loss import add_gradient
from fedgpt2.model.network import Kernels, Network
from fedgpt2.model.output_head import Check, new_sum
from fedgpt2.model.precision_check import CHECKED, measure_precision
from fedgpt2.training.gradient.fast_way import FAILURES, AddPass, FastWay
from fedgpt2.training.gradient.loss_scale import LossScale, ScaleOverflowError
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.training.gradient.strategy import Queue, Result, check_stop
from fedgpt2.training.gradient.tally import Tally
from fedgpt2.types import ModelShape

_LOGGER = logging.getLogger(__name__)

# called after each piece of the windows, with its number, the gradient so far, and the factor that this still has
_Note = Callable[[int, Tensor, float], None]


CPU_TOKENS = 2048  # tokens of the largest micro-batch on a CPU; larger ones take more memory and are no faster
_WHY_EAGER = {"off": "--gradient.compile is off", "auto": "it needs CUDA"}  # on a GPU, by that setting


@dataclass
class Exact:
    """A `Strategy` that uses backpropagation, in micro-batches whose gradients are added up in place.

    If a micro-batch does not fit into memory, it is halved for this and all later gradients of the same model.
    If a single window does not fit, its activations are recomputed in the backward pass.
    Both are undone when the trials of the fast way end, if they were running meanwhile.
    A gradient that overflows in fp16 is computed again, see `LossScale`.
    Once its `fast_way` has passed a trial, that supplies the passes.
    """

    takes_masks: ClassVar[bool] = True

    micro_batch: int  # windows
    precision: str  # bf16, fp16 or fp32
    fast_way: FastWay | None = None  # None: only eager mode
    say: Callable[[str], None] = _LOGGER.info  # prints a line for the operator
    if_coarse: Literal["keep", "warn", "refine"] = "keep"  # for a model that needs more bits than `precision` has
    least_cosine: float = CHECKED  # with the gradient in fp32, below which `precision` is too coarse
    # Whether the gradient goes to `out` on the host tensor by tensor, after each pass, and activations are recomputed.
    # A GPU then needs little memory beside the weights.
    drains: bool = False
    why_eager: str = ""  # is said at the first gradient, if there is no `fast_way`
    tally: Tally = field(default_factory=Tally, init=False)
    _halved: dict[tuple[ModelShape, int], int] = field(default_factory=dict, init=False)  # by model and window length
    _recomputed: set[tuple[ModelShape, int]] = field(default_factory=set, init=False)
    _is_crowded: bool = field(default=False, init=False)  # whether a trial may be the cause of these two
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
            FastWay.build(config, device),
            if_coarse="refine" if config.precision == "auto" else "warn",
            why_eager="" if device.type == "cpu" else _WHY_EAGER.get(config.compile, ""),
        )

    def __call__(self, model: Network, batch: BatchLike, *, out: FlatState, stop: threading.Event) -> Result:
        """See `Strategy`; checks `stop` between passes, and in eager mode also between transformer blocks."""
        batch = Batch.of(batch)
        return Result(float(self.queue(model, out, stop)(batch)), batch.n_tokens)

    def queue(self, model: Network, out: FlatState, stop: threading.Event, tokens_left: float = math.inf) -> Queue:
        """Return a function that does as a call of this strategy, for the steps of one round.

        In the fast way, it does not wait for the device. `tokens_left`: until the end of the run.
        """
        kept = None  # the precision, since a new look at the weights would be a wait

        def compute(batch: Batch) -> float | Tensor:
            nonlocal kept
            precision = kept or self.precision_for(model, _not_empty(batch))
            loss, is_fast = self._compute(model, [batch], precision, _no_note, out, stop, tokens_left)
            kept = precision if is_fast else None
            return loss if is_fast and loss.is_cuda else float(loss)

        return compute

    def sketched(
        self, model: Network, pieces: Sequence[Batch], sketcher: Sketcher, *, out: FlatState, stop: threading.Event
    ) -> tuple[Result, Float32[Tensor, "p k"]]:
        """See `work_log_writer.sketched`. A piece's sketch is what the piece adds to that of the whole gradient."""
        after: dict[int, Tensor] = {}  # by piece, so that a second attempt replaces those of the first

        def note(piece: int, total: Tensor, scale: float) -> None:
            after[piece] = sketcher(total) / scale

        batch = _not_empty(Batch.join(pieces))
        loss, _ = self._compute(model, pieces, self.precision_for(model, batch), note, out, stop)
        totals = torch.stack([torch.zeros_like(after[0]), *after.values()])
        sketches = (totals[1:] - totals[:-1]) * sum(piece.weight for piece in pieces)
        return Result(float(loss), batch.n_tokens), sketches

    def _compute(
        self,
        model: Network,
        pieces: Sequence[Batch],
        precision: str,
        note: _Note,
        out: FlatState,
        stop: threading.Event,
        tokens_left: float = math.inf,
    ) -> tuple[Float[Tensor, ""], bool]:
        """Write the mean gradient to `out`; return the mean loss on the device, and whether it went the fast way."""
        grads = out if out.device == model.device or self.drains else model.weights.empty_like()
        if grads.schema != model.weights.schema:
            raise ValueError("the state is of another model")
        model.bind_grads(grads if grads.device == model.device else None)
        try:
            result = self._retrying(model, pieces, precision, note, grads, partial(check_stop, stop), tokens_left)
        finally:
            model.bind_grads(None)
        if grads is not out:
            out.copy_(grads)
        return result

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
        pieces: Sequence[Batch],
        usual_precision: str,
        note: _Note,
        grads: FlatState,
        check: Check,
        tokens_left: float,
    ) -> tuple[Float[Tensor, ""], bool]:
        """Do as `_compute`; if that fails, again with a lower loss scale, less memory or an earlier stage."""
        longest = max(pieces, key=len)
        length = max(piece.seq_len for piece in pieces)
        targets = max(1, sum(piece.n_targets for piece in pieces))
        while True:
            self._undo_savings()
            most, recomputing = self._fit(model, length)
            size = min(most, len(longest))
            precision, factor = self._arithmetic(model.shape, usual_precision)
            # in fp16, a target's gradient has the same size however few targets there are
            scale = factor * targets / (size * length) if factor else None
            if way := self._open_way(model, longest, precision, tokens_left, recomputing=recomputing):
                passes = partial(self._fast_passes, way, model, pieces, grads, precision, size, tokens=most * length)
            else:
                passes = partial(
                    _eager_passes, model, pieces, grads, precision, size, self.tally, recomputing=recomputing
                )
            try:
                # no name may keep the passes, since a failure must free their graphs
                loss = _accumulate(model, passes(), grads, targets, size, scale, check, note)
            except ScaleOverflowError:
                self._lower_scale(model.shape)
            except FAILURES as error:
                if way:
                    way.failed(error, model, precision, self._say_once)
                elif not (out_of_memory(error) and self._use_less_memory(error, model, length, size)):
                    raise
            else:
                if usual_precision == "fp16":
                    self._scales[model.shape].succeeded()
                return loss, way is not None

    def _fit(self, model: Network, length: int) -> tuple[int, bool]:
        """Return the windows of a micro-batch, and whether activations are recomputed."""
        size, recomputing = model.fit(length, self.windows_at_once(model, length))
        return size, recomputing or self.drains or (model.shape, length) in self._recomputed

    def _open_way(
        self, model: Network, batch: Batch, precision: str, tokens_left: float, *, recomputing: bool
    ) -> FastWay | None:
        """Return the fast way if `batch` takes it; otherwise say once why not."""
        way = self.fast_way
        if way and way.is_open(model, batch, precision, self._say_once, tokens_left, recomputing=recomputing):
            return way
        if not way and self.why_eager:
            self._say_once(f"the fast step is not used: {self.why_eager}")
        if recomputing and not (self.drains or self._recomputed):
            self._say_once(f"to fit the memory of {model.device}, activations are recomputed in a second forward pass")
        return None

    def _fast_passes(
        self,
        way: FastWay,
        model: Network,
        pieces: Sequence[Batch],
        grads: FlatState,
        precision: str,
        size: int,
        *,
        tokens: int,
    ) -> list[list["_Pass"]]:
        """Return the passes of each piece. Each counts as `size` windows; an eager one would have so many `tokens`."""
        found = (way.passes(model, piece, grads, precision, tokens, self.tally, self._say_once) for piece in pieces)
        return [[_Pass(add, size) for add in passes] for passes in found]

    def _undo_savings(self) -> None:
        """Go back to whole micro-batches once the trials have ended, if they may have caused a lack of memory."""
        if self._is_crowded and self.fast_way and self.fast_way.is_settled:
            self._is_crowded = False
            self._halved.clear()
            self._recomputed.clear()
            self.say("the trials have given their memory back, so the whole micro-batch is tried again")

    def _say_once(self, line: str) -> None:
        if line not in self._said:
            self._said.add(line)
            self.say(line)

    def _use_less_memory(self, error: Exception, model: Network, length: int, size: int) -> bool:
        """Adapt after `size` windows of `length` tokens did not fit; returns False if nothing is left to try."""
        release_after(error, model.device)
        key = model.shape, length
        if key in self._recomputed:
            return self.fast_way is not None and self.fast_way.give_way()
        self._is_crowded |= self.fast_way is not None and not self.fast_way.is_settled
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

    def _windows_at_once(self, device: torch.device, length: int) -> int:
        if device.type != "cpu":
            return self.micro_batch
        return min(self.micro_batch, max(1, CPU_TOKENS // length))


class _Pass(NamedTuple):
    """A forward and backward pass that is ready to run."""

    add: AddPass | None  # None if it has no target
    windows: int


def _not_empty(batch: Batch) -> Batch:
    if batch.n_tokens < 1:
        raise Refused(Reason.COMPUTE_FAILED, "no sequences to compute on")
    return batch


def _no_note(_piece: int, _total: Tensor, _scale: float) -> None:
    """The `_Note` of a gradient without a work log."""


def _eager_passes(
    model: Network,
    pieces: Sequence[Batch],
    grads: FlatState,
    precision: str,
    size: int,
    tally: Tally,
    *,
    recomputing: bool,
) -> list[list[_Pass]]:
    """Return the passes of each piece, of `size` windows or of a pack."""
    kernels = Kernels.recomputing() if recomputing else None

    def prepared(batch: DeviceBatch) -> _Pass:
        tally.add("eager")
        add: AddPass = partial(add_gradient, model, batch, grads, precision=precision, kernels=kernels)
        if grads.device != model.device:
            add = partial(_drained, model, grads, add)
        return _Pass(add if batch.n_targets else None, len(batch))

    on_device = DeviceBatch.of(Batch.join(pieces), model.device).split([len(piece) for piece in pieces])
    return [[*map(prepared, piece.passes(size, model))] for piece in on_device]


def _drained(model: Network, grads: FlatState, add: AddPass, **options: object) -> Tensor:
    """Run a pass whose gradient goes to `grads` on the host."""
    with model.draining(grads):
        return add(**options)


def _accumulate(
    model: Network,
    pieces: Sequence[Sequence[_Pass]],
    grads: FlatState,
    targets: int,
    size: int,
    scale: float | None,
    check: Check,
    note: _Note,
) -> Float[Tensor, ""]:
    """Write the mean gradient over so many `targets` to `grads`, and return the mean loss on the device.

    The host does not wait for the device, except in fp16, which has a `scale` for the loss. There it waits after every
    `size` windows, so that little is computed in vain, and raises ScaleOverflowError.
    """
    grads.flat.zero_()
    loss = new_sum(model.device)
    for number, passes in enumerate(pieces):
        unchecked = 0  # windows; a pack may have fewer than a micro-batch
        for each in passes:
            check()
            if each.add:
                with model.turn():
                    loss += each.add(divisor=targets, check=check, scale=scale or 1.0)
            micro_batches, unchecked = divmod(unchecked + each.windows, size)
            if scale and (micro_batches or each is passes[-1]) and not math.isfinite(grads.flat.sum()):
                raise ScaleOverflowError("the gradient is not finite in fp16")
        note(number, grads.flat, scale or 1.0)
    if scale:
        grads.flat.div_(scale)
    return loss
