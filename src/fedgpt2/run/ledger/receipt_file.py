"""Read the file in which a miner stores its receipts, and compare them with the records of the rounds."""

from collections import defaultdict
from collections.abc import Iterable
from itertools import product

from fedgpt2.config import path_of
from fedgpt2.errors import ProtocolError, Refused, RunDirectoryError, UsageError
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import Envelope, Receipt, decode
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.types import Hotkey

_OF_ROUND = ("status", "tokens", "weight")
_OF_RANKING = ("score", "rating")  # each validator of a run has its own


def read_receipts(file: str, run_id: str) -> list[Receipt]:
    """Return the receipts of a run from a miner's receipts.jsonl, after checking their signatures.

    Raises UsageError if the file cannot be read, has a line that is no signed receipt, or no receipt of this run.
    """
    try:
        lines = path_of("--receipts", file).read_bytes().splitlines()
    except OSError as error:
        raise UsageError(f"--receipts {file}: {error.strerror or error}") from error
    receipts = []
    for number, line in enumerate(lines, 1):
        try:
            receipt = open_envelope(decode(line, Envelope), "receipt", Receipt, signer=None)
        except (ProtocolError, Refused) as error:
            raise UsageError(f"--receipts {file}: line {number} is not a signed receipt: {error}") from error
        if receipt.run_id == run_id:
            receipts.append(receipt)
    if not receipts:
        raise UsageError(f"--receipts {file}: no receipt of this run among {len(lines)} lines")
    return receipts


def compare(ledger: Ledger, receipts: Iterable[Receipt]) -> int:
    """Compare receipts with the records; return how many are of rounds that the validator discarded and ran again.

    Raises RunDirectoryError for a receipt that states another result than the record.
    """
    by_round: dict[int, dict[str, Receipt]] = defaultdict(dict)
    for receipt in receipts:
        by_round[receipt.round][receipt.work_id] = receipt
    discarded, heads = sum(map(len, by_round.values())), ledger.heads() if by_round else {}
    others = ledger.statements.foreign_heads() if by_round else set()
    for record in ledger.records() if by_round else ():
        made = receipts_of(record, "", Hotkey(""), heads[record.round])
        for one, given in product(made, by_round[record.round].values()):
            if _same_order(given, one):
                discarded -= 1
                own = given.ledger_head not in others
                if any(getattr(given, name) != getattr(one, name) for name in (*_OF_ROUND, *_OF_RANKING * own)):
                    raise RunDirectoryError(f"the receipt for round {one.round} states another result than the ledger")
    return discarded


def of_other_ledgers(ledger: Ledger, receipts: Iterable[Receipt]) -> int:
    """Count the receipts whose head is not in this ledger's hash chain, but one that it has noted as a leader's."""
    others = ledger.statements.foreign_heads()
    return sum(receipt.ledger_head in others for receipt in receipts)


def _same_order(given: Receipt, made: Receipt) -> bool:
    if made.work_id:
        return given.work_id == made.work_id
    return (given.ledger_head, given.receiver) == (made.ledger_head, made.receiver)  # a migrated round has no work ids
