"""Optimizers by name, and their interface. As in optax, `init` and `update` are pure; the caller keeps the state.

To add one, write a class with the interface `UpdateRule`, here or in a file of its own, and a `register` line at the
end. Users can name their own as `package.module:object`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from functools import partial, reduce
from typing import Literal, NamedTuple, Protocol, runtime_checkable

import torch
from jaxtyping import Float, Float32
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
    """Some tensors of a group, as views that an update in place reads and changes."""

    gradient: Stack
    state: State
    weights: Stack


class Step(NamedTuple):
    """The numbers of an update in place. As tensors on the device, they let a CUDA graph replay it."""

    before: int | Tensor  # steps that were taken
    lr: float | Tensor
    is_skipped: Tensor | None = None  # fp32; if it is 1, nothing changes, even if the gradient is not finite


class AdamW:
    """Adam with decoupled weight decay; biases and gains (layer-norm weights) do not decay.

    Loshchilov, Hutter, "Decoupled Weight Decay Regularization", 2019, https://arxiv.org/abs/1711.05101, algorithm 2.
    """

    def __init__(self, settings: Optimizer) -> None:
        """Use betas, epsilon and weight decay of `settings`."""
        self._settings = settings

    def init(self, weights: Stack, role: Role) -> dict[str, Stack]:
        """Return both moments, set to zero."""
        return {"momentum": _zeros(weights), "square": _zeros(weights)}

    def update(
        self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int
    ) -> tuple[Stack, dict[str, Stack]]:
        """Return the direction and the new state; see `UpdateRule`."""
        direction, momentum, square = torch.zeros_like(weights), state["momentum"].clone(), state["square"].clone()
        # a step from zero weights, with a learning rate of -1, is the direction
        self._fused([direction], [gradient], [momentum], [square], Step(steps, -1.0), weight_decay=0.0)
        return decayed(direction, weights, role, self._settings), {"momentum": momentum, "square": square}

    def works_in_place(self, shape: Sequence[int], role: Role) -> bool:
        """Whether `update_in_place` takes a group whose tensors have this shape."""
        return True

    def update_in_place(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """Change the weights and the state of a group in one pass over the memory."""
        dense = [_dense(part.weights) for part in parts]
        self._fused(
            [each for stack in dense for each in stack],
            [each for part in parts for each in _dense(part.gradient)],
            [each for part in parts for each in part.state["momentum"]],
            [each for part in parts for each in part.state["square"]],
            step,
            weight_decay=0.0 if role == "vector" else self._settings.weight_decay,
        )
        for part, updated in zip(parts, dense, strict=True):
            if updated is not part.weights:
                part.weights.copy_(updated)

    def update_by_direction(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """Like `update_in_place`, for numbers on the host. It rounds as a prepared step does, in a few more passes."""
        for gradient, state, weights in parts:
            direction = _zeros(weights)
            moments = [*state["momentum"]], [*state["square"]]
            self._fused([*direction], [*gradient], *moments, Step(step.before, -1.0), weight_decay=0.0)
            weights.add_(decayed(direction, weights, role, self._settings), alpha=-float(step.lr))

    def _fused(
        self,
        weights: list[Tensor],
        gradients: Sequence[Tensor],
        momenta: list[Tensor],
        squares: list[Tensor],
        step: Step,
        *,
        weight_decay: float,
    ) -> None:
        """Run torch's fused kernel, which changes the weights and both moments."""
        adamw(
            weights,
            [each.contiguous() for each in gradients],
            momenta,
            squares,
            [],
            [*weights[0].new_empty(len(weights)).fill_(step.before)],  # the kernel adds 1
            fused=True,
            found_inf=step.is_skipped,
            amsgrad=False,
            beta1=self._settings.momentum,
            beta2=self._settings.beta2,
            lr=step.lr,
            weight_decay=weight_decay,
            eps=self._settings.eps,
            maximize=False,
        )


def _dense(stack: Stack) -> Stack:
    """Return `stack`, or a copy if its tensors have gaps, as matrices do that lie side by side."""
    return stack if stack[0].is_contiguous() else stack.contiguous()


def decayed(direction: Stack, weights: Stack, role: Role, settings: Optimizer) -> Stack:
    """Add the weight decay to a direction, in place; biases and gains do not decay."""
    return direction if role == "vector" else direction.add_(weights, alpha=settings.weight_decay)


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


class Muon:
    """Orthogonalised momentum for matrices; AdamW for embeddings, biases and gains.

    Jordan et al., "Muon: An optimizer for hidden layers in neural networks", 2024,
    https://kellerjordan.github.io/posts/muon, with Nesterov's momentum. The size of the step and the weight decay are
    those of Liu et al., "Muon is Scalable for LLM Training", 2025, https://arxiv.org/abs/2502.16982, eq. 4.
    """

    def __init__(self, settings: Optimizer) -> None:
        """Use momentum and weight decay of `settings` for matrices, and AdamW's settings for other tensors."""
        self._settings = settings
        self._adamw = AdamW(settings)
        self.precision: str | None = None  # see `orthogonalise`
        self.device: torch.device | None = None  # that orthogonalises, if not that of the weights

    def init(self, weights: Stack, role: Role) -> dict[str, Stack]:
        """Return the momentum of matrices, set to zero; for other tensors, the initial state of AdamW."""
        return {"momentum": _zeros(weights)} if role == "matrix" else self._adamw.init(weights, role)

    def update(
        self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int
    ) -> tuple[Stack, dict[str, Stack]]:
        """Return the direction and the new state; see `UpdateRule`."""
        if role != "matrix":
            return self._adamw.update(gradient, state, weights, role, steps)
        momentum = state["momentum"].lerp(gradient, 1.0 - self._settings.momentum)
        sized = self._sized(gradient.lerp(momentum, self._settings.momentum))
        return decayed(sized, weights, role, self._settings), {"momentum": momentum}

    def works_in_place(self, shape: Sequence[int], role: Role) -> bool:
        """See `AdamW`."""
        return True

    def update_in_place(self, parts: Sequence[Part], role: Role, step: Step) -> None:
        """Change the weights and the state of a group without copying either. A skipped step clears the gradient."""
        if role != "matrix":
            update = self._adamw.update_in_place if isinstance(step.lr, Tensor) else self._adamw.update_by_direction
            update(parts, role, step)
            return
        share: float | Tensor = 1.0 - self._settings.momentum
        lr = step.lr
        if step.is_skipped is not None:
            share, lr = share * (1 - step.is_skipped), lr * (1 - step.is_skipped)
            is_skipped = step.is_skipped.bool()
            for part in parts:
                part.gradient.masked_fill_(is_skipped, 0.0)

        sizes = [len(part.weights) for part in parts]
        ahead = parts[0].weights.new_empty(sum(sizes), *parts[0].weights.shape[1:])
        for part, out in zip(parts, torch.split(ahead, sizes), strict=True):
            momentum = part.state["momentum"].lerp_(part.gradient, share)
            torch.lerp(part.gradient, momentum, self._settings.momentum, out=out)
        for part, sized in zip(parts, torch.split(self._sized(ahead), sizes), strict=True):
            direction = decayed(sized, part.weights, role, self._settings)
            if isinstance(lr, Tensor):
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


_TALL = 16  # an embedding with so many times more rows than columns is that of the tokens
_MPS_TERMS = 16_384
_DAMPING = 1e-3  # times the mean eigenvalue; no direction is amplified more than 30 times


class WhitenedMuon(Muon):
    """Muon, but the gradient G of the token embedding is whitened first, and each token has one second moment.

    The embedding is most of a small model, and a few directions of the hidden states dominate G. Whitening replaces G
    by G (G^T G)^(-1/2), which is one side of Shampoo (Gupta et al., 2018, https://arxiv.org/abs/1802.09568) without
    its running mean. Adam follows, with the second moment averaged over each row, as in Zhang et al., "Adam-mini",
    2024, https://arxiv.org/abs/2406.16793. Large batches gain most.
    """

    def init(self, weights: Stack, role: Role) -> dict[str, Stack]:
        """Return the state of Muon; for the token embedding, the second moment has one value per row."""
        if not _of_tokens(weights.shape[1:], role):
            return super().init(weights, role)
        return {"momentum": _zeros(weights), "square": _zeros(weights[..., :1])}

    def update(
        self, gradient: Stack, state: State, weights: Stack, role: Role, steps: int
    ) -> tuple[Stack, dict[str, Stack]]:
        """Return the direction and the new state; see `UpdateRule`."""
        if not _of_tokens(weights.shape[1:], role):
            return super().update(gradient, state, weights, role, steps)
        beta1, beta2, white = self._settings.momentum, self._settings.beta2, _whitened(gradient)
        momentum = state["momentum"].lerp(white, 1.0 - beta1)
        square = state["square"].lerp(white.square_().mean(-1, keepdim=True), 1.0 - beta2)
        size = ((square / (1.0 - beta2 ** (steps + 1))).sqrt_() + self._settings.eps) * (1.0 - beta1 ** (steps + 1))
        direction = torch.div(momentum, size, out=white)
        return decayed(direction, weights, role, self._settings), {"momentum": momentum, "square": square}

    def works_in_place(self, shape: Sequence[int], role: Role) -> bool:
        """See `AdamW`; the host computes the whitening."""
        return not _of_tokens(shape, role)


def _of_tokens(shape: Sequence[int], role: Role) -> bool:
    return role == "embedding" and shape[0] >= _TALL * shape[1]


def _whitened(gradient: Float32[Tensor, "k m n"]) -> Float32[Tensor, "k m n"]:
    """Return G (C + damping I)^(-1/2), where C is G^T G divided by its mean eigenvalue; of about the norm of G."""
    # On M1 and M2, torch sums over 32,767 terms or more wrongly (https://github.com/pytorch/pytorch/issues/195163).
    blocks = torch.split(gradient, _MPS_TERMS, 1) if gradient.device.type == "mps" else [gradient]
    products = reduce(torch.add, (block.mT @ block for block in blocks))
    values, vectors = torch.linalg.eigh(products.nan_to_num().cpu().double())  # mps has no eigh
    relative = values.clamp(min=0.0) / values.mean(-1, keepdim=True).clamp(min=torch.finfo(torch.float64).tiny)
    root = (vectors * (relative + _DAMPING).rsqrt()[:, None]) @ vectors.mT
    white: Tensor = gradient @ root.float().to(gradient.device)
    return white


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


Factory = Callable[[Optimizer], UpdateRule]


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
