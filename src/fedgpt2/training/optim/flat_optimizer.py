"""Apply an update rule to weights in one flat buffer. Validator and miners each have an optimizer of their own."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import takewhile
from typing import NamedTuple, cast

import torch
from torch import Tensor

from fedgpt2.config import Optimizer
from fedgpt2.errors import CheckpointError, Culprit, Reason, Refused
from fedgpt2.model.device.precision import native_precision
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.layer_views import Series, in_series
from fedgpt2.model_spec import ModelSpec, TensorRole, TensorSpec
from fedgpt2.training.optim.optimizers import OPTIMIZERS, WIDE, InPlaceRule, Muon, Part, Role, Stack, State, Step
from fedgpt2.training.optim.step_queue import StepQueue

_ROLES: Mapping[TensorRole, Role] = {
    "embedding": "embedding",
    "head": "embedding",
    "positions": "embedding",
    "table": "embedding",
    "matrix": "matrix",
    "vector": "vector",
}
"""How update rules treat the tensors of each role."""

# A state that is updated in place is cleared of subnormal numbers only this often, because that reads all of it again.
_FLUSH_STEPS = 16


class _Member(NamedTuple):
    """A tensor of the model, or one of the matrices that it holds side by side."""

    name: str
    tensor: TensorSpec
    part: int

    def view(self, state: FlatState) -> Tensor:
        whole, parts = state.views[self.name], self.tensor.parts
        return whole if parts == 1 else whole.chunk(parts, dim=self.tensor.output_axis)[self.part]


@dataclass(frozen=True)
class Group:
    """Tensors of the model that have the same role and the same shape."""

    role: Role
    shape: tuple[int, ...]
    members: Sequence[_Member]

    @property
    def name(self) -> str:
        """The group's name in checkpoints."""
        return f"{self.role}_{'x'.join(map(str, self.shape))}"

    def read(self, state: FlatState) -> Stack:
        """Return the group's tensors in `state`, stacked to one tensor; a copy, unless there is only one."""
        parts = self.views(state)
        return parts[0][None] if len(parts) == 1 else torch.stack(parts)

    def write(self, values: Stack, state: FlatState) -> None:
        """Copy `values` into the group's tensors."""
        for view, value in zip(self.views(state), values, strict=True):
            view.copy_(value)

    def views(self, state: FlatState) -> list[Tensor]:
        """Return the group's tensors in `state`, without a copy."""
        return [member.view(state) for member in self.members]


def divide(spec: ModelSpec) -> tuple[Group, ...]:
    """Group the tensors by role and shape. One that holds several matrices side by side is divided into these."""
    found: dict[tuple[Role, tuple[int, ...]], list[_Member]] = defaultdict(list)
    for name, tensor in sorted(spec.tensors.items()):
        shape = tuple(
            size // tensor.parts if axis == tensor.output_axis else size for axis, size in enumerate(tensor.shape)
        )
        found[_ROLES[tensor.role], shape] += [_Member(name, tensor, part) for part in range(tensor.parts)]
    return tuple(Group(role, shape, members) for (role, shape), members in found.items())


class FlatOptimizer:
    """Updates the weights, either at once or after a trial.

    `update` takes a step in place, as an optimizer of torch does. For a step that may be rejected, `prepare` computes
    its direction, `preview` tries it with any learning rate, and `step` takes it. That needs memory for the direction
    and for a second state, which `reserve` or the first `prepare` allocates.
    `enqueue` does as `clip` and `update` without waiting for a GPU, and `fetch` later tells how these steps went.
    """

    def __init__(
        self,
        config: Optimizer,
        weights: FlatState,
        spec: ModelSpec,
        home: torch.device | None = None,
        gpu: torch.device | None = None,
    ) -> None:
        """Set up the state before the first step. Raises UsageError for an unknown optimizer.

        `home`: the device that holds the state between steps, if not that of the weights.
        `gpu`: computes Muon's matrix products for weights on the host.
        """
        self.config = config
        self.weights = weights
        self.steps = 0
        self._rule = OPTIMIZERS.get(config.name, "--optimizer.name")(config)
        self._groups = divide(spec)
        self._home = home or weights.device
        self._gpu = gpu
        self._state = self._initial_state(self._home)
        self.precision: str | None = None  # of Muon's Newton-Schulz iteration, bf16 or fp32; the first step chooses it
        self._queue: StepQueue | None = None  # its graph has the addresses of the state, and the rule's settings

    def _initial_state(self, home: torch.device) -> dict[str, State]:
        return {group.name: _on(home, self._rule.init(group.read(self.weights), group.role)) for group in self._groups}

    @cached_property
    def _next(self) -> dict[str, State]:
        """The state after a prepared step. It is kept, because a new one in every round would fragment the memory."""
        return self._initial_state(self._home)

    @cached_property
    def _series(self) -> dict[str, list[Series]]:
        return {group.name: in_series(group.views(self.weights), self.weights) for group in self._groups}

    @cached_property
    def _direction(self) -> FlatState:
        return self.weights.empty_like()

    @property
    def rule_steps(self) -> int:
        """The steps that the rule's state has seen; Adam's bias correction depends on them."""
        return self.steps

    def reserve(self) -> None:
        """Allocate what `prepare` needs, so that a lack of memory shows now."""
        _ = self._next, self._direction

    def configure(self, config: Optimizer) -> None:
        """Go on with other settings of the same rule; the state stays."""
        if config != self.config:
            self.config, self._rule = config, OPTIMIZERS.get(config.name, "--optimizer.name")(config)
            self._queue = None

    def clip(self, gradient: FlatState) -> float:
        """Limit the norm of `gradient` to `config.clip`, in place; returns the norm before clipping.

        Raises Refused(non_finite) if the norm is NaN or infinite; `gradient` is then unchanged.
        """
        norm = gradient.norm()
        if not math.isfinite(norm):
            raise Refused(Reason.NON_FINITE, "the gradient is not finite", Culprit.VALIDATOR)
        if self.config.clip and norm > self.config.clip:
            gradient.flat.mul_(self.config.clip / norm)
        return norm

    def update(self, gradient: FlatState, lr: float) -> None:
        """Take a step in place; `gradient` must be finite. It equals `prepare` and `step`, up to rounding."""
        self._choose_precision()
        for group in self._groups:
            self._update_group(group, gradient, lr)
        self.steps += 1

    @property
    def can_enqueue(self) -> bool:
        """Whether `enqueue` works: on CUDA, with the state there, and with a rule that needs nothing of the host."""
        return self._home.type == "cuda" and isinstance(self._rule, InPlaceRule)

    def enqueue(self, gradient: FlatState, lr: float, loss: Tensor) -> None:
        """Launch a step that clips `gradient` and applies it. Call `fetch` before any other method.

        A gradient that is not finite changes nothing, and neither do the steps after it.
        """
        self._choose_precision()
        if self._queue is None:
            self._queue = StepQueue(self.weights.device, self.config.clip)
        self._queue.add(gradient, self.rule_steps, lr, loss, self._update_all)
        self.steps += 1

    def fetch(self) -> list[tuple[float, float]]:
        """Wait for the enqueued steps; return the loss and the gradient's norm of each that has changed the weights."""
        results = self._queue.fetch() if self._queue else []
        taken = list(takewhile(lambda result: math.isfinite(result[1]), results))
        self.steps -= len(results) - len(taken)
        return taken

    def _update_all(self, gradient: FlatState, step: Step) -> None:
        for group in self._groups:
            self._apply(group, gradient, self._state[group.name], step)

    def _apply(self, group: Group, gradient: FlatState, state: State, step: Step, out: FlatState | None = None) -> None:
        """Let an `InPlaceRule` advance `state`, and move the weights; with `out`, write the direction there instead."""
        parts = []
        for series in self._series[group.name]:
            own_state = {key: stack[series.members] for key, stack in state.items()}
            direction = None if out is None else series.view(out)
            parts.append(Part(series.view(gradient), own_state, series.view(self.weights), direction))
        cast("InPlaceRule", self._rule).apply(parts, group.role, step)

    def _update_group(self, group: Group, gradient: FlatState, lr: float) -> None:
        stored = self._state[group.name]
        state = _on(self.weights.device, stored)
        if isinstance(self._rule, InPlaceRule):
            self._apply(group, gradient, state, Step(self.rule_steps, lr))
        else:
            weights = group.read(self.weights)
            direction, state = self._rule.update(group.read(gradient), state, weights, group.role, self.rule_steps)
            for view, values in zip(group.views(self.weights), direction, strict=True):
                view.add_(values, alpha=-lr)
        is_due = self.steps % _FLUSH_STEPS == 0
        for key, tensor in stored.items():
            if state[key] is not tensor or (is_due and tensor.device.type == "cpu"):  # subnormals do not slow a GPU
                _copy_without_subnormals(state[key].to(tensor.device), tensor)

    def prepare(self, gradient: FlatState) -> None:
        """Compute the direction of the next step; `gradient` must be finite. Weights and state stay as they are."""
        self._choose_precision()
        for group in self._groups:
            self._prepare_group(group, gradient)

    def _prepare_group(self, group: Group, gradient: FlatState) -> None:
        stored, following = self._state[group.name], self._next[group.name]
        state = _on(self.weights.device, stored)
        if isinstance(self._rule, InPlaceRule):
            # a state from another device is a copy already
            state = {key: following[key].copy_(each) if each is stored[key] else each for key, each in state.items()}
            self._apply(group, gradient, state, Step(self.rule_steps), self._direction)
        else:
            weights = group.read(self.weights)
            direction, state = self._rule.update(group.read(gradient), state, weights, group.role, self.rule_steps)
            group.write(direction, self._direction)
        for key, tensor in following.items():
            _copy_without_subnormals(state[key].to(tensor.device), tensor)

    def _choose_precision(self) -> None:
        if isinstance(self._rule, Muon):
            self._rule.precision = self.precision = self.precision or self._faster_precision()
            self._rule.device = self._gpu

    def _faster_precision(self) -> str:
        """Return the faster precision. On a CPU, small matrices get fp32, so that all CPUs train small models alike."""
        small = all(min(group.shape) < WIDE for group in self._groups if group.role == "matrix")
        device = self._gpu or self.weights.device
        return "fp32" if small and device.type == "cpu" else native_precision(device)

    def preview(self, lr: float, out: FlatState) -> None:
        """Write to `out` the weights that `step(lr)` would give, bit for bit; nothing else changes."""
        torch.add(self.weights.flat, self._direction.flat, alpha=-lr, out=out.flat)

    def step(self, lr: float) -> None:
        """Take the step that `prepare` computed."""
        self.preview(lr, self.weights)
        self._state, self._next = self._next, self._state
        self._queue = None
        self.steps += 1

    def tensors(self) -> dict[str, Tensor]:
        """Return the state for a checkpoint, by group and name; these tensors are in use, not copies."""
        return {f"{group}.{key}": tensor for group, state in self._state.items() for key, tensor in state.items()}

    def load(self, tensors: Mapping[str, Tensor], steps: int) -> None:
        """Load a state that `tensors()` returned; training then continues bit for bit as without the interruption.

        Raises CheckpointError, and changes nothing, if names, shapes or dtypes differ.
        """
        if _layout(tensors) != _layout(self.tensors()):
            raise CheckpointError(
                f"the checkpoint's optimizer state is not that of --optimizer.name {self.config.name}"
            )
        for name, tensor in self.tensors().items():
            tensor.copy_(tensors[name])
        self.steps = steps


def _on(device: torch.device, state: State) -> State:
    return {key: tensor.to(device) for key, tensor in state.items()}


def _copy_without_subnormals(values: Tensor, out: Tensor) -> None:
    """Copy `values` to `out`, with 0 in place of subnormal numbers, on which many CPUs compute several times slower.

    Where the gradient stays 0, as it does with a lossy codec, the momentum decays to a subnormal number within some
    hundred steps, and rounding then keeps it there. `torch.set_flush_denormal` would cover only the calling thread.
    """
    if out.dtype == values.dtype == torch.float32:
        torch.hardshrink(values, torch.finfo(torch.float32).smallest_normal, out=out)
    else:  # state of a user's own rule
        out.copy_(values)


def _layout(tensors: Mapping[str, Tensor]) -> dict[str, tuple[torch.Size, torch.dtype]]:
    return {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}
