"""A miner's status in a round, in the words of the record, the live page and the receipts."""

from enum import StrEnum


class MinerStatus(StrEnum):
    """Whether a connected miner gets an order, whether the round waits for its answer, and how far it trusts that."""

    # no order
    LEFT_OUT = "left_out"
    SUSPENDED = "suspended"
    WAITING = "waiting"
    # an order, but the round does not rely on the answer
    JOINING = "joining"
    ON_TRIAL = "on_trial"
    UNSTEADY = "unsteady"
    # an order on which the round relies
    DISTRUSTED = "distrusted"
    ON_PROBATION = "on_probation"
    ACTIVE = "active"

    @property
    def words(self) -> str:
        """The status as people read it."""
        return self.replace("_", " ")

    @property
    def meaning(self) -> str:
        """Why a miner has this status, and what follows from it."""
        return _MEANINGS[self]


_MEANINGS = {
    MinerStatus.LEFT_OUT: "the run is faster without it, so it gets no work for a while",
    MinerStatus.SUSPENDED: "it was often late or missing, so it gets no orders for some rounds",
    MinerStatus.WAITING: "it gets no work until a slot with training data is free",
    MinerStatus.JOINING: "it is getting the weights, and the others train meanwhile",
    MinerStatus.ON_TRIAL: "it works beside the others for some rounds, and stays if it does good work",
    MinerStatus.UNSTEADY: "it was often late or missing, so the round does not wait long for it",
    MinerStatus.DISTRUSTED: "it failed its audits, so its gradient may be left out of the aggregate",
    MinerStatus.ON_PROBATION: "it has passed few audits so far, so its gradient is dropped if it is an outlier",
    MinerStatus.ACTIVE: "the round relies on it",
}
