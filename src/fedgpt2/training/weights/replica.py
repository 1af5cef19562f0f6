"""A miner's copy of the weights, and how it receives new ones.

If the tensors come as fp32, sorted by name, they are received directly into the memory of the old weights; otherwise
into a buffer, from which they are decoded. If the miner computes on a GPU, the received bytes go there as they are,
and are decoded there. The copy on the host then serves only for the digest, which can be checked while the GPU
computes. While a streaming miner has borrowed the memory on a full GPU, that copy is the only one.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

import torch

from fedgpt2.errors import Reason, Refused
from fedgpt2.model.device.failures import check_alive, first_line
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import model_digest
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.tensors import PREFIX, Layout
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.training.codec import Codec, Scratch, decode, decoded_bytes
from fedgpt2.training.on_host import spans, writing_back
from fedgpt2.training.weights.rounding import round_weights
from fedgpt2.types import Digest, Schema

_CPU = torch.device("cpu")


class StagedState:
    """New weights for a miner, or an update (a change of its weights), while they are being received."""

    def __init__(self, replica: "Replica", codec: Codec, length: int, *, update: bool = False) -> None:
        """`length`: size of the data to receive, in bytes, header included."""
        self.update = update
        self.rounds = False  # whether the weights are rounded after this update
        self._replica = replica
        self._codec = codec
        self._length = length
        self._layout: Layout | None = None
        self._data = memoryview(b"")

    def open(self, header: bytes) -> memoryview:
        """Check the JSON header of a body; returns the memory into which its data must be received.

        Raises ProtocolError for a wrong header, Refused(unsupported_model) if there is not enough memory.
        """
        data_bytes = self._length - PREFIX - len(header)
        self._layout = self._codec.open(header, self._replica.schema, data_bytes)
        self._data = self._room(self._layout)
        return self._data

    def decode_into(self, out: FlatState) -> None:
        """Write the received values to `out`, on any device. Raises Refused(wrong_state) if nothing was received."""
        if self._layout is None:
            raise Refused(Reason.WRONG_STATE, "no state has arrived")
        if self.update or out.device != _CPU:
            self._codec.decode_into(self._layout, self._data, out.flat)
        else:
            decode(self._codec, self._layout, self._data, lambda: out.flat)

    def _room(self, layout: Layout) -> memoryview:
        if not self.update:
            return self._replica.room(self._codec, layout)
        with _memory():
            return host_buffer(layout.data_bytes).numpy().data  # small, and too short-lived to be worth pinning


class Replica:
    """The copy of the weights that one miner has."""

    def __init__(self, schema: Schema, device: torch.device = _CPU) -> None:
        """Allocate the weights on `device`. Raises Refused(unsupported_model) if there is not enough memory."""
        self.schema = schema
        self.held: Digest | None = None  # digest of the weights; None while they are incomplete or not yet checked
        self._buffer = Scratch()
        self._weights = self._host = self._on_device = allocate(schema, device)
        self._for_host: StagedState | None = None  # weights that are on the device, and not yet decoded on the host
        if device != _CPU:
            with _memory(device):
                self._host = FlatState(schema, host_buffer(decoded_bytes(schema), device).view(torch.float32).zero_())

    def lend(self) -> FlatState:
        """Keep the weights only on the host until `reclaim`, and return their memory on the device."""
        self._weights = self._host
        return self._on_device

    def reclaim(self) -> None:
        """Bring the weights back to the device, if their memory there is lent. Blocking."""
        if self._weights is not self._on_device:
            self._weights = self._on_device.copy_(self._host)

    def room(self, codec: Codec, layout: Layout) -> memoryview:
        """Return memory to receive new weights: that of the old ones, or a buffer if the new ones must be decoded."""
        own = self._host.memory()
        if layout.data_bytes == own.nbytes and codec.view(layout, own) is not None:
            self.held = None
            return own
        with _memory():
            return self._buffer.take(layout.data_bytes, self._on_device.device).numpy().data

    def swap(self, parent: Digest, staged: Sequence[StagedState], spare: FlatState) -> FlatState:
        """Call `load`, then `check`; return the weights."""
        weights = self.load(staged, spare)
        self.check(parent)
        return weights

    def load(self, staged: Sequence[StagedState], spare: FlatState) -> FlatState:
        """Replace the weights by the received ones, or add the received updates to them; return the result. Blocking.

        `spare`: memory on the device for decoding updates, which is overwritten. Call `check` before anything else is
        received. Raises ProtocolError if a body cannot be decoded.
        """
        weights, self.held, self._for_host = self._weights, None, None
        for each in staged:
            each.decode_into(spare if each.update else weights)
            if each.update:
                _add(weights, spare)
            if each.rounds:
                round_weights(weights)
        if weights is not self._host and staged and not staged[-1].update:
            self._for_host = staged[-1]
        elif weights is not self._host:
            self._host.copy_(weights)  # much faster than decoding the updates on the host, too
        return weights

    def check(self, parent: Digest) -> None:
        """Raise Refused(wrong_state) unless the loaded weights have the digest `parent`. Blocking.

        It uses only the host, so it may run while a GPU computes with the weights.
        """
        if self._for_host is not None:
            self._for_host.decode_into(self._host)
            self._for_host = None
        digest = model_digest(self.schema, self._host.memory(), threads=torch.get_num_threads())
        if digest != parent:
            raise Refused(Reason.WRONG_STATE, f"the state is model {digest[:16]}…, the order's parent {parent[:16]}…")
        self.held = digest


def _add(weights: FlatState, change: FlatState) -> None:
    """Add a `change` to `weights`, which may be on the host. Its zeros count too, because they turn -0 into 0."""
    if weights.device == change.device:
        weights.flat.add_(change.flat)
        return
    with writing_back(change.device) as write:
        for span in spans(weights):
            write(weights.flat[span], weights.flat[span].to(change.device).add_(change.flat[span]))


@one_at_a_time()
def allocate(schema: Schema, device: torch.device = _CPU) -> FlatState:
    """Allocate zeros for weights or a gradient.

    Raises Refused(unsupported_model) if memory is short, DeviceError if the device no longer computes.
    """
    with _memory(device):
        return FlatState(schema, torch.zeros(decoded_bytes(schema) // torch.float32.itemsize, device=device))


@contextmanager
def _memory(device: torch.device = _CPU) -> Iterator[None]:
    """Context in which a failed allocation raises Refused(unsupported_model), or DeviceError if `device` has failed."""
    try:
        yield
    except (MemoryError, RuntimeError) as error:
        check_alive(device)
        detail = f"no memory for this model: {first_line(error)[:200] or 'out of memory'}"
        raise Refused(Reason.UNSUPPORTED_MODEL, detail, public=PublicDetail.MODEL_TOO_LARGE) from error
