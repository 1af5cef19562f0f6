"""Compare what a leader has signed for different listeners. Every function raises PeerError for a forged message."""

from fedgpt2.errors import MinerFault, PeerError, Reason
from fedgpt2.network.link.contribution_checks import check_contribution
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.following import RoundStatement, Testimony
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import Contribution, Envelope, Failure, Order, Receipt
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.validator.followers.signed_round import Finding, SignedRound
from fedgpt2.validator.plan.workload import late_after

_RACES = (Reason.CANCELLED, Reason.LATE, Reason.TIMED_OUT)  # the last bytes may have been on their way


def two_records(one: Envelope, other: Envelope, leader: str) -> Finding | None:
    """Return a finding if `leader` has signed two different statements for the same round, term and attempt."""
    first, second = (open_envelope(each, "round", RoundStatement, signer=leader) for each in (one, other))
    if first.place != second.place or one.payload == other.payload:
        return None
    return Finding("two_records", f"two statements of term {first.term} and attempt {first.attempt} differ")


def other_receipt(statement: Envelope, order: Envelope, receipt: Envelope, leader: str) -> Finding | None:
    """Return a finding if the receipt for an order of the statement's round quotes another record."""
    stated = open_envelope(statement, "round", RoundStatement, signer=leader)
    given = open_envelope(receipt, "receipt", Receipt, signer=leader)
    if given.work_id != work_id(order.payload) or _place(order, leader) != stated.place:
        return None
    if (given.ledger_head, given.model) == (stated.ledger_head, stated.model):
        return None
    return Finding("two_records", f"the receipt of {given.receiver} quotes another record than the followers got")


def omission(signed: SignedRound, testimony: Testimony) -> Finding | None:
    """Return a suspicion if a miner says that it answered in time, and the round lacks its contribution.

    It is no proof: nobody but the two knows when the answer left, and whether it arrived.
    """
    leader, miner, answer = signed.statement.sender, _miner(signed, testimony), testimony.answer
    if answer is None or answer.kind != "contribution" or _place(testimony.order, leader) != signed.statement.place:
        return None
    if (miner and miner.admitted) or _has_failed(signed, testimony) or not _fits(testimony.order, answer, testimony):
        return None
    waited = miner.seconds if miner else signed.record.seconds.total
    if not testimony.sent and late_after(testimony.seconds) > waited:
        return None
    claim = "that the leader fetched its answer" if testimony.sent else f"that it answered in {testimony.seconds:.1f} s"
    stated = f"says {miner.reason} after {waited:.1f} s" if miner else "lacks its order"
    return Finding("left_out", f"{testimony.sender} says {claim}; the record {stated}", proof=False)


def is_plain(signed: SignedRound, testimony: Testimony) -> bool:
    """Whether an `omission` counts by itself; otherwise a slow link explains it, unless it happens again."""
    miner = _miner(signed, testimony)
    return testimony.sent and (miner is None or (miner.status == "failed" and miner.reason not in _RACES))


def _place(envelope: Envelope, leader: str) -> tuple[str, str, int, int, int]:
    order = open_envelope(envelope, "order", Order, signer=leader)
    return order.sender, order.run_id, order.term.number, order.attempt, order.round


def _miner(signed: SignedRound, testimony: Testimony) -> MinerRecord | None:
    return next((miner for miner in signed.record.miners if miner.hotkey == testimony.sender), None)


def _has_failed(signed: SignedRound, testimony: Testimony) -> bool:
    """Whether the leader shows a faulty answer of the miner, or a body, which the follower checks itself."""
    shown = next((each for each in signed.details.exchanges if each.order.payload == testimony.order.payload), None)
    if shown is None or shown.answer is None:
        return False
    try:
        if shown.answer.kind == "failure":
            failure = open_envelope(shown.answer, "failure", Failure, signer=testimony.sender)
            return failure.work_id == work_id(shown.order.payload) and failure.reason != Reason.CANCELLED
        return shown.received or not _fits(shown.order, shown.answer, testimony)
    except PeerError:  # the leader has forged it
        return False


def _fits(order: Envelope, answer: Envelope, testimony: Testimony) -> bool:
    """Whether the miner's contribution keeps the rules of the order. Raises PeerError if it answers another."""
    ordered = open_envelope(order, "order", Order, signer=None)
    contribution = open_envelope(answer, "contribution", Contribution, signer=testimony.sender)
    try:
        check_contribution(ordered, work_id(order.payload), contribution, ordered.caps.answer_bytes)
    except MinerFault:
        return False
    return True
