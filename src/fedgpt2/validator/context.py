"""The parts of a running validator. The round and its roles use them; the steps of a round get values."""

import contextlib
from dataclasses import dataclass, field

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leader_terms import NO_TERM, Term
from fedgpt2.run.directory import RunDirectory
from fedgpt2.validator.audit.open_checks import OpenChecks
from fedgpt2.validator.audit.stored_checks import KeptChecks
from fedgpt2.validator.end_state import Ending
from fedgpt2.validator.miner_knowledge import RankingState, read_rounds
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.round_plan import Outlook
from fedgpt2.validator.plan.schedule import lengthened
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.table import doubts_in, pays_by_period
from fedgpt2.validator.round_roles import RoundListener
from fedgpt2.validator.speculation import Speculator
from fedgpt2.validator.step.training_state import Buffers, Training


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
    kept_checks: KeptChecks = field(kw_only=True)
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
    def lengthened(self) -> ValidatorConfig:
        """The settings, with the end that the last plan has given the run."""
        return lengthened(self.config, self.workload.lengthening)

    @property
    def training(self) -> Training:
        """The weights and the optimizer. Keep no reference to them from one round to the next."""
        return self.buffers.training

    @property
    def checks(self) -> OpenChecks:
        """The exact checks of streaming miners, which each checkpoint saves."""
        return self.kept_checks.open


def build_context(
    config: ValidatorConfig,
    directory: RunDirectory,
    buffers: Buffers,
    corpus: DataSet,
    signer: Signer,
    collector: Collector,
    report: Batch,
    stop: Stop,
    term: Term = NO_TERM,
    *,
    timed: bool = True,
) -> RunContext:
    """Build the `RunContext`, the parts that all rounds use. Blocking: it reads the last rounds of a resumed run."""
    orders = OrderBook(config, corpus, signer, directory.run_id, term)
    with contextlib.closing(directory.ledger.reader()) as ledger:
        known = read_rounds(config, ledger, timed=timed, direct=directory.direct)
    if isinstance(corpus, Corpus):
        known.workload.deck = corpus.usable(known.workload.deck)
    kept_checks = KeptChecks(directory)
    if pays_by_period(config.ranking):
        kept_checks.restore(doubts_in(known.ranking.table).open_checks, signer.hotkey)
    first_pass = corpus.training_tokens() if (config.run.patience or directory.direct) and len(report) else 0
    parts = config, directory, buffers, corpus, orders, collector, report, stop
    return RunContext(*parts, *known, kept_checks=kept_checks, timed=timed, first_pass=first_pass)
