"""The validation losses that were measured when a run was stopped. Blocking.

The record of the last round is already committed by then, so the ledger keeps these losses beside the records. Such a
loss is that of the averaged weights if the run had come to prefer them.
"""

from collections.abc import Iterator

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger

_STOP_LOSSES = "stop_losses"  # JSON: round -> the digest of its weights, and their loss


def read_stop_losses(ledger: Ledger) -> dict[int, float]:
    """Return the losses by round, without those of rounds that were discarded since. Raises RunDirectoryError."""
    try:
        stored = msgspec.json.decode(ledger.meta(_STOP_LOSSES) or "{}", type=dict[int, tuple[str, float]])
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's {_STOP_LOSSES} are damaged: {error}") from error
    last = ledger.last_round()
    return {at: loss for at, (model, loss) in stored.items() if at <= last and model == ledger.model_after(at)}


def store_stop_loss(ledger: Ledger, number: int, loss: float) -> None:
    """Store the validation loss of the weights after round `number`."""
    losses = read_stop_losses(ledger) | {number: loss}
    stored = {at: (ledger.model_after(at), value) for at, value in losses.items()}
    ledger.set_meta({_STOP_LOSSES: msgspec.json.encode(stored).decode()})


def records_with_stop_losses(ledger: Ledger) -> Iterator[RoundRecord]:
    """Yield the records of all rounds for a chart: a loss that was measured at a stop is its round's `val_loss`."""
    losses = read_stop_losses(ledger)
    for record in ledger.records():
        yield msgspec.structs.replace(record, val_loss=losses[record.round]) if record.round in losses else record
