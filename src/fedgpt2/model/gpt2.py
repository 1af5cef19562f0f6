"""GPT-2 (Radford et al., "Language Models are Unsupervised Multitask Learners", 2019): model and initial weights.

Parameters have the names and shapes of the published checkpoints (`gpt2_spec`): matrices are [in, out], and
the output head is tied to the embedding. There is no dropout, so a gradient depends only on weights and tokens, and
anyone can recompute it.

Letters in shapes: b windows of t tokens, c width (n_embd), h heads, e width of a head (c = h e), r queries, s keys.
"""

import math
from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from jaxtyping import Bool, Float, Int
from torch import Tensor, nn

from fedgpt2.model.attention import attend, has_fast_kernel
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import BatchReader, Network, RunBlock, Visible, without_padding
from fedgpt2.model.varlen_attention import Offsets, attend_by_offsets
from fedgpt2.types import ModelShape


def causal_attention(
    qkv: Float[Tensor, "b t 3 h e"], visible: Visible | Offsets | None = None
) -> Float[Tensor, "b t c"]:
    """Compute softmax(q k^T / sqrt(e)) v for each head, over the `visible` keys: by default all up to the query."""
    q, k, v = (each.transpose(1, 2) for each in qkv.unbind(2))
    scale = 1 / math.sqrt(qkv.shape[-1])
    if isinstance(visible, Offsets):
        return attend_by_offsets(q, k, v, visible, scale).flatten(2)
    if not has_fast_kernel(qkv.device):
        return attend(q, k, v, visible, scale).flatten(2)
    # FlashAttention takes no mask, so with one, torch chooses its memory-efficient kernel
    attended = F.scaled_dot_product_attention(q, k, v, attn_mask=visible, is_causal=visible is None)
    return attended.transpose(1, 2).flatten(2)


Attend = Callable[[Tensor], Tensor]  # a function like `causal_attention`, [b, t, 3, h, e] -> [b, t, c]


class GPT2(Network):
    """A GPT-2 whose parameters are views of one buffer, a `FlatState`."""

    can_pad = True
    takes_offsets = True

    def __init__(self, shape: ModelShape, weights: FlatState | None = None) -> None:
        """Make a model that uses `weights`, by default zeros."""
        super().__init__(shape)
        self.max_shared = shape.block_size
        with torch.device("meta"):
            self.wte = _embedding(shape.vocab_size, shape.n_embd)
            self.wpe = _embedding(shape.block_size, shape.n_embd)
            self.h = nn.ModuleList(Block(shape.n_embd, shape.n_head) for _ in range(shape.n_layer))
            self.ln_f = nn.LayerNorm(shape.n_embd, eps=1e-5)
            if shape.options:
                self.lm_head = _embedding(shape.vocab_size, shape.n_embd)
        self.bind(FlatState(shape.schema()) if weights is None else weights)

    def hidden_states(self, tokens: Int[Tensor, "b t"], run: RunBlock) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        positions = torch.arange(tokens.shape[1], device=tokens.device)
        x: Tensor = self.wte(tokens) + self.wpe(positions)
        for block in self.h:
            x = run(block, x)
        return self.ln_f(x)  # type: ignore[no-any-return]

    def packed_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        columns = torch.arange(tokens.shape[1], device=tokens.device)
        distances = columns[:, None] - columns
        visible = (distances >= 0) & (distances <= positions[:, None, :, None])
        return self.tree_states(tokens, positions, visible, run)

    def tree_states(
        self, tokens: Int[Tensor, "b t"], positions: Int[Tensor, "b t"], visible: Visible | Offsets, run: RunBlock
    ) -> Float[Tensor, "b t c"]:
        """See `Network`."""
        attend = partial(causal_attention, visible=visible)
        x: Tensor = self.wte(tokens) + self.wpe(positions)
        for block in self.h:
            x = run(block, x, attend=attend)
        return self.ln_f(x)  # type: ignore[no-any-return]

    def batch_reader(self, padding: Int[Tensor, " b"] | None = None) -> BatchReader:
        """See `Network`; it keeps keys and values."""
        return _KeyValueCache(self, padding)


class _KeyValueCache(BatchReader):
    """Keeps the keys and values of the tokens read, so that they are not computed again."""

    def __init__(self, model: GPT2, padding: Int[Tensor, " b"] | None) -> None:
        self._length = 0
        self._model = model
        self._padding = padding
        self._shared = 0  # tokens before the padding
        self._past: dict[int, Float[Tensor, "2 b h s e"]] = {}  # by block

    def read(self, tokens: Int[Tensor, "b t"]) -> Float[Tensor, "b c"]:
        model = self._model
        keys = torch.arange(self._length + tokens.shape[1], device=tokens.device)
        queries = keys[self._length :]
        self._length = len(keys)
        positions = queries
        visible = None
        if self._padding is not None:
            positions, is_real = without_padding(len(keys), self._padding, self._shared)
            positions = positions[:, queries]
            distances = queries[:, None] - keys
            visible = ((distances > 0) & is_real[:, None, None]) | (distances == 0)
        x = model.wte(tokens) + model.wpe(positions)
        for i, block in enumerate(model.h):
            x = block(x, partial(self._attend, i, visible))
        return model.ln_f(x[:, -1])  # type: ignore[no-any-return]

    def keep(self, rows: Int[Tensor, " n"]) -> None:
        for i, known in self._past.items():
            self._past[i] = known[:, rows]
        if self._padding is not None:
            self._padding = self._padding[rows]

    def fork(self, padding: Int[Tensor, " b"]) -> None:
        self.keep(torch.zeros_like(padding))
        self._padding = padding
        self._shared = self._length

    def _attend(
        self, i: int, visible: Bool[Tensor, "b 1 r s"] | None, qkv: Float[Tensor, "b r 3 h e"]
    ) -> Float[Tensor, "b r c"]:
        q, *new = qkv.permute(2, 0, 3, 1, 4)
        is_first = i not in self._past
        self._past[i] = torch.stack(new) if is_first else torch.cat([self._past[i], torch.stack(new)], 3)
        k, v = self._past[i]
        attended = F.scaled_dot_product_attention(q, k, v, attn_mask=visible, is_causal=is_first and visible is None)
        return attended.transpose(1, 2).flatten(2)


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


def uniform_weights(shape: ModelShape) -> FlatState:
    """Return weights at which every hidden state is all ones, and all tokens have the same probability."""
    state = FlatState(shape.schema())
    state.views["ln_f.bias"].fill_(1.0)
    return state


def _embedding(rows: int, width: int) -> nn.Embedding:
    """Make an embedding without random initial values: drawing them would load torch's compiler (1 s and 100 MB)."""
    return nn.Embedding(rows, width, _weight=torch.empty(rows, width))
