"""A `Batch` on the model's device.

Which tokens are targets is worked out on the host. A boolean index on a GPU would make the host wait for its size.

A batch with long conversations is padded to the longest, so compute it through `DeviceBatch.passes`, which leaves
that padding out.

Letters in shapes: b sequences of l = t + 1 tokens, m targets.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import accumulate, groupby, pairwise
from typing import NamedTuple

import numpy as np
import torch
from jaxtyping import Bool, Int, Shaped
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.model.network import Network
from fedgpt2.model.packing import eager_passes
from fedgpt2.system.storage.pinned import host_buffer


class DevicePack(NamedTuple):
    """A `packing.Pack` on the device, for attention under a mask."""

    tokens: Int[Tensor, "1 n"]
    positions: Int[Tensor, "1 n"]
    ends: Int[Tensor, " n"]
    places: Int[Tensor, " m"]

    @property
    def visible(self) -> Bool[Tensor, "1 1 n n"]:
        """Whether a query (row) may attend to a key (column)."""
        queries = torch.arange(len(self.ends), device=self.ends.device)[:, None]
        return ((queries >= queries.T) & (queries < self.ends))[None, None]


class DeviceBatch:
    """The tensors of a batch. Plain text has only `tokens`; `of` also takes a batch with masks."""

    on_host: Batch | None = None  # the same, if it has masks

    def __init__(self, tokens: Int[Tensor, "b l"]) -> None:
        self._tokens = tokens

    @staticmethod
    def of(batch: Batch, device: torch.device, *, waits: bool = True) -> "DeviceBatch":
        """Copy a batch to `device`, in one transfer.

        With masks, that waits until a tensor is first needed, and takes along the packs of all `passes` made so far.
        Unless it `waits`, a batch with masks then goes by `upload`.
        """
        if not batch.is_masked:
            return DeviceBatch(to_tokens(batch.tokens, device))
        transfer = _Transfer(device, waits=waits)
        if batch.usual:  # the passes do not need the padded whole, so it travels apart, if at all
            return replace(_MaskedBatch.on(batch, _Transfer(device)), transfer=transfer)
        return _MaskedBatch.on(batch, transfer)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.tokens)

    @property
    def tokens(self) -> Int[Tensor, "b l"]:
        """See `Batch`."""
        return self._tokens

    @property
    def positions(self) -> Int[Tensor, "b t"] | None:
        """Those of the tokens read, each within its document."""
        return None

    @property
    def places(self) -> Int[Tensor, " m"] | None:
        """Those of the b * t predictions that count, ascending."""
        return None

    @property
    def pack(self) -> DevicePack | None:
        """What a model reads in place of the sequences; see `passes`."""
        return None

    @property
    def seq_len(self) -> int:
        """See `Batch`."""
        return self.tokens.shape[1] - 1

    @property
    def is_masked(self) -> bool:
        """See `Batch`."""
        return self.on_host is not None

    @property
    def is_packed(self) -> bool:
        """Whether any sequence has several documents."""
        return self.on_host is not None and not self.on_host.positions[:, 1:].all()

    @cached_property
    def n_targets(self) -> int:
        """See `Batch`."""
        return len(self) * self.seq_len if self.on_host is None else self.on_host.n_targets

    def at_targets(self, values: Shaped[Tensor, "b t *rest"]) -> Tensor:
        """Return the values of the predictions that count, [1, m, ...]; for plain text, `values` as they are."""
        return values if self.places is None else values.flatten(0, 1).index_select(0, self.places)[None]

    def split(self, sizes: int | Sequence[int]) -> Iterator["DeviceBatch"]:
        """Yield consecutive sequences, as `torch.split` does."""
        bounds = [*range(0, len(self), sizes), len(self)] if isinstance(sizes, int) else [0, *accumulate(sizes)]
        return (self._rows(first, end) for first, end in pairwise(bounds))

    def passes(self, size: int, model: Network) -> list["DeviceBatch"]:
        """Divide the batch into passes of `size` sequences, or into packs of at most as many tokens where that pays.

        Conversations with a system message or tools have most of their tokens in common, which a pack has only once.
        """
        return list(self.split(size))

    def _rows(self, first: int, end: int) -> "DeviceBatch":
        return DeviceBatch(self.tokens[first:end])


_Parcel = Callable[[], list[Tensor]]  # returns some arrays of a `_Transfer`, on its device


class _Transfer:
    """Collects arrays of whole numbers, and copies all of them to a device when the first is needed.

    If it `waits`, the host does so for each copy until the device has done all earlier work.
    """

    def __init__(self, device: torch.device, *, waits: bool = True) -> None:
        self._device = device
        self._waits = waits
        self._waiting: list[np.ndarray] = []
        self._arrived: list[Tensor] = []

    def add(self, arrays: Sequence[np.ndarray]) -> _Parcel:
        first = len(self._arrived) + len(self._waiting)
        self._waiting += arrays
        return partial(self._get, first, first + len(arrays))

    def _get(self, first: int, end: int) -> list[Tensor]:
        if end > len(self._arrived):
            joined = torch.from_numpy(np.concatenate(self._waiting, axis=None, dtype=np.int64))
            joined = joined.to(self._device) if self._waits else upload(joined, self._device)
            parts = torch.split(joined, [each.size for each in self._waiting])
            self._arrived += [part.view(array.shape) for part, array in zip(parts, self._waiting, strict=True)]
            self._waiting = []
        return self._arrived[first:end]


@dataclass(eq=False)
class _MaskedBatch(DeviceBatch):
    """Successive sequences of a batch with masks."""

    on_host: Batch = field()
    transfer: _Transfer
    whole: _Parcel  # the tokens, positions and places of all sequences
    width: int  # their `seq_len`; `on_host` has less if it lacks the longest of them
    first_row: int = 0  # among these
    first_target: int = 0
    own_pack: _Parcel | None = None

    @classmethod
    def on(cls, batch: Batch, transfer: _Transfer) -> "_MaskedBatch":
        whole = transfer.add([batch.tokens, batch.positions, np.flatnonzero(batch.loss_mask)])
        return cls(batch, transfer, whole, batch.seq_len)

    def __len__(self) -> int:
        return len(self.on_host)

    @property
    def seq_len(self) -> int:
        return self.width

    @property
    def tokens(self) -> Tensor:
        return self.whole()[0].narrow(0, self.first_row, len(self))

    @property
    def positions(self) -> Tensor:
        return self.whole()[1].narrow(0, self.first_row, len(self))

    @cached_property
    def places(self) -> Tensor:
        places = self.whole()[2].narrow(0, self.first_target, self.n_targets)
        return places - self.first_row * self.seq_len if self.first_row else places

    @property
    def pack(self) -> DevicePack | None:
        return DevicePack(*self.own_pack()) if self.own_pack else None

    def passes(self, size: int, model: Network) -> list[DeviceBatch]:
        if self.on_host.usual_len < self.seq_len:
            return self._uneven_passes(size, model)
        passes: list[DeviceBatch] = []
        first = 0
        on_cuda = model.device.type == "cuda"
        for count, pack in eager_passes(self.on_host, size, model.max_shared, model.shape.n_embd, on_cuda=on_cuda):
            rows = self._rows(first, first + count)
            if pack:
                tokens, positions, *_ = pack.parts
                rows.own_pack = self.transfer.add([tokens[None], positions[None], pack.ends, pack.places])
            passes.append(rows)
            first += count
        return passes

    def _uneven_passes(self, size: int, model: Network) -> list[DeviceBatch]:
        """Give each long sequence a pass of its own, and leave out the padding that it causes in the others."""
        passes: list[DeviceBatch] = []
        first = 0
        for length, equal in groupby(self.on_host.lengths.tolist()):
            end = first + len(list(equal))
            even = _MaskedBatch.on(replace(self.on_host[first:end], usual=0), self.transfer)
            # memory that holds the longest sequence also holds as many tokens of the usual ones
            passes += even.passes(1 if length > self.on_host.usual_len else max(size, self.seq_len // length), model)
            first = end
        return passes

    @cached_property
    def _targets_before(self) -> list[int]:
        """The number of targets in the first 0, 1, 2 ... sequences."""
        return [0, *accumulate(self.on_host.loss_mask.sum(1).tolist())]

    def _rows(self, first: int, end: int) -> "_MaskedBatch":
        first_target = self.first_target + self._targets_before[first]
        rows = self.on_host[first:end]
        return _MaskedBatch(rows, self.transfer, self.whole, self.width, self.first_row + first, first_target)


def upload(values: Tensor, device: torch.device) -> Tensor:
    """Copy a contiguous tensor of the CPU to `device`. For CUDA it goes by pinned memory, so the host does not wait."""
    if device.type != "cuda":
        return values.to(device)
    pinned = host_buffer(values.nbytes, device).view(values.dtype).view(values.shape)
    return pinned.copy_(values).to(device, non_blocking=True)


def to_tokens(windows: Shaped[np.ndarray, "n l"], device: torch.device) -> Int[Tensor, "n l"]:
    """Convert windows of token ids (uint16 or int64) to int64 on `device`."""
    return torch.from_numpy(windows.astype(np.int64)).to(device)
