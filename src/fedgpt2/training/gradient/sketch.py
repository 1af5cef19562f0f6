"""Sketch a gradient: 1,024 sums in which every weight has a random sign.

This is the count sketch of Charikar, Chen and Farach-Colton, "Finding Frequent Items in Data Streams", 2002, with
fixed buckets. It is linear, and keeps inner products but for noise. The signs of a matrix have full rank and no
period, so its sums take as many multiplications as its gradient. Each sixteenth of the weights has buckets of its
own; tensors with small gradients could otherwise be left out unnoticed.
Letters: d parameters, k = 1,024.
"""

from functools import lru_cache

import numpy as np
import torch
from blake3 import blake3
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.protocol.work_log import BUCKETS, SECTIONS

_VALUES = SECTIONS * BUCKETS
_CPU_ROWS = 256  # of k weights at a time, so that the products stay in the cache
_DEVICE_ROWS = 8192  # many, for fewer kernel launches


@lru_cache(maxsize=2)
def sign_bits(seed: str, round: int, count: int) -> Tensor:
    """Return the `count` random bits of a round's sketches, as read-only uint8 on the host.

    Those of two rounds are kept, because work on the next round overlaps with that on the present one.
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
