"""Optimizers by name, and their two interfaces. The caller keeps the state.

To add one, write a class with the interface `UpdateRule`, whose methods are pure as in optax, and a `register` line at
the end. Users can name their own as `package.module:object`. An `InPlaceRule` needs less memory, and no wait for a GPU.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Literal, NamedTuple, Protocol, runtime_checkable

import torch
from jaxtyping import Float, Float32, Float64
from torch import Tensor
from torch.optim.adamw import adamw

from fedgpt2.config import Optimizer
from fedgpt2.errors import SetupError
from fedgpt2.model.device.precision import supports_bf16
from fedgpt2.registry import Registry, plugin_errors

Role = Literal["matrix", "embedding", "vector"]
"""Kind of a parameter tensor. A matrix maps activations to activations; a row of an embedding belongs to one token or
position; biases and gains (layer-norm weights) are vectors."""
Stack = Float32[Tensor, "k ..."]
"""k parameter tensors of the same shape, stacked to one tensor."""
State = Mapping[str, Stack]
"""Tensors that a rule keeps between steps, by name."""


@runtime_checkable
class UpdateRule(Protocol):
    """Computes the direction of a step; the weights then become `weights - lr * direction`.

    Both methods get a group of tensors of the same shape, [k, ...], and its role: "matrix", "embedding" or "vector".
    """

    def init(self, weights: Stack, role: Role) -> State:
        """Return the state before the first step."""
        ...

    def update(self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int) -> tuple[Stack, State]:
        """Return the direction, of the shape of `weights`, and the state after the step; `steps`: steps taken before.

        The arguments must stay unchanged, because the validator skips the step if it would raise the loss.
        """
        ...


class Part(NamedTuple):
    """Some tensors of a group, as views."""

    gradient: Stack
    state: State
    weights: Stack
    direction: Stack | None = None  # if given, it gets the direction of the step, and the weights stay


class Step(NamedTuple):
    """The numbers of a step. As tensors on the device, they let a CUDA graph replay it."""

    before: int | Tensor  # steps that were taken
    lr: float | Tensor = 0.0  # unused by parts that have a `direction`
    is_skipped: Tensor | None = None  # fp32; if it is 1, weights and state stay, even if the gradient is not finite

    def unless_skipped(self, factor: float | Tensor) -> float | Tensor:
        """Return `factor`, or 0 in a skipped step."""
        return factor if self.is_skipped is None else factor * (1 - self.is_skipped)


class InPlaceRule(ABC):
    """A rule that changes its arguments, and asks nothing of the host. Biases and gains do not decay."""

    def __init__(self, settings: Optimizer) -> None:
        self._settings = settings

    @abstractmethod
    def init(self, weights: Stack, role: Role) -> State:
        """Return the state before the first step; each of its tensors has a row for each of the group's."""

    @abstractmethod
    def apply(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """Advance the state of a group, and move its weights or write its direction. A skip may clear the gradient."""

    def _decay(self, role: Role) -> float:
        return 0.0 if role == "vector" else self._settings.weight_decay


class AdamW(InPlaceRule):
    """Adam with decoupled weight decay, by torch's fused kernel, which passes over the memory once.

    Loshchilov, Hutter, "Decoupled Weight Decay Regularization", 2019, https://arxiv.org/abs/1711.05101, algorithm 2.
    """

    def init(self, weights: Stack, role: Role) -> State:
        """Return both moments, set to zero."""
        return {"momentum": _zeros(weights), "square": _zeros(weights)}

    def apply(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """See `InPlaceRule`."""
        decay = self._decay(role)
        # The direction is a step from zeros at a rate of -1, to which the decay of the real weights is added.
        directions = [part.direction.zero_() for part in parts if part.direction is not None]
        targets = directions or [part.weights for part in parts]
        dense = [_dense(target) for target in targets]
        moved = [each for stack in dense for each in stack]
        adamw(
            moved,
            [each for part in parts for each in _dense(part.gradient)],
            [each for part in parts for each in part.state["momentum"]],
            [each for part in parts for each in part.state["square"]],
            [],
            [*moved[0].new_empty(len(moved)).fill_(step.before)],  # the kernel adds 1
            fused=True,
            found_inf=step.is_skipped,
            amsgrad=False,
            beta1=self._settings.momentum,
            beta2=self._settings.beta2,
            lr=-1.0 if directions else step.lr,
            weight_decay=0.0 if directions else decay,
            eps=self._settings.eps,
            maximize=False,
        )
        for part, target, updated in zip(parts, targets, dense, strict=True):
            if directions and decay:
                torch.add(updated, part.weights, alpha=decay, out=target)
            elif updated is not target:
                target.copy_(updated)


def _dense(stack: Stack) -> Stack:
    """Return `stack`, or a copy if its tensors have gaps, as matrices do that lie side by side."""
    return stack if stack[0].is_contiguous() else stack.contiguous()


class SGD:
    """Gradient descent with Nesterov's momentum, without weight decay: v <- mu v + g, w <- w - lr (g + mu v).

    Sutskever et al., "On the importance of initialization and momentum in deep learning", ICML 2013, eq. 3 and 4, in
    the form of torch.optim.SGD.
    """

    def __init__(self, settings: Optimizer) -> None:
        """Use the momentum of `settings`; 0 means no momentum."""
        self._momentum = settings.momentum

    def init(self, weights: Stack, role: Role) -> dict[str, Stack]:
        """Return the velocity v, set to zero, or an empty state if the momentum is 0."""
        return {"momentum": _zeros(weights)} if self._momentum else {}

    def update(
        self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int
    ) -> tuple[Stack, dict[str, Stack]]:
        """Return the direction and the new state; see `UpdateRule`."""
        if not self._momentum:
            return gradient, {}
        velocity = torch.add(gradient, state["momentum"], alpha=self._momentum)
        return torch.add(gradient, velocity, alpha=self._momentum), {"momentum": velocity}


# coefficients of the iteration (Jordan, 2024); singular values above 0.002 end up between 0.7 and 1.2
_NEWTON_SCHULZ = (3.4445, -4.7750, 2.0315)
_ITERATIONS = 5
WIDE = 256  # from so many rows and columns on, the iteration takes a large part of a round on a CPU
ORTHOGONALISED = 1 << 25  # values at a time on a GPU, or one matrix; the iteration takes several times their memory
_RMS = 0.2  # root mean square of a step's entries at learning rate 1, as with AdamW, so that one rate suits all tensors


class Muon(InPlaceRule):
    """Orthogonalised momentum for matrices; AdamW for embeddings, biases and gains.

    Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024,
    https://kellerjordan.github.io/posts/muon, with Nesterov's momentum. The size of the step and the weight decay are
    those of Liu et al., "Muon is Scalable for LLM Training", 2025, https://arxiv.org/abs/2502.16982, eq. 4.
    """

    def __init__(self, settings: Optimizer) -> None:
        """Use momentum and weight decay of `settings` for matrices, and AdamW's settings for other tensors."""
        super().__init__(settings)
        self._adamw = AdamW(settings)
        self.precision: str | None = None  # see `orthogonalise`
        self.device: torch.device | None = None  # that orthogonalises, if not that of the weights

    def init(self, weights: Stack, role: Role) -> State:
        """Return the momentum of matrices, set to zero; for other tensors, the initial state of AdamW."""
        return {"momentum": _zeros(weights)} if role == "matrix" else self._adamw.init(weights, role)

    def apply(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """See `InPlaceRule`."""
        if role != "matrix":
            self._adamw.apply(parts, role, step)
            return
        beta = self._settings.momentum
        share = step.unless_skipped(1.0 - beta)
        sizes = [len(part.weights) for part in parts]
        ahead = parts[0].weights.new_empty(sum(sizes), *parts[0].weights.shape[1:])
        for part, own in zip(parts, torch.split(ahead, sizes), strict=True):
            gradient = _finite_gradient(part, step)
            torch.lerp(gradient, part.state["momentum"].lerp_(gradient, share), beta, out=own)
        for part, sized in zip(parts, torch.split(self._sized(ahead), sizes), strict=True):
            self._move(part, sized, role, step)

    def _move(self, part: Part, undecayed: Stack, role: Role, step: Step) -> None:
        """Add the weight decay to a direction, which may be overwritten, and finish the step of `part`."""
        out = undecayed if part.direction is None else part.direction
        direction = torch.add(undecayed, part.weights, alpha=self._decay(role), out=out)
        if part.direction is not None:
            return
        if isinstance(lr := step.unless_skipped(step.lr), Tensor):
            part.weights.addcmul_(direction, lr, value=-1.0)
        else:
            part.weights.add_(direction, alpha=-lr)

    def _sized(self, momenta: Stack) -> Stack:
        """Return the orthogonalised `momenta`, with entries whose root mean square is 0.2; it may overwrite them."""
        device = self.device or momenta.device
        factor = _RMS * math.sqrt(max(momenta.shape[1:]))
        if device == momenta.device and (device.type == "cpu" or momenta.numel() <= ORTHOGONALISED):
            return orthogonalise(momenta, self.precision).mul_(factor)
        for some in torch.split(momenta, max(1, ORTHOGONALISED // momenta[0].numel())):
            some.copy_(orthogonalise(some.to(device), self.precision).mul_(factor))
        return momenta


def _finite_gradient(part: Part, step: Step) -> Stack:
    """Return the gradient, after clearing that of a skipped step: a factor of 0 would not remove a NaN."""
    return part.gradient if step.is_skipped is None else part.gradient.masked_fill_(step.is_skipped.bool(), 0.0)


_TALL = 16  # an embedding with so many times more rows than columns is that of the tokens
_MPS_TERMS = 16_384
_DAMPING = 1e-3  # times the mean eigenvalue; no direction is amplified more than 30 times
_ROOT_ERROR = 1e-13  # relative; so small that both ways to the root round alike to fp32


class WhitenedMuon(Muon):
    """Muon, but the gradient G of the token embedding is whitened first, and each token has one second moment.

    The embedding is most of a small model, and a few directions of the hidden states dominate G. Whitening replaces G
    by G (G^T G)^(-1/2), which is one side of Shampoo (Gupta et al., 2018, https://arxiv.org/abs/1802.09568) without
    its running mean. Adam follows, with the second moment averaged over each row, as in Zhang et al., "Adam-mini",
    2024, https://arxiv.org/abs/2406.16793. Large batches gain most.
    """

    def init(self, weights: Stack, role: Role) -> State:
        """Return the state of Muon; for the token embedding, the second moment has one value per row."""
        if not _of_tokens(weights.shape[1:], role):
            return super().init(weights, role)
        return {"momentum": _zeros(weights), "square": _zeros(weights[..., :1])}

    def apply(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """See `InPlaceRule`."""
        if not _of_tokens(parts[0].weights.shape[1:], role):
            super().apply(parts, role, step)
            return
        beta1, beta2, steps = self._settings.momentum, self._settings.beta2, step.before + 1
        for part in parts:
            white = _whitened(_finite_gradient(part, step))
            momentum = part.state["momentum"].lerp_(white, step.unless_skipped(1.0 - beta1))
            square = part.state["square"].lerp_(
                white.square_().mean(-1, keepdim=True), step.unless_skipped(1.0 - beta2)
            )
            size = ((square / (1.0 - beta2**steps)).sqrt_() + self._settings.eps) * (1.0 - beta1**steps)
            size.clamp_(min=torch.finfo(size.dtype).tiny)  # without an epsilon, a skipped first step would give 0 / 0
            self._move(part, torch.div(momentum, size, out=white), role, step)


def _of_tokens(shape: Sequence[int], role: Role) -> bool:
    return role == "embedding" and shape[0] >= _TALL * shape[1]


def _whitened(gradient: Float32[Tensor, "k m n"]) -> Float32[Tensor, "k m n"]:
    """Return G (C + damping I)^(-1/2), where C is G^T G divided by its mean eigenvalue; of about the norm of G."""
    # On M1 and M2, torch sums over 32,767 terms or more wrongly (https://github.com/pytorch/pytorch/issues/195163).
    blocks = torch.split(gradient, _MPS_TERMS, 1) if gradient.device.type == "mps" else [gradient]
    products = reduce(torch.add, (block.mT @ block for block in blocks)).nan_to_num()
    root = _root_by_iteration(products.double()) if gradient.is_cuda else _root_by_eigenvectors(products.cpu().double())
    white: Tensor = gradient @ root.float().to(gradient.device)
    return white


def _root_by_eigenvectors(products: Float64[Tensor, "k n n"]) -> Float64[Tensor, "k n n"]:
    """Return the root in `_whitened`, given G^T G. A CPU takes a third of the iteration's time, and mps has no fp64."""
    values, vectors = torch.linalg.eigh(products)
    relative = values.clamp(min=0.0) / values.mean(-1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)
    root: Tensor = (vectors * (relative + _DAMPING).rsqrt()[:, None]) @ vectors.mT
    return root


def _root_by_iteration(products: Float64[Tensor, "k n n"]) -> Float64[Tensor, "k n n"]:
    """Return the same by matrix products alone. On CUDA, `eigh` would make the host wait, and no graph could hold it.

    This is the coupled Newton-Schulz iteration Y <- Y T, Z <- T Z with T = (3 I - Z Y) / 2, in which Z Y tends to I.
    Each iteration is scaled so that both ends of the range of its eigenvalues meet. These are known in advance: those
    of C lie between 0 and n. So n alone decides the number of iterations, which is 12 for n = 512.

    It needs fp64, which neither TF32 nor autocast affects: their rounding exceeds the damping, and the iteration
    diverges at a negative eigenvalue. If `products` has one, as after an overflow, the result is I.
    """
    width = products.shape[-1]
    identity = torch.eye(width, dtype=products.dtype, device=products.device).expand_as(products)
    mean = products.diagonal(dim1=1, dim2=2).mean(-1)[:, None, None]
    largest = width + _DAMPING
    y, z = (products / mean + _DAMPING * identity) / largest, identity
    least = math.sqrt(_DAMPING / 2 / largest)  # root of an eigenvalue of Z Y; half the damping is left to rounding
    while least < 1.0 - _ROOT_ERROR:
        scale = math.sqrt(3.0 / (1.0 + least + least**2))
        factor = torch.baddbmm(identity, z, y, beta=1.5 * scale, alpha=-0.5 * scale**3)
        y, z = y @ factor, factor @ z
        least *= 1.5 * scale - 0.5 * scale**3 * least**2
    root = z / math.sqrt(largest)
    has_converged = root.abs().amax((1, 2), keepdim=True) <= math.sqrt(2 / _DAMPING)
    return torch.where(has_converged, root, identity)


def _zeros(weights: Stack) -> Stack:
    """Like `torch.zeros_like`, which imports sympy (over a second) when `state_bytes` calls it on the meta device."""
    return weights.new_zeros(weights.shape)


def orthogonalise(matrices: Float[Tensor, "k m n"], precision: str | None = None) -> Float[Tensor, "k m n"]:
    """Approximate U V^T for each matrix, whose SVD is U S V^T, by five Newton-Schulz iterations.

    `precision` of the iterations: bf16 or fp32; None: bf16 on a GPU that has it.
    """
    wide = matrices if matrices.shape[1] <= matrices.shape[2] else matrices.mT
    x = wide / (torch.linalg.matrix_norm(wide, keepdim=True) + 1e-7)
    if precision == "bf16" or (precision is None and x.is_cuda and supports_bf16(x.device)):
        x = _iterate(x.bfloat16())
    else:
        x = _iterate_gram(x) if WIDE <= x.shape[1] <= x.shape[2] // 3 else _iterate(x)
    found: Tensor = x.to(matrices.dtype)
    return found if wide is matrices else found.mT.contiguous()


def _iterate(x: Float[Tensor, "k m n"]) -> Float[Tensor, "k m n"]:
    """Repeat X <- P X, where P = a I + b G + c G G and G = X X^T."""
    a, b, c = _NEWTON_SCHULZ
    for _ in range(_ITERATIONS):
        gram = x @ x.mT
        x = torch.baddbmm(x, torch.baddbmm(gram, gram, gram, beta=b, alpha=c), x, beta=a)
    return x


def _iterate_gram(x: Float32[Tensor, "k m n"]) -> Float32[Tensor, "k m n"]:
    """`_iterate` with products of m x m matrices: G <- P G P, and X is multiplied by the product of several P at once.

    For n = 4 m, this takes two thirds of the arithmetic. Each iteration multiplies the rounding errors of G by up to
    12, so G is computed from X again after the second; bf16 would be too coarse.
    """
    a, b, c = _NEWTON_SCHULZ
    for iterations in (2, _ITERATIONS - 2):
        gram, factors = x @ x.mT, []
        for left in reversed(range(iterations)):
            factors.append(torch.baddbmm(gram, gram, gram, beta=b, alpha=c))
            factors[-1].diagonal(dim1=1, dim2=2).add_(a)
            gram = factors[-1] @ gram @ factors[-1] if left else gram
        x = reduce(torch.bmm, reversed(factors)) @ x
    return x


Factory = Callable[[Optimizer], UpdateRule | InPlaceRule]


class _Imported:
    """A user's own update rule; its errors and invalid results raise SetupError."""

    def __init__(self, name: str, build: Callable[[Optimizer], object], settings: Optimizer) -> None:
        """`build`: the class or function that the user named."""
        self._name = name
        with plugin_errors(self._failure):
            rule = build(settings)
        if not isinstance(rule, UpdateRule):
            raise self._failure("expected an object with init and update")
        self._rule = rule

    def init(self, weights: Stack, role: Role) -> State:
        """Return the rule's state before the first step."""
        with plugin_errors(self._failure):
            return dict(self._rule.init(weights, role))

    def update(self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int) -> tuple[Stack, State]:
        """Return the rule's result after checking it."""
        with plugin_errors(self._failure):
            direction, kept = self._rule.update(gradient, state, weights, role, steps)
            shapes = {key: tensor.shape for key, tensor in kept.items()}
        if direction.shape != weights.shape:
            raise self._failure(f"a direction of shape {tuple(direction.shape)} for weights {tuple(weights.shape)}")
        if shapes != {key: tensor.shape for key, tensor in state.items()}:
            raise self._failure("update returned a state of other names or shapes than init")
        return direction, kept

    def _failure(self, what: str) -> SetupError:
        return SetupError(f"--optimizer.name {self._name}: {what}")


def _adapt(name: str, loaded: object) -> Factory:
    if not callable(loaded):
        raise TypeError("expected a class, or a function, that takes the optimizer's settings")
    return partial(_Imported, name, loaded)


OPTIMIZERS: Registry[Factory] = Registry("optimizer", _adapt)
OPTIMIZERS.register("adamw", AdamW)
OPTIMIZERS.register("muon", Muon)
OPTIMIZERS.register("muon_whitened", WhitenedMuon)
OPTIMIZERS.register("sgd", SGD)
