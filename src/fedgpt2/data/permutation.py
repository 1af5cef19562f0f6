"""The keyed permutation by which pages and windows are shuffled. docs/data-scheme.md defines it."""

from math import isqrt

import blake3
import numpy as np

_FEISTEL_ROUNDS = 8


class Permutation:
    """A pseudo-random permutation of [0, size), size >= 1, determined by a label. Each value is computed on demand.

    It is a generalised Feistel network, which permutes [0, a * b) for some a and b with a * b >= size. If a result is
    not below size, the network is applied to it again ("cycle walking"; J. Black and P. Rogaway, "Ciphers with
    Arbitrary Finite Domains", CT-RSA 2002, section 5). Its eight round functions are look-up tables.
    """

    def __init__(self, label: bytes, size: int) -> None:
        self.size = size
        self._a = isqrt(size - 1) + 1  # the smallest a with a * a >= size
        self._b = -(-size // self._a)
        stream = blake3.blake3(label).digest(length=8 * _FEISTEL_ROUNDS * self._a)
        words = np.frombuffer(stream, dtype="<u8").reshape(_FEISTEL_ROUNDS, self._a)
        moduli = np.array([self._a, self._b] * (_FEISTEL_ROUNDS // 2), dtype=np.uint64)
        tables: list[list[int]] = (words % moduli[:, None]).tolist()
        self._rounds = list(zip(tables[::2], tables[1::2], strict=True))  # tables for the left and the right half

    def __call__(self, index: int) -> int:
        """Return the value at `index`, 0 <= index < size."""
        a, b = self._a, self._b
        left, right = divmod(index, b)
        while True:  # cycle walking
            for to_left, to_right in self._rounds:
                left = (left + to_left[right]) % a
                right = (right + to_right[left]) % b
            if (place := left * b + right) < self.size:
                return place
