"""Compile a transformer block and the softmax with `torch.compile`, once for passes of any size.

All blocks share one compiled function, so compiling takes as long for 48 blocks as for one. Importing this module takes
a second.
"""

from functools import cache, partial

import torch
from torch import Tensor, nn
from torch._dynamo import config, mark_dynamic
from torch.utils._pytree import tree_leaves

from fedgpt2.model.network import Kernels, RunBlock, run_block
from fedgpt2.model.output_head import Softmax, softmax_gradient
from fedgpt2.model.varlen_attention import Offsets

# That fusion is chosen by the number of tokens, so a growing batch would be compiled anew.
_OPTIONS = {"triton.mix_order_reduction": False}
_MOST_GRAPHS = 64  # each kind of layer of each tried model has one, and torch raises at the ninth by default
# The compiler tunes its kernels for one size, such as by splitting sums, by default for the trial's small one.
_TUNED_TOKENS = {"cuda": 16_384, "cpu": 1024}
_TUNED_LOGITS = {"cuda": 2048, "cpu": 512}  # rows


@cache
def compiled_kernels() -> Kernels:
    """Return kernels for passes with `Offsets`. They are compiled at their first call, which raises if that fails."""
    compile_ = partial(torch.compile, fullgraph=True, dynamic=False, options=_OPTIONS)
    compiled_block: RunBlock = compile_(run_block)
    compiled_softmax: Softmax = compile_(softmax_gradient)

    def block(module: nn.Module, x: Tensor, **context: object) -> Tensor:
        # a frozen embedding would give the first block a graph of its own
        x = x if x.requires_grad else x.detach().requires_grad_()
        _mark_sizes([x, context], tokens=x.shape[1])
        with config.patch(recompile_limit=_MOST_GRAPHS):
            return compiled_block(module, x, **context)

    def softmax(z: Tensor, targets: Tensor, boost: Tensor | None) -> tuple[Tensor, Tensor]:
        if len(z) == 1:  # torch treats that size apart
            return softmax_gradient(z, targets, boost)
        z, targets = z.detach(), targets.detach()  # it also tells views by what they are a part of
        mark_dynamic(z, 0, hint_override=_TUNED_LOGITS[z.device.type])
        mark_dynamic(targets, 0, hint_override=_TUNED_LOGITS[z.device.type])
        with config.patch(recompile_limit=_MOST_GRAPHS):
            return compiled_softmax(z, targets, boost)

    return Kernels(block, softmax)


def _mark_sizes(arguments: object, tokens: int) -> None:
    """Tell the compiler which sizes of a block's arguments differ from pass to pass."""
    for value in tree_leaves(arguments, is_leaf=lambda each: isinstance(each, Offsets)):
        if isinstance(value, partial):
            _mark_sizes(value.keywords, tokens)
        elif isinstance(value, Offsets):
            for each in (value.queries, value.keys, value.key_tokens):
                mark_dynamic(each, 0)
        elif isinstance(value, Tensor) and value.shape[1:2] == (tokens,):
            mark_dynamic(value, 1, hint_override=_TUNED_TOKENS[value.device.type])
