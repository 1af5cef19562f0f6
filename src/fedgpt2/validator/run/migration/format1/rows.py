"""The body of a round's entry in format 1, as far as today's record needs it."""

from msgspec import Struct

from fedgpt2.protocol.round_record import BaselineVector, Bytes, GateRecord, PhaseSeconds, Status
from fedgpt2.types import Digest, Hotkey

__all__ = ["Row", "RowAudit", "RowMiner", "RowOrder", "RowProducts", "RowRule"]


class RowRule(Struct, frozen=True):
    """The ranking settings."""

    tokens: int  # 0: nobody is scored
    sample: int  # miners audited per round
    audit: int  # tokens of an audit; 0: no audits
    score: str  # only "proven" uses the audits
    smooth: int  # above 1, places follow from averages of the scores
    mu: float
    sigma: float
    tau: float
    memory: int
    clean_rounds: int
    power: float


class RowOrder(Struct, frozen=True):
    """A miner in the evidence."""

    hotkey: Hotkey
    digest: Digest | None
    tokens: int  # assigned, even if the gradient was not admitted
    committed: float | None


class RowProducts(Struct, frozen=True):
    """Inner products; the baseline vectors were called free."""

    miners: tuple[Hotkey, ...]
    free: tuple[BaselineVector, ...]
    gradient_norm: float
    gradient: tuple[float, ...]
    gradient_free: tuple[float, ...]
    contributions_free: tuple[tuple[float, ...], ...]
    free_gram: tuple[tuple[float, ...], ...]


class RowAudit(Struct, frozen=True):
    """The loss on a miner's own text `before` and `after` a step of `length` along its gradient."""

    hotkey: Hotkey
    windows: tuple[int, ...]
    start: int
    before: float
    after: float
    length: float


class RowEvidence(Struct, frozen=True):
    """The inputs of the ranking."""

    revision: int
    rule: RowRule
    picks: tuple[tuple[int, int], ...]
    miners: tuple[RowOrder, ...]
    products: RowProducts | None
    audits: tuple[RowAudit, ...]


class RowMiner(Struct, frozen=True):
    """A miner's result. All fields have the same name and meaning in `MinerRecord`."""

    hotkey: Hotkey
    axon: str
    status: Status
    fault: str | None
    reason: str | None
    detail: str | None
    claimed_loss: float | None
    seconds: float
    bytes_down: int
    bytes_up: int
    norm: float | None
    weight: float
    cluster: int | None
    rank: int
    score: float | None
    rating: float
    sigma: float
    pay: float
    verdict: str


class Row(Struct, frozen=True):
    """A round. Except for `miners` and `evidence`, the fields have the same name and meaning in `RoundRecord`."""

    round: int
    parent: Digest
    model: Digest
    applied: bool
    reason: str | None
    train_loss: float
    val_loss: float | None
    lr: float
    norm: float | None
    rule: str
    f: int
    gate: GateRecord | None
    tokens: int
    seconds: PhaseSeconds
    bytes: Bytes
    miners: tuple[RowMiner, ...]
    evidence: RowEvidence
    initial_val_loss: float | None = None
