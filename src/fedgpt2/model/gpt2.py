"""GPT-2 (Radford et al., "Language Models are Unsupervised Multitask Learners", 2019): model, initial weights and loss.

Parameters have the names and shapes of the published checkpoints (`ModelShape.schema()`): matrices are [in, out], and
the output head is tied to the embedding. There is no dropout, so a gradient depends only on weights and tokens, and
anyone can recompute it.

Letters in shapes: b windows of t tokens, n tokens of all windows, c width (n_embd), v vocabulary, h heads, e width of a
head (c = h e), r queries, s keys. In "n l", n is the number of windows, and l = t + 1 their length: the model reads the
first t tokens and predicts the last t. w is the vocabulary with the padding of `head.logits_width`.
"""

import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float, Int, Shaped
from torch import Tensor, nn

from fedgpt2.errors import UsageError
from fedgpt2.model.head import CHUNK, Check, Softmax, head_loss, logits_width, new_sum, softmax_gradient
from fedgpt2.model.state import FlatState
from fedgpt2.types import ModelShape

__all__ = [
    "CHUNK",
    "GPT2",
    "Check",
    "Kernels",
    "arithmetic",
    "causal_attention",
    "head_loss",
    "initialise",
    "mean_loss",
    "to_tokens",
    "window_loss",
]

_QUERIES = 256  # queries per block; keys after the block's last query are masked, so they are skipped


def causal_attention(qkv: Float[Tensor, "b t 3 h e"]) -> Float[Tensor, "b t c"]:
    """Compute softmax(q k^T / sqrt(e)) v for each head, with a causal mask; e is the width of a head."""
    if qkv.device.type != "cpu":
        return _attend(qkv)
    attended: Tensor = _Attention.apply(qkv)  # type: ignore[no-untyped-call]
    return attended


def _attend(qkv: Float[Tensor, "b t 3 h e"]) -> Float[Tensor, "b t c"]:
    q, k, v = qkv.permute(2, 0, 3, 1, 4).unbind(0)
    return F.scaled_dot_product_attention(q, k, v, is_causal=True).transpose(1, 2).flatten(2)


class _Attention(torch.autograd.Function):
    """Attention on a CPU. One batched matrix product handles a block of 256 queries of every window and head.

    For fp32 and windows of a few hundred tokens it is several times as fast as torch's CPU kernel (`fedgpt2 bench
    compute`). For windows longer than a block, the backward pass computes the attention probabilities again, so they
    need not be stored (Dao et al., "FlashAttention", 2022, https://arxiv.org/abs/2205.14135, appendix B).
    """

    @staticmethod
    def forward(ctx: Any, qkv: Float[Tensor, "b t 3 h e"]) -> Float[Tensor, "b t c"]:  # noqa: ANN401
        b, t, _, h, e = qkv.shape
        q, k, v = _heads(qkv)
        out = torch.empty_like(q)
        kept = []
        for rows in _blocks(t):
            p = _probabilities(q[:, rows], k[:, : rows.stop])
            out[:, rows] = p @ v[:, : rows.stop]
            kept += [p] if t <= _QUERIES else []
        ctx.save_for_backward(qkv, *kept)
        return out.view(b, h, t, e).transpose(1, 2).flatten(2)

    @staticmethod
    def backward(ctx: Any, d_out: Float[Tensor, "b t c"]) -> Float[Tensor, "b t 3 h e"]:  # noqa: ANN401
        """Compute dv = p^T dy, dp = dy v^T, ds = p * (dp - rowsum(dp * p)), dq = ds k, dk = ds^T q; * is elementwise.

        dx stands for the gradient with respect to x; q are the scaled queries, s = q k^T, p = softmax(s), and y = p v.
        """
        qkv, *kept = ctx.saved_tensors
        b, t, _, h, e = qkv.shape
        q, k, v = _heads(qkv)
        d_y = d_out.reshape(b, t, h, e).transpose(1, 2).reshape(b * h, t, e)
        d_q, d_k, d_v = d_qkv = torch.zeros(3, b * h, t, e, dtype=qkv.dtype)
        for rows in _blocks(t):
            seen = slice(0, rows.stop)
            p = kept[0] if kept else _probabilities(q[:, rows], k[:, seen])
            d_s = torch._softmax_backward_data(d_y[:, rows] @ v[:, seen].transpose(1, 2), p, -1, p.dtype)
            d_q[:, rows] = d_s @ k[:, seen]
            d_k[:, seen] += d_s.transpose(1, 2) @ q[:, rows]
            d_v[:, seen] += p.transpose(1, 2) @ d_y[:, rows]
        d_q.mul_(1.0 / math.sqrt(e))
        return d_qkv.view(3, b, h, t, e).permute(1, 3, 0, 2, 4)


def _heads(qkv: Float[Tensor, "b t 3 h e"]) -> tuple[Float[Tensor, "bh t e"], ...]:
    """Return scaled queries (q / sqrt(e)), keys and values of each head; read-only, since they may be views."""
    b, t, _, h, e = qkv.shape
    q, k, v = qkv.permute(2, 0, 3, 1, 4).reshape(3, b * h, t, e).unbind(0)
    return q * (1.0 / math.sqrt(e)), k, v


def _blocks(t: int) -> list[slice]:
    return [slice(first, min(first + _QUERIES, t)) for first in range(0, t, _QUERIES)]


def _probabilities(queries: Float[Tensor, "bh r e"], keys: Float[Tensor, "bh s e"]) -> Float[Tensor, "bh r s"]:
    """Compute the attention probabilities. The r scaled queries belong to the last r of the s positions in `keys`."""
    scores = queries @ keys.transpose(1, 2)
    r = scores.shape[1]
    scores[..., -r:] += scores.new_full((r, r), -math.inf).triu_(1)
    return torch.softmax(scores, -1)


Attend = Callable[[Tensor], Tensor]  # a function like `causal_attention`, [b, t, 3, h, e] -> [b, t, c]


@dataclass(frozen=True)
class Kernels:
    """The two parts of a gradient that `torch.compile` can make faster.

    All transformer blocks share one compiled function. So compiling takes as long for 48 blocks as for one, and a
    computation can still be cancelled between two blocks.
    """

    block: Callable[[nn.Module, Tensor], Tensor]
    softmax: Softmax

    @classmethod
    def compiled(cls) -> "Kernels":
        """Return kernels that are compiled at their first call with each shape; that call raises if compiling fails."""
        return cls(
            torch.compile(_run_block, fullgraph=True, dynamic=False),
            torch.compile(softmax_gradient, fullgraph=True, dynamic=False),
        )


def _run_block(block: nn.Module, x: Tensor) -> Tensor:
    result: Tensor = block(x, _attend)
    return result


class GPT2(nn.Module):
    """A GPT-2 whose parameters are views of one buffer, a `FlatState`."""

    def __init__(self, shape: ModelShape, weights: FlatState | None = None) -> None:
        """Make a model that uses `weights`, by default zeros."""
        super().__init__()
        self.shape = shape
        with torch.device("meta"):
            self.wte = _embedding(shape.vocab_size, shape.n_embd)
            self.wpe = _embedding(shape.block_size, shape.n_embd)
            self.h = nn.ModuleList(Block(shape.n_embd, shape.n_head) for _ in range(shape.n_layer))
            self.ln_f = nn.LayerNorm(shape.n_embd, eps=1e-5)
        self.weights = FlatState(shape.schema()) if weights is None else weights
        self._scores: Tensor | None = None
        self.bind(self.weights)

    @property
    def device(self) -> torch.device:
        """The device of the weights."""
        return self.weights.device

    def bind(self, weights: FlatState, grads: FlatState | None = None) -> "GPT2":
        """Make the parameters views of `weights`, and their `.grad` views of `grads`; backward() then adds to `grads`.

        Without `grads`, no parameter requires a gradient. Raises ValueError if tensor names or shapes are not the
        model's, or if `weights` and `grads` are on different devices.
        """
        schema = self.shape.schema()
        if weights.schema != schema or (grads is not None and grads.schema != schema):
            raise ValueError("the state is of another model")
        if grads is not None and grads.device != weights.device:
            raise ValueError(f"weights on {weights.device}, gradient on {grads.device}")
        for name, view in weights.views.items():
            parameter = nn.Parameter(view, requires_grad=grads is not None)
            parameter.grad = None if grads is None else grads.views[name]
            owner, _, leaf = name.rpartition(".")
            setattr(self.get_submodule(owner), leaf, parameter)
        self.weights = weights
        return self

    def bind_grads(self, grads: FlatState | None) -> None:
        """Like `bind` with the present weights, but without making new parameters; `grads` must be like `weights`."""
        for name, parameter in self.named_parameters():
            parameter.requires_grad = grads is not None
            parameter.grad = None if grads is None else grads.views[name]

    def forward(
        self, tokens: Int[Tensor, "b t"], check: Check | None = None, kernels: Kernels | None = None
    ) -> Float[Tensor, "b t c"]:
        """Compute the hidden states after the last layer norm, [b, t, c].

        `check` is called after each transformer block, in the forward and in the backward pass. Raises UsageError if t
        is more than `block_size`.
        """
        if tokens.shape[1] > self.shape.block_size:
            raise UsageError(
                f"windows of {tokens.shape[1]} tokens, but this model reads at most {self.shape.block_size}; "
                "lower --data.seq_len"
            )
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        x: Tensor = self.wte(tokens) + self.wpe(positions)
        for block in self.h:
            x = block(x) if kernels is None else kernels.block(block, x)
            if check is not None:
                _attach(check, x)
        return self.ln_f(x)  # type: ignore[no-any-return]

    def logits(self, hidden: Float[Tensor, "*n c"]) -> Float[Tensor, "*n v"]:
        """Compute the logits of every token of the vocabulary."""
        return F.linear(hidden, self.wte.weight)

    def scores(self, dtype: torch.dtype) -> Float[Tensor, "n w"]:
        """Return memory for the logits that `window_loss` computes at once.

        It is kept between calls. If it were freed, other data could take a part of it, and the next logits would need
        new memory.
        """
        size, rows = logits_width(self.shape.vocab_size, self.device), CHUNK[dtype]
        if self._scores is None or self._scores.device != self.device:
            most = max(count * each.itemsize for each, count in CHUNK.items())
            self._scores = torch.empty(most * size, dtype=torch.uint8, device=self.device)
        return self._scores.view(dtype)[: rows * size].view(rows, size)


class Conv1D(nn.Module):
    """A linear layer with the weight layout of the published checkpoints, [in, out]."""

    def __init__(self, n_in: int, n_out: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.empty(n_in, n_out))
        self.bias = nn.Parameter(torch.empty(n_out))

    def forward(self, x: Float[Tensor, "b t i"]) -> Float[Tensor, "b t o"]:
        """Return x @ weight + bias."""
        flat = torch.addmm(self.bias, x.flatten(0, 1), self.weight)
        return flat.view(*x.shape[:2], -1)


class Attention(nn.Module):
    """Causal self-attention; one matrix computes queries, keys and values."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.c_attn = Conv1D(width, 3 * width)
        self.c_proj = Conv1D(width, width)

    def forward(self, x: Float[Tensor, "b t c"], attend: Attend = causal_attention) -> Float[Tensor, "b t c"]:
        """Attend from each position to itself and to those before it."""
        qkv = self.c_attn(x).unflatten(2, (3, self.heads, -1))
        return self.c_proj(attend(qkv))  # type: ignore[no-any-return]


class MLP(nn.Module):
    """Two linear layers with GELU in its tanh form ("gelu_new") between them."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.c_fc = Conv1D(width, 4 * width)
        self.c_proj = Conv1D(4 * width, width)

    def forward(self, x: Float[Tensor, "b t c"]) -> Float[Tensor, "b t c"]:
        """Apply the first layer (from c to 4 c values per token), GELU, and the second layer (back to c values)."""
        return self.c_proj(F.gelu(self.c_fc(x), approximate="tanh"))  # type: ignore[no-any-return]


class Block(nn.Module):
    """Attention and MLP, each with a layer norm before it and a residual connection around it."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.ln_1 = nn.LayerNorm(width, eps=1e-5)
        self.attn = Attention(width, heads)
        self.ln_2 = nn.LayerNorm(width, eps=1e-5)
        self.mlp = MLP(width)

    def forward(self, x: Float[Tensor, "b t c"], attend: Attend = causal_attention) -> Float[Tensor, "b t c"]:
        """Apply attention, then the MLP; the result has the shape of `x`."""
        x = x + self.attn(self.ln_1(x), attend)
        return x + self.mlp(self.ln_2(x))  # type: ignore[no-any-return]


def initialise(shape: ModelShape, seed: int) -> FlatState:
    """Draw initial weights: normal(0, 0.02), `c_proj` divided by sqrt(2 n_layer); biases 0, layer-norm weights 1.

    They are drawn on the CPU, in ASCII name order, so a seed gives the same weights for every device.
    """
    state = FlatState(shape.schema())
    generator = torch.Generator().manual_seed(seed)
    residual = 0.02 / math.sqrt(2 * shape.n_layer)
    for name, view in state.views.items():
        if view.ndim == 2:
            view.normal_(0.0, residual if name.endswith("c_proj.weight") else 0.02, generator=generator)
        elif name.endswith(".weight"):
            view.fill_(1.0)
    return state


def _embedding(rows: int, width: int) -> nn.Embedding:
    """Make an embedding without random initial values: drawing them would load torch's compiler (1 s and 100 MB)."""
    return nn.Embedding(rows, width, _weight=torch.empty(rows, width))


def _attach(check: Check, x: Tensor) -> None:
    """Call `check` now, and when the backward pass reaches `x`."""
    check()
    if x.requires_grad:
        x.register_hook(lambda _gradient: check())  # type: ignore[no-untyped-call]


def to_tokens(windows: Shaped[np.ndarray, "n l"], device: torch.device) -> Int[Tensor, "n l"]:
    """Convert windows of token ids (uint16 or int64) to int64 on `device`."""
    return torch.from_numpy(windows.astype(np.int64)).to(device)


def window_loss(
    model: GPT2,
    tokens: Int[Tensor, "b l"],
    *,
    divisor: int,
    precision: str,
    check: Check | None = None,
    kernels: Kernels | None = None,
) -> Float[Tensor, ""]:
    """Sum the next-token losses (nats) of windows of l = t + 1 tokens, and divide by `divisor`.

    If `divisor` is the number of target tokens of all micro-batches, their losses and gradients add up to the mean over
    all windows. `check`: see `GPT2.forward`. `kernels`: compiled ones, if any.
    """
    with arithmetic(model.device, precision):
        hidden = model(tokens[:, :-1], check, kernels)
    dtype = torch.bfloat16 if precision == "bf16" else torch.float32
    scores, softmax = model.scores(dtype), kernels.softmax if kernels else None
    return head_loss(
        hidden,
        model.wte.weight,
        tokens[:, 1:],
        divisor=divisor,
        dtype=dtype,
        scores=scores,
        check=check,
        softmax=softmax,
    )


@torch.no_grad()
def mean_loss(model: GPT2, windows: Shaped[np.ndarray, "n l"], *, micro_batch: int, precision: str) -> float:
    """Compute the mean next-token loss (nats per token) of `windows` [n, t + 1], in micro-batches.

    Raises UsageError if there is no window.
    """
    if len(windows) == 0:
        raise UsageError("no windows to measure the loss on")
    total = windows.shape[0] * (windows.shape[1] - 1)
    loss = new_sum(model.device)
    for tokens in torch.split(to_tokens(windows, model.device), micro_batch):
        loss += window_loss(model, tokens, divisor=total, precision=precision)
    return float(loss)


def arithmetic(device: torch.device, precision: str) -> contextlib.AbstractContextManager[object]:
    """Return the context for a forward pass: autocast for bf16, no effect for fp32. Otherwise raises UsageError."""
    if precision == "bf16":
        return torch.autocast(device.type, dtype=torch.bfloat16)
    if precision == "fp32":
        return contextlib.nullcontext()
    raise UsageError(f"--gradient.precision {precision}: one of auto, bf16, fp32")
