"""The buffers for weights and gradient that all orders of one run share.

A miner has one `Workspace` for each run that it works for, because an update needs the run's earlier weights.
"""

import asyncio
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass

import torch

from fedgpt2.miner.eviction import Kept, surplus
from fedgpt2.miner.order_checks import Plan, state_codec
from fedgpt2.miner.time_sharing import Run
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import has_own_memory, held_memory, usable_memory
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef
from fedgpt2.training.algorithms.interface import MinerHalf
from fedgpt2.training.memory_table import MinerLayout, miner_buffers, miner_layout, on_device
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.training.weights.replica import Replica, StagedState, allocate
from fedgpt2.training.weights.rounding import rounding_update
from fedgpt2.types import Digest, ModelShape, Schema

_CPU = torch.device("cpu")

_CHECK_DELAY = 0.25  # seconds; other miners on this machine may still need the cores to receive their weights
_MEMORY_SHARE = 0.25  # of the host's memory, and of the GPU's, for the runs that do not have the turn


class Workspace:
    """The buffers for weights and gradient of one run, and the blobs (binary data) sent for the latest order.

    All orders share them. Receiving new weights overwrites the old ones, so no job may be computing at that time.
    """

    latest: FlatState  # what `weights`, `add_update` or `checked_beside` has loaded last

    def __init__(
        self,
        schema: Schema,
        header_limit: int,
        device: torch.device = _CPU,
        gradient: FlatState | None = None,
        layout: MinerLayout = MinerLayout.ROOMY,
    ) -> None:
        """`header_limit`: maximum size of the weights' JSON header in bytes; `device`: that of weights and gradient.

        `gradient`: the buffer of another workspace, to be shared.
        `layout`: what stays on the host while the miner streams on CUDA.
        Raises Refused(unsupported_model) if there is not enough memory, DeviceError if the device no longer computes.
        """
        self.replica = Replica(schema, device)
        self.gradient = allocate(schema, device) if gradient is None else gradient
        self.own = OwnWeights(offloads=layout is not MinerLayout.ROOMY)
        self._layout = layout
        self.updating = asyncio.Lock()  # to be held for `add_update` and `expect`, which must not overlap
        self._header_limit = header_limit
        self._checking = ThreadPoolExecutor(1, "digest")
        self._blobs: Mapping[BlobRef, Incoming] = {}
        self._staged: dict[BlobRef, StagedState] = {}

    def expect(self, plan: Plan) -> tuple[Incoming, ...]:
        """Return objects that receive the blobs of an order: `Plan.documents`, then the weights, updates or both.

        Bytes of these blobs that arrived earlier are kept.
        """
        refs = (*plan.documents, *plan.order.needed_state(self.replica.held))
        blobs = {ref: self._blobs.get(ref) or self._incoming(ref) for ref in refs}
        for ref, incoming in self._blobs.items():
            incoming.claim()  # an old connection no longer writes to the buffer; the validator sends what is missing
            if ref not in blobs:
                self._staged.pop(ref, None)
        self._blobs, rounding = blobs, rounding_update(plan.order)
        for ref, staged in self._staged.items():
            staged.rounds = ref == rounding
        return tuple(blobs.values())

    def arrange(self, algorithm: MinerHalf) -> None:
        """Before an order's weights are applied, give their memory on the device to whom it is due. Blocking."""
        lends = algorithm.offloads and self._layout is MinerLayout.LEAN
        if lends and not self.own.borrowed:
            self.own.borrowed = self.replica.lend()
        elif self.own.borrowed and not lends:
            self.own.forget()
            self.own.borrowed = None
        if not lends:
            self.replica.reclaim()

    def weights(self, parent: Digest) -> FlatState:
        """Apply the received weights or updates; return the weights. Blocking. Raises the errors of `Replica.swap`."""
        self.latest = self.replica.swap(parent, self._take_staged(), spare=self.gradient)
        return self.latest

    def add_update(self, ref: BlobRef, parent: Digest) -> None:
        """Like `weights`, but apply only the oldest update, `ref`. That of the next order may already be arriving."""
        self._blobs = {other: incoming for other, incoming in self._blobs.items() if other != ref}
        self.latest = self.replica.swap(parent, [self._staged.pop(ref)], spare=self.gradient)

    @contextmanager
    def checked_beside(self, parent: Digest, stop: threading.Event) -> Iterator[FlatState]:
        """Like `weights`, but yield the weights at once, and check their digest in another thread.

        If the digest is wrong, it sets `stop`, and the context ends with Refused(wrong_state), whatever happened in it.
        """
        self.latest = self.replica.load(self._take_staged(), spare=self.gradient)
        computed = threading.Event()
        check = self._checking.submit(self._check_later, parent, computed)
        check.add_done_callback(lambda ended: stop.set() if ended.exception() else None)
        try:
            yield self.latest
        finally:
            computed.set()
            check.result()

    def _check_later(self, parent: Digest, computed: threading.Event) -> None:
        computed.wait(_CHECK_DELAY)
        self.replica.check(parent)

    def _take_staged(self) -> list[StagedState]:
        staged = [self._staged[ref] for ref in self._blobs if ref in self._staged]
        # the updates are added in the memory of the received weights, so an order that names these must send them again
        self._blobs, self._staged = {ref: self._blobs[ref] for ref in self._blobs if ref not in self._staged}, {}
        return staged

    def _incoming(self, ref: BlobRef) -> Incoming:
        if ref.codec != MANIFEST_CODEC:
            update = ref.base is not None
            staged = self._staged[ref] = StagedState(self.replica, state_codec(ref), ref.length, update=update)
            return Incoming(ref, header_limit=self._header_limit, open_data=staged.open)
        buffer = memoryview(bytearray(ref.length))
        return Incoming(ref, header_limit=0, open_data=lambda _header: buffer)


@dataclass(frozen=True)
class _Entry:
    workspace: Workspace
    plan: Plan  # the run's last order
    used: float

    @property
    def nbytes(self) -> int:
        return on_device(miner_buffers(self.plan.schema)) + self.workspace.own.nbytes


class Workspaces:
    """The workspaces of the recent runs. Those of one model share the gradient's buffer."""

    def __init__(self, header_limit: int, device: torch.device) -> None:
        """Arguments as for `Workspace`."""
        self._header_limit = header_limit
        self._device = device
        self._entries: dict[Run, _Entry] = {}

    def take(self, plan: Plan) -> Workspace:
        """Return the workspace for an order, and drop others if memory is short. Blocking. Raises as `Workspace`.

        A validator that has taken over a run gets the workspace of the one before.
        """
        order, now = plan.order, time.monotonic()
        run = order.sender, order.run_id
        own = next((key for key, each in self._entries.items() if order.succeeds(each.plan.order)), run)
        alike = {key: each.workspace for key, each in self._entries.items() if each.plan.schema == plan.schema}
        workspace, gradient = alike.get(own), next((each.gradient for each in alike.values()), None)
        del alike  # what is dropped must be free before new buffers are allocated
        self._drop_surplus({own, run}, order.sender, now)
        if workspace is None:
            layout = self._layout(order.model, gradient)
            workspace = Workspace(plan.schema, self._header_limit, self._device, gradient, layout)
        self._entries[run] = _Entry(workspace, plan, now)
        return workspace

    def _layout(self, shape: ModelShape, gradient: FlatState | None) -> MinerLayout:
        """Return the layout of a new workspace, for which a `gradient` may exist already."""
        if not has_own_memory(self._device):
            return MinerLayout.ROOMY
        shared = gradient.flat.nbytes if gradient else 0
        return miner_layout(shape, usable_memory(self._device) - held_memory(self._device) + shared)

    def _drop_surplus(self, own: set[Run], validator: str, now: float) -> None:
        """Remove the entries of the runs `own`, and of those others for which there is no room."""
        others = {run: Kept(run[0], each.nbytes, each.used) for run, each in self._entries.items() if run not in own}
        dropped = surplus(others, validator, now, _MEMORY_SHARE * self._memory()) if others else []
        self._entries = {run: self._entries[run] for run in others if run not in dropped}

    def _memory(self) -> int:
        host = physical_memory()
        return min(host, torch.cuda.mem_get_info(self._device)[1]) if self._device.type == "cuda" else host
