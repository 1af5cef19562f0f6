"""The two ways in which others take part in a round: as the `Role` that decides, or as a `RoundListener`."""

from collections.abc import Callable, Sequence
from typing import Protocol

from torch import Tensor

from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import WorkId
from fedgpt2.validator.aggregation.interface import Terms
from fedgpt2.validator.round_state import Aggregated, Decided, RoundState, Stepped
from fedgpt2.validator.step.admission import AdmissionResult

Stated = tuple[Signed, Sequence[WorkId]]
"""What a leader has signed of a round, and the earlier orders whose receipts it has delivered."""


class Role(Protocol):
    """What a leader and a follower do differently in one round. `round` calls the methods in this order."""

    now: RoundState
    aggregate: Tensor  # gets the aggregate that this validator forms, fp32 [d]
    must_save: bool  # whether the round needs a checkpoint, even if none is due
    stated: Stated | None  # by the leader; None if this validator leads

    async def collect(self) -> list[OrderResult]:
        """Return the result of each order of the round."""

    async def admit(self, received: Sequence[OrderResult]) -> list[AdmissionResult]:
        """Check the contributions."""

    def terms(self, results: Sequence[AdmissionResult]) -> Terms:
        """Return the aggregation rule of the round, and how many hostile contributions it must tolerate."""

    async def choose_step(self, aggregated: Aggregated) -> Decided:
        """Decide whether the round has a step, and its learning rate. The weights stay as they are."""

    async def take_step(self, decided: Decided) -> Stepped:
        """Change the weights, and write the first part of the round's record."""

    async def conclude(self, decided: Decided, record: RoundRecord) -> RoundRecord:
        """Do what must precede the checkpoint; return the audited `record` with what only this role knows."""

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """Send the receipts of the committed round, if that is this role's task."""


class RoundListener:
    """Is told of the rounds that a validator leads, in the order of these methods. This one does nothing."""

    def received(self, results: Sequence[OrderResult]) -> None:
        """The answers are in; admission will decode their bodies in place. Called in a thread."""

    async def before_step(self) -> None:
        """The step is chosen, and waits for this."""

    def stepped(self) -> None:
        """The weights are new; the next round waits for this. Called in a thread."""

    async def publish(self, stepped: Stepped, delivered: Sequence[WorkId]) -> Signed | None:
        """The round has its record, before any audit; return what was signed of it. See `Stated` for `delivered`."""
        return None

    def committed(self, number: int, deliver: Callable[[], None]) -> None:
        """Round `number` is in the ledger; call `deliver` as soon as its receipts may leave."""
        deliver()

    async def finish(self) -> None:
        """The run is over."""
