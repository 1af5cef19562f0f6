"""Tell transformers whether the sequences of a pass hold several documents, so that the host need not wait for a GPU.

The library builds the mask of each kind of layer from the positions. To skip that for plain text, it first asks the
device whether any sequence has a second document. The caller knows, but no argument says so, and a ready mask would
replace those of sliding windows too. So the library's function for this question is wrapped.

Letters in shapes: b sequences of t tokens.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache

from jaxtyping import Int
from torch import Tensor

_IS_PACKED: ContextVar[bool | None] = ContextVar("is_packed", default=None)  # None outside our passes


@contextmanager
def stating(*, is_packed: bool) -> Iterator[None]:
    """Context of a forward pass whose sequences may have several documents each, or have only one."""
    _wrap_library()
    before = _IS_PACKED.set(is_packed)
    try:
        yield
    finally:
        _IS_PACKED.reset(before)


@cache
def _wrap_library() -> None:
    from transformers import masking_utils

    asking = masking_utils.find_packed_sequence_indices

    def document_numbers(position_ids: Int[Tensor, "b t"]) -> Int[Tensor, "b t"] | None:
        is_packed = _IS_PACKED.get()
        if is_packed is None or position_ids.device.type == "cpu":
            found: Tensor | None = asking(position_ids)
            return found
        return (position_ids.diff(prepend=position_ids[:, :1] - 1) != 1).cumsum(-1) if is_packed else None

    masking_utils.find_packed_sequence_indices = document_numbers
