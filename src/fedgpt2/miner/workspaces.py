"""One `Workspace` for each run that a miner works for, because an update needs the run's earlier weights."""

import time
from dataclasses import dataclass

import torch

from fedgpt2.miner.orders import Plan
from fedgpt2.miner.retention import Kept, surplus
from fedgpt2.miner.turns import Run
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.hardware import physical_memory
from fedgpt2.training.buffers import miner_buffers, on_device

__all__ = ["Workspaces"]

_MEMORY_SHARE = 0.25  # of the host's memory, and of the GPU's, for the runs that do not have the turn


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
        workspace = workspace or Workspace(plan.schema, self._header_limit, self._device, gradient)
        self._entries[run] = _Entry(workspace, plan, now)
        return workspace

    def _drop_surplus(self, own: set[Run], validator: str, now: float) -> None:
        """Remove the entries of the runs `own`, and of those others for which there is no room."""
        others = {run: Kept(run[0], each.nbytes, each.used) for run, each in self._entries.items() if run not in own}
        dropped = surplus(others, validator, now, _MEMORY_SHARE * self._memory()) if others else []
        self._entries = {run: self._entries[run] for run in others if run not in dropped}

    def _memory(self) -> int:
        host = physical_memory()
        return min(host, torch.cuda.mem_get_info(self._device)[1]) if self._device.type == "cuda" else host
