"""The parts of a running validator, for the loop, the modes, and the pages of a round.

Everything below these gets the few parts that it uses; the last properties of `RunContext` put those together. Nobody
assigns through the context: a part that changes has a method for that.
"""

import contextlib
from dataclasses import dataclass, field

from fedgpt2.batch import Batch
from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.run.directory import RunDirectory
from fedgpt2.validator.audit.open_checks import OpenChecks
from fedgpt2.validator.audit.stored_checks import KeptChecks
from fedgpt2.validator.end_state import Ending
from fedgpt2.validator.exact_checks import ExactChecker
from fedgpt2.validator.miner_knowledge import Knowledge, RankingState, read_rounds
from fedgpt2.validator.miner_selection import Selector
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.mode_policy import Policy
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.round_plan import Outlook
from fedgpt2.validator.plan.schedule import Position, evaluation_due, lengthened
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.table import doubts_in, pays_by_period
from fedgpt2.validator.round_commit import Recorder
from fedgpt2.validator.round_planner import Planner
from fedgpt2.validator.round_roles import RoundListener
from fedgpt2.validator.state_uploads import StateUploads
from fedgpt2.validator.step.training_state import Buffers, Training
from fedgpt2.validator.validation_loss import ValidationLoss

_CHECKED = Policy()


@dataclass(frozen=True, kw_only=True)
class RunContext:
    """The parts of a running validator. Each is built once, and keeps its own state."""

    config: ValidatorConfig
    directory: RunDirectory
    buffers: Buffers
    corpus: DataSet
    orders: OrderBook
    collector: Collector
    report: Batch  # held-out windows on which val_loss is measured; none if sites measure it
    kept_checks: KeptChecks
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
    first_pass: int = 0  # tokens of an epoch, if evaluations follow it; see `evaluation_due`
    policy: Policy = field(default_factory=Policy)

    @property
    def lengthened(self) -> ValidatorConfig:
        """The settings, with the end that the last plan has given the run."""
        return lengthened(self.config, self.workload.lengthening)

    @property
    def training(self) -> Training:
        """The weights and the optimizer.

        Keep no reference to them or their tensors beyond a round: `train` frees them when a friend joins or leaves, and
        before its export. The same holds for `checker` and `validation`. What lives longer holds `buffers`.
        """
        return self.buffers.training

    @property
    def checks(self) -> OpenChecks:
        """The exact checks of streaming miners, which each checkpoint saves."""
        return self.kept_checks.open

    def is_evaluated(self, at: Position) -> bool:
        """Whether the validator measures the validation loss after the round `at`, the last one that was noted."""
        machines = 1 if self.training.is_direct else max(1, len(self.workload.current))
        return len(self.report) > 0 and evaluation_due(self.lengthened, at, self.first_pass, machines)

    @property
    def known(self) -> Knowledge:
        """What follows from the records of the rounds."""
        return Knowledge(membership=self.membership, workload=self.workload, gain=self.gain, ranking=self.ranking)

    @property
    def planner(self) -> Planner:
        """Selects the miners of a round, and plans it."""
        ledger = self.directory.ledger
        selector = Selector(
            config=self.config, corpus=self.corpus, ledger=ledger, known=self.known, buffers=self.buffers
        )
        return Planner(
            config=self.config,
            corpus=self.corpus,
            ledger=ledger,
            workload=self.workload,
            outlook=self.outlook,
            ending=self.ending,
            selector=selector,
            timed=self.timed,
            may_lengthen=self.policy.may_lengthen,
        )

    @property
    def uploads(self) -> StateUploads:
        """Fetches the states for exact checks."""
        return StateUploads(checks=self.checks, files=self.kept_checks.files, collector=self.collector)

    @property
    def checker(self) -> ExactChecker:
        """Settles the exact checks."""
        return ExactChecker(
            checks=self.checks,
            files=self.kept_checks.files,
            take=self.directory.buffers.take,
            training=self.training,
            corpus=self.corpus,
        )

    @property
    def validation(self) -> ValidationLoss:
        """Measures the validation loss."""
        return ValidationLoss(config=self.config, training=self.training, corpus=self.corpus, report=self.report)

    @property
    def recorder(self) -> Recorder:
        """Ranks and commits a round."""
        keep = self.config.checkpoint.keep
        return Recorder(directory=self.directory, known=self.known, keep=keep, sender=self.orders.signer.hotkey)


def build_context(
    config: ValidatorConfig,
    *,
    directory: RunDirectory,
    buffers: Buffers,
    corpus: DataSet,
    signer: Signer,
    collector: Collector,
    report: Batch,
    stop: Stop,
    term: Term = NO_TERM,
    timed: bool = True,
    policy: Policy = _CHECKED,
) -> RunContext:
    """Build the `RunContext`, the parts that all rounds use. Blocking: it reads the last rounds of a resumed run."""
    orders = OrderBook(config, corpus, signer, directory.run_id, term)
    with contextlib.closing(directory.ledger.reader()) as ledger:
        known = read_rounds(config, ledger, timed=timed, direct=policy.trains_alone)
    if isinstance(corpus, Corpus):
        known.workload.deck = corpus.usable(known.workload.deck)
    kept_checks = KeptChecks(directory)
    if pays_by_period(config.ranking):
        kept_checks.restore(doubts_in(known.ranking.table).open_checks, signer.hotkey)
    follows_epoch = (config.run.patience or policy.evaluates_first_epoch) and len(report)
    return RunContext(
        config=config,
        directory=directory,
        buffers=buffers,
        corpus=corpus,
        orders=orders,
        collector=collector,
        report=report,
        kept_checks=kept_checks,
        stop=stop,
        membership=known.membership,
        workload=known.workload,
        gain=known.gain,
        ranking=known.ranking,
        timed=timed,
        first_pass=corpus.training_tokens() if follows_epoch else 0,
        policy=policy,
    )
