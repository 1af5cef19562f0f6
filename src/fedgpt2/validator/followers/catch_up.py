"""Bring a follower's ledger to the leader's: find the last round that both have, and read the later ones.

The added rounds are the leader's word. Their audits are left out, so that a follower pays only by its own.
"""

from collections.abc import Awaitable, Callable

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.errors import PeerError
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.following import PastRound, statement_digest
from fedgpt2.protocol.messages import Envelope, decode
from fedgpt2.protocol.round_record import RoundRecord, decode_record
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import Hotkey
from fedgpt2.validator.followers.client import Leader, OutOfStepError
from fedgpt2.validator.ranking.table import no_evidence


async def common_round(leader: Leader, ledger: Ledger, compare: Callable[[Envelope], Awaitable[None]]) -> int:
    """Return the last round that both ledgers have alike; `compare` gets the leader's statement of each that is tried.

    Raises OutOfStepError if the leader's history is invalid.
    """
    alike, most = 0, min(await off_loop(ledger.last_round), (await leader.history(0, 0)).last)
    number = most
    while alike < most:
        found = (await leader.history(number - 1, 1)).rounds
        if not found:
            raise OutOfStepError(f"it no longer has round {number}")
        _, signed = _read(found[0], number)
        if signed.statement:
            await compare(signed.statement)
        ours = await off_loop(ledger.statements.of, number)
        same = ours.head == signed.head and _digest(ours) == _digest(signed)
        alike, most = (number, most) if same else (alike, number - 1)
        number = (alike + most + 1) // 2
    return alike


def _digest(signed: Signed) -> str | None:
    return statement_digest(signed.statement) if signed.statement else None


def next_past_round(past: PastRound, ledger: Ledger, settings: Ranking) -> tuple[RoundRecord, RoundRecord, Signed]:
    """Read a round of the leader's history; return its record, the same without audits, and its statement. Blocking.

    Raises OutOfStepError unless it continues the `ledger`. `settings`: of the follower's own ranking.
    """
    last = ledger.last_round()
    record, signed = _read(past, last + 1)
    if last and record.parent != ledger.model_after(last):
        raise OutOfStepError("its history has changed")
    unaudited = msgspec.structs.replace(no_evidence(settings), period=record.evidence.period)
    return record, msgspec.structs.replace(record, evidence=unaudited), signed


def ended_checks(record: RoundRecord) -> set[Hotkey]:
    """Return the miners whose exact checks a round has settled or replaced."""
    settled = {opening.hotkey for opening in record.evidence.openings or ()}
    return settled | {draw.hotkey for draw in record.evidence.draws or ()}


def take_slots(ledger: Ledger, record: RoundRecord) -> None:
    """Give the miners the slots that they had in the leader's round. Blocking."""
    ledger.renew_leases({miner.hotkey: miner.slot for miner in record.miners}, record.round)


def _read(past: PastRound, number: int) -> tuple[RoundRecord, Signed]:
    try:
        record, statement = decode_record(past.record), decode(past.statement, Envelope) if past.statement else None
    except (PeerError, msgspec.DecodeError, UnicodeError) as error:
        raise OutOfStepError(f"its round {number} cannot be read: {error}") from error
    if record.round != number:
        raise OutOfStepError(f"it sends round {record.round} for round {number}")
    return record, Signed(record.term or 0, past.ledger_head, statement)
