"""The parts of a running validator. The round and its roles use them; the steps of a round get values."""

import gc
from dataclasses import dataclass, field

import torch

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop
from fedgpt2.model.hardware import release_memory
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.reporting.ledger.stored_end import EndCause
from fedgpt2.validator.audit.exact.open_checks import OpenChecks
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.round_plan import Outlook
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.roles import RoundListener
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.run.summary import RankingState
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.step.training import Training


class Buffers:
    """Holds the `Training`, whose memory is freed for another kind of round, and for the export."""

    def __init__(self, training: Training) -> None:
        self.training = training

    def free(self, device: torch.device) -> None:
        """Drop the training, and return its memory on `device`. Blocking. Nobody else may refer to it."""
        del self.training
        gc.collect()
        release_memory(device)


@dataclass
class Ending:
    """Why the run ends, once it does. A further round is then its closing one."""

    cause: EndCause | None = None
    has_given_up: bool = False  # whether a machine that the run cannot do without has stayed away for too long

    def begin(self, cause: EndCause) -> None:
        """Note the cause."""
        self.cause = cause

    def give_up(self) -> None:
        """Note that the run stops because it has waited in vain."""
        self.has_given_up = True


@dataclass(frozen=True)
class RunContext:
    """The parts of a running validator. Each is built once, and keeps its own state."""

    config: ValidatorConfig
    directory: RunDirectory
    buffers: Buffers
    corpus: DataSet
    orders: OrderBook
    collector: Collector
    report: Batch  # held-out windows on which val_loss is measured; none if sites measure it
    stop: Stop = field(default_factory=Stop)
    membership: Membership = field(default_factory=Membership)
    workload: Workload = field(default_factory=Workload)
    gain: GainMeter = field(default_factory=GainMeter)
    ranking: RankingState = field(default_factory=RankingState)
    outlook: Outlook = field(default_factory=Outlook)
    ending: Ending = field(default_factory=Ending)
    mirror: Mirror | None = None  # copies of the weights for the miners
    timed: bool = True  # whether the miners' times count; simulated miners share one machine
    listener: RoundListener = field(default_factory=RoundListener)
    speculator: Speculator | None = None  # None: no miner shares memory with this validator
    first_pass: int = 0  # tokens of an epoch, with direct rounds or `--run.patience`; see `evaluation_due`

    @property
    def training(self) -> Training:
        """The weights and the optimizer. Keep no reference to them from one round to the next."""
        return self.buffers.training

    @property
    def checks(self) -> OpenChecks:
        """The exact checks of streaming miners, which each checkpoint saves."""
        return self.directory.checks
