"""The parts of a running validator. The round and its roles use them; the steps of a round get values."""

from dataclasses import dataclass, field

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.event_loop import Stop
from fedgpt2.link.mirror import Mirror
from fedgpt2.plan.workload import Workload
from fedgpt2.ranking.table import Table
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.miners.suspension import Suspensions
from fedgpt2.validator.roles import RoundListener
from fedgpt2.validator.run.directory import RunDirectory
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.step.training import Training

__all__ = ["RankingState", "RunContext"]


@dataclass
class RankingState:
    """The ranking after the last round; each round replaces `table`."""

    table: Table = field(default_factory=Table)


@dataclass
class RunContext:
    """The parts of a running validator. `direct.switch` may replace `training` between two rounds."""

    config: ValidatorConfig
    directory: RunDirectory
    training: Training
    corpus: Corpus
    orders: OrderBook
    collector: Collector
    report: Batch  # held-out windows on which val_loss is measured
    stop: Stop = field(default_factory=Stop)
    suspensions: Suspensions = field(default_factory=Suspensions)
    workload: Workload = field(default_factory=Workload)
    ranking: RankingState = field(default_factory=RankingState)
    mirror: Mirror | None = None  # copies of the weights for the miners
    timed: bool = True  # whether the miners' times count; simulated miners share one machine
    listener: RoundListener = field(default_factory=RoundListener)
    speculator: Speculator | None = None  # None: no miner shares memory with this validator
