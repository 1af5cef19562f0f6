"""The device, gradient strategy and model with which a miner computes in all its runs. Blocking."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch

from fedgpt2.errors import DeviceError, Reason, Refused, SetupError
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.model.device.failures import check_alive, first_line, out_of_memory
from fedgpt2.model.device.memory import release_after
from fedgpt2.model.device.selection import select
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.types import ModelShape


@dataclass
class KeptModel:
    """A model that is kept, so that all orders use the same memory for logits. Simulated miners share one."""

    network: Network | None = None
    untouched: bool = False  # whether the strategy is known to leave the parameters alone, as `Exact` does


@dataclass
class Trainer:
    """What a miner computes with, in all its runs."""

    device: torch.device
    strategy: Strategy
    writes_log: bool = False  # whether the miner offers a work log
    takes_steps: bool = True  # whether it offers the algorithms in which miners step an optimizer
    model: KeptModel = field(default_factory=KeptModel)
    states: KeptStates = field(default_factory=KeptStates)  # of the steps that the logs of its answers name

    @contextmanager
    def using_device(self) -> Iterator[None]:
        """Context for all work of an order on the device; it turns torch's errors into Refused(compute_failed).

        Raises DeviceError instead if the device no longer computes: only a new process can use it again.
        """
        try:
            select(self.device)
            with one_at_a_time():
                yield
        except (MemoryError, RuntimeError) as error:  # torch raises RuntimeError if a device is out of memory
            check_alive(self.device)
            detail = f"{type(error).__name__}: {first_line(error)}"
            if isinstance(error, torch.OutOfMemoryError):
                remedy = "give this miner another --device, or move what shares the GPU, such as a validator"
                detail = f"{self.device} is out of memory: {remedy}"
            if not out_of_memory(error):
                raise Refused(Reason.COMPUTE_FAILED, detail) from error
            release_after(error, self.device)
            raise Refused(Reason.COMPUTE_FAILED, detail, public=PublicDetail.OUT_OF_MEMORY) from error

    def model_with(self, shape: ModelShape, weights: FlatState) -> Network:
        """Return the model on the device, bound to these weights."""
        kept = self.model
        weights = weights.to(self.device)
        if kept.network is None or kept.network.shape != shape:
            try:
                kept.network = build_network(shape, weights)
            except DeviceError:
                raise
            except SetupError as error:  # the miner goes on, since it may have other validators
                raise Refused(Reason.UNSUPPORTED_MODEL, str(error), public=PublicDetail.CANNOT_BUILD) from error
        # binding takes milliseconds, in which a GPU is idle; a plugin may have changed the parameters
        bound = kept.network.weights is weights and (kept.untouched or isinstance(self.strategy, Exact))
        return kept.network if bound else kept.network.bind(weights)
