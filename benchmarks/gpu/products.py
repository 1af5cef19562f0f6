"""Time the bare matrix products of a row's step. No program that computes them in bf16 can have a higher rate.

Each matrix of a layer has a forward product, one for the gradient of its input, and one for its own gradient if it is
trained. The head has the same, but only for the targets. Adapters, attention and all else are left out. Matrices with
the same input are joined, and the products are replayed as a CUDA graph, so that neither small sizes nor the host hold
the card back. The data is random, because a card computes zeros at a higher clock rate.
"""

import math
import time
from collections.abc import Callable
from typing import NamedTuple

import torch

from benchmarks.gpu.results import Speed
from benchmarks.gpu.rivals.gpt2 import VOCABULARY
from benchmarks.gpu.rows import Row

_LARGEST_PASS = 16_384  # tokens; larger ones are no faster, and their logits might not fit


class Matrix(NamedTuple):
    """A matrix that a pass multiplies with."""

    inputs: int
    outputs: int
    tokens: int
    count: int  # of such matrices in the model


def matrices_of(row: Row, tokens: int, target_share: float) -> list[Matrix]:
    """Return the matrices of a pass with so many `tokens`, of which `target_share` are learnt."""
    if shape := row.shape:
        layers, width, vocabulary = shape.layers, shape.width, shape.vocabulary
        keys = width // shape.heads * shape.key_heads
        layer = [(width, width + 2 * keys), (width, width), (width, 2 * shape.inner), (shape.inner, width)]
    else:
        layers, _, width = row.gpt2
        vocabulary = VOCABULARY
        layer = [(width, 3 * width), (width, width), (width, 4 * width), (4 * width, width)]
    head = Matrix(width, vocabulary, _aligned(target_share * tokens), 1)
    return [*(Matrix(inputs, outputs, tokens, layers) for inputs, outputs in layer), head]


def bare_speed(row: Row, step: int, target_share: float, device: str, seconds: float) -> Speed:
    """Repeat the products of a `step` with so many tokens for about so many `seconds`. Raises RuntimeError."""
    tokens = _aligned(step / math.ceil(step / _LARGEST_PASS))
    try:
        seconds_of_pass = _time(matrices_of(row, tokens, target_share), not row.rank, torch.device(device), seconds)
    finally:
        torch.cuda.empty_cache()  # the programs that follow need the memory
    return Speed(tokens_per_second=tokens / seconds_of_pass, step=step)


def _time(matrices: list[Matrix], are_trained: bool, device: torch.device, seconds: float) -> float:
    """Return the mean time of a pass."""
    products = []
    for matrix in matrices:
        sizes = (matrix.tokens, matrix.inputs), (matrix.outputs, matrix.inputs), (matrix.tokens, matrix.outputs)
        x, weight, d_y = (torch.randn(size, dtype=torch.bfloat16, device=device) for size in sizes)
        products += [(x, weight.T), (d_y, weight), *[(d_y.T, x)] * are_trained] * matrix.count

    def multiply() -> None:
        for left, right in products:
            torch.mm(left, right)

    compute = _captured(multiply) if device.type == "cuda" else multiply

    def time_of(passes: int) -> float:
        began = time.perf_counter()
        for _ in range(passes):
            compute()
        if device.type == "cuda":
            torch.cuda.synchronize()
        return (time.perf_counter() - began) / passes

    time_of(1)  # the first replay loads the graph
    return time_of(math.ceil(seconds / time_of(1)))


def _captured(function: Callable[[], None]) -> Callable[[], None]:
    function()  # cuBLAS sets itself up
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph, None, torch.cuda.Stream(), "thread_local"):
        function()
    return graph.replay


def _aligned(tokens: float) -> int:
    """Round to a multiple of 8, which the fastest kernels need."""
    return max(1, round(tokens / 8)) * 8
