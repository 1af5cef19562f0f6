"""Size the passes that need no gradient. A CUDA card gets as many tokens as its free memory holds.

Python takes as long to launch the kernels of a small pass as of a large one, so small ones leave such a card idle.
Other devices gain nothing, and keep the size that the caller names.
"""

from collections.abc import Callable
from typing import TypeVar

from fedgpt2.model.device.failures import out_of_memory
from fedgpt2.model.device.memory import held_memory, release_after, usable_memory
from fedgpt2.model.network import Network

T = TypeVar("T")

_MOST_TOKENS = 1 << 15  # of a pass; beyond that, the launches hardly count even for a small model
_MOST_KEPT = 1 << 18  # tokens whose keys and values are kept; each later pass reads only one token of each text
_SHARE = 3  # passes take at most a third of the free memory; torch keeps it, and other programs may share the card


def forward_tokens(model: Network, length: int, least: int, free: int | None = None) -> int:
    """Return the tokens of a pass over sequences of up to `length` tokens: `least`, or on CUDA a multiple of that.

    `free`: the bytes that the caller can spare; by default, all that are free.
    """
    return _fitting(model, _token_bytes(model, length), least, _MOST_TOKENS, free)


def decoding_tokens(model: Network, length: int, least: int) -> int:
    """Like `forward_tokens`, for texts that grow to `length` tokens while the model keeps their keys and values."""
    kept = 2 * 4 * model.shape.spec().attention_width
    return _fitting(model, _token_bytes(model, length) + kept, least, _MOST_KEPT, None)


def in_large_passes(compute: Callable[[int], T], model: Network, length: int, least: int, free: int | None = None) -> T:
    """Return `compute(tokens)` for the `forward_tokens`, or for fewer if the memory does not suffice after all."""
    tokens = forward_tokens(model, length, least, free)
    while tokens > least:
        try:
            return compute(tokens)
        except RuntimeError as error:
            if not out_of_memory(error):
                raise
            release_after(error, model.device)
        tokens //= 2
    return compute(least)


def _token_bytes(model: Network, length: int) -> int:
    """Estimate a token's bytes in one block, with the scores and probabilities that an unfused attention has."""
    shape = model.shape
    return shape.spec().activation_bytes // shape.n_layer + 2 * 4 * shape.n_head * length


def _fitting(model: Network, token_bytes: int, least: int, most: int, free: int | None) -> int:
    """Double `least` while it fits. So a small change of the free memory seldom changes the rounding of a result."""
    if model.device.type != "cuda":
        return least
    if free is None:
        free = usable_memory(model.device) - held_memory(model.device)
    tokens = least
    while 2 * tokens <= min(most, free // _SHARE // token_bytes):
        tokens *= 2
    return tokens
