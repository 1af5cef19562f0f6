"""Find contradictions between messages that a leader has signed. Every function raises PeerError for a forged one."""

from fedgpt2.identity.signing import open_envelope
from fedgpt2.protocol.following import RoundStatement
from fedgpt2.protocol.messages import Envelope
from fedgpt2.validator.follow.signed_round import Finding

__all__ = ["two_records"]


def two_records(one: Envelope, other: Envelope, leader: str) -> Finding | None:
    """Return a finding if `leader` has signed two different statements for the same round, term and attempt."""
    first, second = (open_envelope(each, "round", RoundStatement, signer=leader) for each in (one, other))
    if first.place != second.place or one.payload == other.payload:
        return None
    return Finding("two_records", f"two statements of term {first.term} and attempt {first.attempt} differ")
