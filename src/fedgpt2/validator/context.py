"""The parts of a running validator. The round and its roles use them; the steps of a round get values."""

import math
from dataclasses import dataclass, field

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.reporting.ledger.stored_end import EndCause
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.exact.open_checks import OpenChecks
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.roles import RoundListener
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.run.summary import RankingState
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.step.training import Training

__all__ = ["RunContext"]


@dataclass
class RunContext:
    """The parts of a running validator. `direct.switch` may replace `training` between two rounds."""

    config: ValidatorConfig
    directory: RunDirectory
    training: Training
    corpus: DataSet
    orders: OrderBook
    collector: Collector
    report: Batch  # held-out windows on which val_loss is measured; none if sites measure it
    stop: Stop = field(default_factory=Stop)
    membership: Membership = field(default_factory=Membership)
    workload: Workload = field(default_factory=Workload)
    gain: GainMeter = field(default_factory=GainMeter)
    ranking: RankingState = field(default_factory=RankingState)
    mirror: Mirror | None = None  # copies of the weights for the miners
    timed: bool = True  # whether the miners' times count; simulated miners share one machine
    listener: RoundListener = field(default_factory=RoundListener)
    speculator: Speculator | None = None  # None: no miner shares memory with this validator
    waiting: dict[Hotkey, str] = field(default_factory=dict)  # the miners that wait while the run streams, and why
    first_pass: int = 0  # tokens of an epoch, with direct rounds or `--run.patience`; see `evaluation_due`
    checks: OpenChecks = field(default_factory=OpenChecks)  # the exact ones of streaming miners
    sampled_at: float = -math.inf  # when the model last wrote a text, by the monotonic clock
    outside: dict[Hotkey, float] = field(default_factory=dict)  # seconds; see `time_outside`
    parting: dict[Hotkey, str] = field(default_factory=dict)  # see `Plan.parting`, of the last round
    named_length: float = 1.0  # the factor on the run's length that the operator was last advised to give
    ending: EndCause | None = None  # once the run ends; a further round is then its closing one
