"""The frozen base on a device, which all networks of a process share."""

import logging
import secrets
import shutil
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import torch
from jaxtyping import Float
from msgspec import structs
from safetensors import SafetensorError
from safetensors.torch import load_file, save
from torch import Tensor

from fedgpt2.errors import SetupError
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.precision import native_precision
from fedgpt2.model.lora.adapters import NF4_BLOCK, adapters_of
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.stored_tensors import StoredTensors
from fedgpt2.system.storage.bases import base_folder, locate
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.types import Digest, ModelShape


@dataclass(frozen=True)
class Quantised:
    """A matrix in NF4 (Dettmers et al., "QLoRA", 2023, https://arxiv.org/abs/2305.14314), with unquantised scales.

    It uses the functions of bitsandbytes, and not its `Linear4bit`. On a CPU with AVX512-BF16, an evaluation repacks
    that layer for a kernel without a backward pass, and a validator both evaluates and computes gradients.
    """

    packed: Tensor  # two values in each byte
    scales: Tensor  # one for each block
    shape: torch.Size

    @classmethod
    def of(cls, matrix: Float[Tensor, "o i"], device: torch.device) -> "Quantised":
        """Quantise a matrix on the CPU, so that all devices get the same bits, and move it to `device`."""
        from bitsandbytes.functional import quantize_4bit

        packed, state = quantize_4bit(matrix.contiguous(), blocksize=NF4_BLOCK, quant_type="nf4")
        return cls(packed.to(device), state.absmax.to(device), matrix.shape)

    def to(self, dtype: torch.dtype) -> Float[Tensor, "o i"]:
        """Return the matrix in a floating type."""
        from bitsandbytes.functional import QuantState, dequantize_4bit

        # As one row: blocks cross the ends of rows unless the width is a multiple of theirs.
        flat = (1, self.shape.numel())
        state = QuantState(self.scales, flat, blocksize=NF4_BLOCK, quant_type="nf4", dtype=dtype)
        values: Tensor = dequantize_4bit(self.packed, state)
        return values.view(self.shape)


@dataclass(frozen=True)
class Doubled:
    """A matrix in fp16 with a copy in bf16: a CPU converts it about as fast as it multiplies it with 400 tokens."""

    exact: Float[Tensor, "o i"]
    rounded: Float[Tensor, "o i"]

    def to(self, dtype: torch.dtype) -> Float[Tensor, "o i"]:
        """Return the matrix in a floating type."""
        return self.rounded if dtype == self.rounded.dtype else self.exact.to(dtype)


Matrix = Tensor | Quantised | Doubled


@dataclass(frozen=True, eq=False)
class FrozenBase:
    """The tensors of a base on one device, by their published names."""

    device: torch.device
    matrices: dict[str, Matrix]  # of the blocks, each [out, in]
    others: dict[str, Tensor]  # embedding, head and tables in `base_dtype`, the small ones in fp32
    rounded_head: Tensor  # in bf16 if the base is `Doubled`, else the head itself
    turn: threading.Lock = field(default_factory=threading.Lock)  # see `Network.turn`


_LOADED: WeakValueDictionary[object, FrozenBase] = WeakValueDictionary()
_LOADING = threading.Lock()
_LOGGER = logging.getLogger(__name__)
_COPIED_PART = 8  # a base is `Doubled` only if it takes less than this part of the memory
_SPARE_DISK = 10**10  # bytes
_MIN_CACHED = 1 << 20  # values of a matrix; a smaller one is quantised in a twentieth of a second


def quantised(digest: str, name: str, matrix: Float[Tensor, "o i"], device: torch.device) -> Quantised:
    """Return `Quantised.of` the matrix `name` of the base `digest`. It is cached: a large base takes minutes."""
    if not digest or matrix.numel() < _MIN_CACHED:
        return Quantised.of(matrix, device)
    file = base_folder(digest) / f"nf4-{NF4_BLOCK}" / f"{name}.safetensors"
    try:
        tensors = load_file(file)
    except (OSError, SafetensorError):  # it is not there yet, or cut short
        made = Quantised.of(matrix, matrix.device)
        tensors = {"packed": made.packed, "scales": made.scales}
        _cache(file, save(tensors))
    return Quantised(tensors["packed"].to(device, copy=True), tensors["scales"].to(device, copy=True), matrix.shape)


def _cache(file: Path, content: bytes) -> None:
    """Write a file that saves time, unless checkpoints may need the room. Several processes may do so at once."""
    own = file.with_name(secrets.token_hex(8))
    try:
        with disk_errors(file):
            file.parent.mkdir(parents=True, exist_ok=True)
            if shutil.disk_usage(file.parent).free > _SPARE_DISK:
                write_durably(own, content)
                own.replace(file)
    except SetupError as error:
        _LOGGER.info("a quantised matrix is not cached: %s", error)


def base_dtype(device: torch.device) -> torch.dtype:
    """Return the type of an unquantised base: bf16, except on a CPU that is faster in fp32. See `_held_as` too."""
    return torch.float32 if device.type == "cpu" and native_precision(device) == "fp32" else torch.bfloat16


def stored_base(shape: ModelShape) -> StoredTensors:
    """Open the files of the base of `shape`. Raises SetupError if they are missing, UsageError if they do not fit."""
    return StoredTensors(locate(Digest(adapters_of(shape).base)), shape.without_lora(), any_vocabulary=True)


def load_base(shape: ModelShape, device: torch.device) -> FrozenBase:
    """Return the base of `shape` on `device`; it stays there as long as anybody keeps the result.

    The host needs memory for only one tensor at a time. Raises as `stored_base` does. Blocking.
    """
    key = _key(shape, device)
    with _LOADING:
        base = _LOADED.get(key)
        if base is None:
            stored = stored_base(shape)
            base = _read(shape, device, stored.read_into, partial(_held_as, stored, device))
            _LOADED[key] = base
    return base


def _held_as(stored: StoredTensors, device: torch.device, name: str) -> torch.dtype:
    """Return `base_dtype`, or fp16 if that is nearer to a stored tensor: rounding makes another model of the base."""
    usual = base_dtype(device)
    values = stored.mapped(name)
    if usual in (torch.float32, values.dtype) or not torch.stack(values.aminmax()).half().isfinite().all():
        return usual
    rows = values[:: 1 + len(values) // 64].float()
    return min(usual, torch.float16, key=lambda dtype: float((rows.to(dtype) - rows).norm()))


@contextmanager
def random_base(shape: ModelShape, device: torch.device) -> Iterator[None]:
    """Within this context, networks of `shape` on `device` get random values for their base, to measure their speed."""
    # One block is repeated, because drawing billions of values would take minutes.
    block = 0.02 * torch.randn(1 << 20, generator=torch.Generator().manual_seed(0))

    def fill(name: str, out: Tensor) -> Tensor:
        for part in torch.split(out.view(-1), len(block)):
            part.copy_(block[: len(part)])
        return out.add_(1.0) if out.ndim == 1 and name.endswith(".weight") else out  # a norm's gains

    key = _key(shape, device)
    nameless = structs.replace(shape, lora=structs.replace(adapters_of(shape), base=""))  # so that nothing is cached
    base = _read(nameless, device, fill, lambda _name: base_dtype(device))
    _LOADED[key] = base
    try:
        yield
    finally:
        del _LOADED[key]


def is_loaded(shape: ModelShape, device: torch.device) -> bool:
    """Whether this process holds the base of `shape` on `device`."""
    return _key(shape, device) in _LOADED


def _key(shape: ModelShape, device: torch.device) -> object:
    adapters = adapters_of(shape)
    return adapters.base, adapters.bits, shape.without_lora(), device


def _read(
    shape: ModelShape,
    device: torch.device,
    read_into: Callable[[str, Tensor], Tensor],
    dtype_of: Callable[[str], torch.dtype],
) -> FrozenBase:
    matrices: dict[str, Matrix] = {}
    others = {}
    is_quantised = adapters_of(shape).bits == 4
    for name, spec in shape.spec().frozen.items():
        if spec.role == "matrix":
            matrix = read_into(name, torch.empty(spec.shape, dtype=torch.float32 if is_quantised else dtype_of(name)))
            if spec.output_axis:
                matrix = matrix.T.contiguous()
            matrices[name] = (
                quantised(adapters_of(shape).base, name, matrix, device) if is_quantised else matrix.to(device)
            )
        else:
            is_large = spec.role in ("embedding", "head", "table")
            values = read_into(name, torch.empty(spec.shape, dtype=dtype_of(name) if is_large else torch.float32))
            others[name] = values.to(device)
    head = others[shape.spec().head]
    if device.type == "cpu" and base_bytes(shape, torch.bfloat16.itemsize) < physical_memory() // _COPIED_PART:
        for name, held in matrices.items():
            if isinstance(held, Tensor) and held.dtype == torch.float16:
                matrices[name] = Doubled(held, held.bfloat16())
        head = head.bfloat16() if head.dtype == torch.float16 else head
    return FrozenBase(device, matrices, others, head)
