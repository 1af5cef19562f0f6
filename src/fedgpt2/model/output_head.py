"""The output head and its loss, computed a chunk of tokens at a time.

Letters in shapes: b windows of t tokens, n tokens, m tokens of a chunk, c width (n_embd), v vocabulary, w the
vocabulary with its padding (`logits_width`), k trained rows of a frozen head.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from jaxtyping import Float, Int
from torch import Tensor

Check = Callable[[], None]  # called often during a computation; raises an exception to end it
Softmax = Callable[[Tensor, Tensor, Tensor | None], tuple[Tensor, Tensor]]  # a function like `softmax_gradient`

# tokens whose logits are in memory at once: 206, 206 and 103 MB
CHUNK = {torch.bfloat16: 2048, torch.float16: 2048, torch.float32: 512}
_CPU_LOGITS = 1 << 18  # whose softmax is computed at once: few, so that intermediate results stay in the cache
_CPU_ROWS = 16  # but those of at least so many tokens
_GPU_ROWS = 1024  # tokens on other devices: many, for fewer kernel launches
_WORDS = {"cpu": 8192}  # rows of the head's gradient per matrix product; a product for all rows takes an eighth longer
_ALIGNMENT = 64  # values; a GPU's fast matrix kernels need rows that begin at aligned addresses
FROZEN_ROWS = 16_384  # of a head in 16 bits that are converted at once; a whole copy in fp32 can take 2 GB


class TrainedRows(NamedTuple):
    """Values that are added to some rows of a frozen matrix [v, c]."""

    tokens: Int[Tensor, " k"]
    values: Float[Tensor, "k c"]


def logits_width(vocab_size: int, device: torch.device) -> int:
    """Return the number of logits computed per token: on a GPU the next multiple of 64, so 50,304 for GPT-2.

    The padding exists only inside `head_loss`, and its probability is 0.
    """
    return vocab_size if device.type == "cpu" else -(-vocab_size // _ALIGNMENT) * _ALIGNMENT


def new_sum(device: torch.device) -> Float[Tensor, ""]:
    """Return a zero on `device` to add losses to: float64, or fp32 on mps, which has no float64."""
    return torch.zeros((), dtype=torch.float32 if device.type == "mps" else torch.float64, device=device)


def head_loss(
    hidden: Float[Tensor, "b t c"],
    weight: Float[Tensor, "v c"],
    targets: Int[Tensor, "b t"],
    *,
    divisor: int,
    dtype: torch.dtype = torch.float32,
    chunk: int = 0,
    scores: Float[Tensor, "m w"] | None = None,
    check: Check | None = None,
    softmax: Softmax | None = None,
    boost: float = 1.0,
    cap: float | None = None,
    trained: TrainedRows | None = None,
    bias: Float[Tensor, " v"] | None = None,
    d_loss: float | None = None,
) -> Float[Tensor, ""]:
    """Sum -log softmax(hidden @ weight.T)[target], and divide by `divisor`; matmuls in `dtype`, softmax in fp32.

    Computes `chunk` tokens at a time (0: by `scores` or `dtype`) and calls `check` before each. `scores` is memory
    for the logits of a chunk; its width says how far the head is padded. `softmax`: a compiled `softmax_gradient`.
    `boost` multiplies the logits' gradient while it is in `dtype`, so that fp16 keeps small probabilities.
    `bias` is added to the logits. With `cap`, each logit z becomes cap * tanh(z / cap), as in Gemma 2.
    A frozen `weight` may have 16 bits, and `trained` rows.
    `d_loss`: the gradient that the result will get, if known. That of `weight` is then added to its `grad` at once,
    which saves the memory for a second one.
    """
    size = chunk or (CHUNK[dtype] if scores is None else len(scores))
    if scores is None:
        scores = weight.new_empty(min(size, targets.numel()), logits_width(len(weight), weight.device), dtype=dtype)
    rows = hidden.flatten(0, 1)
    # Trained rows enter as offsets of their logits, so the head is not copied and needs no gradient.
    offsets = rows @ trained.values.T if trained else None
    columns = trained.tokens if trained else None
    into = None
    if d_loss is not None and weight.grad is not None:
        into = weight.grad, d_loss / (divisor * boost)
        weight = weight.detach()
    loss: Tensor = _Head.apply(  # type: ignore[no-untyped-call]
        rows, weight, bias, offsets, columns, targets.flatten(), divisor, scores, size, check, softmax, boost, cap, into
    )
    return loss


class _Head(torch.autograd.Function):
    """Computes the loss of hidden states without having all logits in memory at the same time.

    The logits z of 2,048 tokens take 412 MB in fp32, and their gradient as much again. So the forward pass computes
    the logits of one chunk of tokens at a time, and from them also their gradient, softmax(z) - onehot(targets), as in
    Hsu et al., "Liger Kernel", 2024, https://arxiv.org/abs/2410.10989. This reduces the peak memory for a gradient of
    124M parameters from 7.0 to 2.4 GB.
    """

    @staticmethod
    def forward(
        ctx: Any,  # noqa: ANN401  (torch's context has no type of its own)
        hidden: Float[Tensor, "n c"],
        weight: Float[Tensor, "v c"],
        bias: Float[Tensor, " v"] | None,
        offsets: Float[Tensor, "n k"] | None,
        columns: Int[Tensor, " k"] | None,
        targets: Int[Tensor, " n"],
        divisor: int,
        scores: Float[Tensor, "m w"],
        chunk: int,
        check: Check | None,
        softmax: Softmax | None,
        boost: float,
        cap: float | None,
        into: tuple[Float[Tensor, "v c"], float] | None,
    ) -> Float[Tensor, ""]:
        head = _padded(weight, scores.shape[1], scores.dtype) if weight.dtype == torch.float32 else weight
        loss = new_sum(hidden.device)
        d_hidden = torch.empty_like(hidden) if into or any(ctx.needs_input_grad) else None
        d_weight = torch.zeros_like(weight) if ctx.needs_input_grad[1] else None
        into = into if d_weight is None else (d_weight, 1.0)
        d_bias = torch.zeros_like(bias) if bias is not None and ctx.needs_input_grad[2] else None
        d_offsets = None if offsets is None else torch.empty_like(offsets)
        for first in range(0, len(hidden), chunk):
            if check is not None:
                check()
            rows = slice(first, first + chunk)
            part = hidden[rows].to(scores.dtype)
            is_centred = d_hidden is None and cap is None and part.dtype != torch.float32
            centre = _target_logits(part, weight, targets[rows]) if is_centred else None
            z = _logits(part, head, bias, centre, out=scores[: len(part)])
            if offsets is not None and columns is not None:
                z.index_add_(1, columns, offsets[rows].to(z.dtype))
            slope = None if cap is None else _apply_cap(z, cap)
            z[:, len(weight) :].fill_(-math.inf)
            if softmax is None:
                likelihood = log_likelihood(z, targets[rows], gradient=d_hidden is not None, boost=boost)
            else:
                # as a tensor, because another number would be compiled anew
                factor = z.new_full((), boost, dtype=torch.float32) if z.dtype == torch.float16 else None
                likelihood, z = softmax(z, targets[rows], factor)
            loss -= likelihood
            if slope is not None:
                z.mul_(slope)
            if d_hidden is not None:
                d_hidden[rows] = _hidden_gradient(z, head)
            if d_offsets is not None and columns is not None:
                d_offsets[rows] = z.index_select(1, columns)
            if d_bias is not None:
                d_bias += z[:, : len(d_bias)].sum(0, dtype=torch.float32)
            if into is not None:
                _add_products(*into, z, part)
        ctx.divisor = divisor * boost
        ctx.save_for_backward(d_hidden, d_weight, d_bias, d_offsets)
        return (loss / divisor).float()

    @staticmethod
    def backward(ctx: Any, d_loss: Float[Tensor, ""]) -> tuple[Tensor | None, ...]:  # noqa: ANN401
        d_hidden, d_weight, *d_addends = ctx.saved_tensors
        scale = d_loss / ctx.divisor
        d_head = None if d_weight is None else d_weight.mul_(scale)
        return d_hidden * scale, d_head, *[None if each is None else each * scale for each in d_addends], *[None] * 10


def _target_logits(hidden: Float[Tensor, "m c"], weight: Tensor, targets: Int[Tensor, " m"]) -> Float[Tensor, "m 1"]:
    """Return about the logit of each target. GPT-2's are near -100, where bf16 would add 0.01 to a measured loss."""
    return (hidden * weight.index_select(0, targets).to(hidden.dtype)).sum(1, keepdim=True, dtype=hidden.dtype)


def _logits(
    hidden: Float[Tensor, "m c"], head: Tensor, bias: Tensor | None, centre: Tensor | None, out: Float[Tensor, "m w"]
) -> Float[Tensor, "m w"]:
    """Write hidden @ head.T + bias - centre to `out`. A head of another type or width is multiplied block by block.

    `centre` changes no probability, and is subtracted before the product is rounded to 16 bits.
    """
    product = partial(torch.mm, hidden) if centre is None else partial(torch.addmm, -centre, hidden)
    if head.dtype == out.dtype and len(head) == out.shape[1]:
        product(head.T, out=out)
    else:
        for first in range(0, len(head), FROZEN_ROWS):
            block = head[first : first + FROZEN_ROWS].to(out.dtype)
            out[:, first : first + len(block)] = product(block.T)
        out[:, len(head) :].zero_()
    if bias is not None:
        out[:, : len(bias)].add_(bias)
    return out


def _hidden_gradient(d_logits: Float[Tensor, "m w"], head: Tensor) -> Float[Tensor, "m c"]:
    """Return d_logits @ head, for the same heads as `_logits`."""
    # On M1 and M2, torch 2.13 sums over 32,767 terms or more wrongly (https://github.com/pytorch/pytorch/issues/193487).
    if head.dtype == d_logits.dtype and len(head) == d_logits.shape[1] and head.device.type != "mps":
        return d_logits @ head
    total = head.new_zeros(len(d_logits), head.shape[1], dtype=torch.float32)
    for first in range(0, len(head), FROZEN_ROWS):
        block = head[first : first + FROZEN_ROWS].to(d_logits.dtype)
        total += d_logits[:, first : first + len(block)] @ block
    return total


def _apply_cap(z: Float[Tensor, "m w"], cap: float) -> Float[Tensor, "m w"]:
    """Replace z by cap * tanh(z / cap), and return the derivative of that, 1 - tanh(z / cap)^2."""
    slope = z.div_(cap).tanh_().square().neg_().add_(1.0)
    z.mul_(cap)
    return slope


def _padded(weight: Float[Tensor, "v c"], width: int, dtype: torch.dtype) -> Float[Tensor, "w c"]:
    """Return `weight` in `dtype`, followed by rows of zeros up to `width` rows."""
    if width == len(weight):
        return weight.to(dtype)
    head = weight.new_empty(width, weight.shape[1], dtype=dtype)
    head[: len(weight)].copy_(weight)
    head[len(weight) :].zero_()
    return head


def _add_products(
    d_weight: Float[Tensor, "v c"], factor: float, z: Float[Tensor, "n w"], hidden: Float[Tensor, "n c"]
) -> None:
    """Add `factor` times the matrix product z^T @ hidden to `d_weight`, without the rows of the padding."""
    words = _WORDS.get(z.device.type, z.shape[1])
    for d_words, z_words in zip(torch.split(d_weight, words), torch.split(z, words, 1), strict=True):
        d_words.add_((z_words.T @ hidden)[: len(d_words)], alpha=factor)


def log_likelihood(
    z: Float[Tensor, "n v"], targets: Int[Tensor, " n"], *, gradient: bool, boost: float = 1.0
) -> Float[Tensor, ""]:
    """Sum log p[target] (see `new_sum`), where p = softmax(z); with `gradient`, also replace z by p - onehot(target).

    The latter is the gradient of the loss with respect to z; it is multiplied by `boost`. The formula
    log p[target] = z[target] - max z + log max p avoids the logarithm of small probabilities.
    """
    size = max(_CPU_ROWS, _CPU_LOGITS // z.shape[1]) if z.device.type == "cpu" else _GPU_ROWS
    total = new_sum(z.device)
    some = torch.empty(min(size, len(z)), z.shape[1], dtype=torch.float32, device=z.device)
    for rows, wanted in zip(torch.split(z, size), torch.split(targets[:, None], size), strict=True):
        p = torch.softmax(rows, -1, dtype=torch.float32, out=some[: len(rows)])
        below = rows.gather(1, wanted).float() - rows.amax(1, keepdim=True).float()
        total += (below + p.amax(1, keepdim=True).log()).sum(dtype=total.dtype)
        if gradient:
            p.scatter_add_(1, wanted, torch.full_like(p[:, :1], -1.0))
            rows.copy_(p if boost == 1.0 else p.mul_(boost))
    return total


def softmax_gradient(
    z: Float[Tensor, "n w"], targets: Int[Tensor, " n"], boost: Float[Tensor, ""] | None = None
) -> tuple[Float[Tensor, ""], Float[Tensor, "n w"]]:
    """Return the sum of log p[target], and (p - onehot(target)) * boost, where p = softmax(z). For `torch.compile`.

    The compiler fuses it, so that no fp32 copy of the logits is stored. Without it, `log_likelihood` is faster.
    """
    log_p = torch.log_softmax(z.float(), -1)
    wanted = torch.arange(z.shape[1], device=z.device) == targets[:, None]
    gradient = log_p.exp() - wanted.float()
    return log_p.gather(1, targets[:, None]).sum(), (gradient if boost is None else gradient * boost).to(z.dtype)
