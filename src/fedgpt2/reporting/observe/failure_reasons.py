"""What each reason for a miner's failure means, and what to do about it.

docs/protocol.md defines the reasons for the authors of programs.
"""

from collections.abc import Mapping
from typing import NamedTuple

from fedgpt2.errors import Reason, printable


class Explanation(NamedTuple):
    """What happened, and what to do about it: a sentence each, without a full stop at the end."""

    meaning: str
    remedy: str


_UPDATE = "update fedgpt2 on both machines"
_OWN_MINER = "if you wrote the miner's program, compare its messages with docs/protocol.md"
_NETWORK = "check the connection between the two machines; the validator retries by itself"

EXPLANATIONS: Mapping[Reason, Explanation] = {
    Reason.BAD_MESSAGE: Explanation("one side sent a message that the other cannot read", _UPDATE),
    Reason.BAD_SIGNATURE: Explanation("a signature does not belong to the stated hotkey", _OWN_MINER),
    Reason.UNKNOWN_CALLER: Explanation(
        "the miner does not work for this validator",
        "name the validator's hotkey (not its coldkey) in the miner's --axon.validators; if the miner connects itself, "
        "name its hotkey in the validator's --axons; on a subnet, the validator needs a validator permit",
    ),
    Reason.WRONG_RECEIVER: Explanation(
        "a message was meant for another hotkey", "check the hotkeys and addresses in --axons"
    ),
    Reason.REPLAY: Explanation("the same signed request arrived twice", "check for a proxy that repeats requests"),
    Reason.STALE_REQUEST: Explanation(
        "the clocks of the two machines differ too much", "set both clocks, for example with NTP"
    ),
    Reason.FORWARDED: Explanation(
        "a proxy stands between the two machines",
        "if it is yours, start the miner with --axon.proxies; if the miner connects itself, start the validator with "
        "--validator.proxies",
    ),
    Reason.STALE_ORDER: Explanation(
        "the miner has already seen a newer order of this run", "nothing: the validator sends a newer one"
    ),
    Reason.STALE_TERM: Explanation(
        "the miner works for the validator that has taken over this run",
        "nothing: this validator follows the new leader as soon as it learns of it",
    ),
    Reason.BUSY: Explanation(
        "the miner was busy with other runs until the deadline",
        "nothing: the validator retries; on a subnet, a validator with more stake is served more often",
    ),
    Reason.UNSUPPORTED_VERSION: Explanation("the two machines use different versions of the protocol", _UPDATE),
    Reason.UNSUPPORTED_STRATEGY: Explanation("the miner cannot compute what the order asks for", _UPDATE),
    Reason.UNSUPPORTED_CODEC: Explanation(
        "the miner does not know the encoding of the tensors",
        "update the miner, or start the validator with --codec.profile loopback",
    ),
    Reason.UNSUPPORTED_MODEL: Explanation(
        "the model is too large for the miner, or not the one that it accepts",
        "use a machine with more memory, or check the miner's --model.preset and --limits.model_parameters",
    ),
    Reason.NO_BASE: Explanation(
        "the miner has not loaded the base model, as after a restart",
        "wait: the validator offers it again",
    ),
    Reason.WRONG_MANIFEST: Explanation(
        "validator and miner have different data sets",
        "copy the data set to the miner and give both the same --data.source and settings for reading it, such as "
        "--data.column, --data.question and --data.answer, or start the validator with --data.share",
    ),
    Reason.WRONG_ASSIGNMENT: Explanation("the order names data that is not assigned to this miner", _UPDATE),
    Reason.WRONG_STATE: Explanation("the weights that arrived do not fit the model", _UPDATE),
    Reason.UNKNOWN_WORK: Explanation(
        "the miner does not know the order, perhaps because it was restarted", "nothing: it gets the next one"
    ),
    Reason.CANCELLED: Explanation(
        "the order was cancelled, because enough other miners had answered or the miner was leaving",
        "nothing: this is normal",
    ),
    Reason.DATA_UNAVAILABLE: Explanation(
        "the miner cannot read its data set",
        "check that the miner can reach its --data.source, or fill its cache with fedgpt2 data prefetch",
    ),
    Reason.COMPUTE_FAILED: Explanation(
        "the miner's computation failed", "see what the miner printed; often it ran out of memory"
    ),
    Reason.UNKNOWN_BLOB: Explanation("a transfer belonged to no current order", "nothing: the validator retries"),
    Reason.WRONG_LENGTH: Explanation("a transfer had another length than announced", _OWN_MINER),
    Reason.TOO_LARGE: Explanation("a message or body was larger than allowed", _OWN_MINER),
    Reason.DIGEST_MISMATCH: Explanation(
        "the data was corrupted in transit", "check the memory and disks of both machines"
    ),
    Reason.KEY_CHANGED: Explanation(
        "another hotkey than before answers at this address",
        "if this is right, name it: --axons HOTKEY@host:port (the hotkey, not the coldkey)",
    ),
    Reason.DUPLICATE_HOTKEY: Explanation(
        "this hotkey already takes part at another address", "give every miner a --wallet.hotkey of its own"
    ),
    Reason.WRONG_ORDER: Explanation("the gradient belongs to another order", _OWN_MINER),
    Reason.WRONG_PARENT: Explanation("the gradient was computed with old weights", _OWN_MINER),
    Reason.WRONG_NAMES: Explanation("the gradient has tensors with other names than the model", _OWN_MINER),
    Reason.WRONG_SHAPE: Explanation("the gradient has tensors of another shape than the model", _OWN_MINER),
    Reason.WRONG_DTYPE: Explanation("the gradient has another data type than agreed", _OWN_MINER),
    Reason.NON_FINITE: Explanation(
        "the gradient contains NaN or Inf", "try another precision on the miner: --gradient.precision fp32"
    ),
    Reason.NORM_BOUND: Explanation(
        "the norm of the gradient is above the limit", "check the validator's --limits.gradient_norm"
    ),
    Reason.DUPLICATE: Explanation("another miner sent exactly the same gradient", _OWN_MINER),
    Reason.LATE: Explanation(
        "the gradient arrived after the deadline",
        "use a faster device; if most miners are late, leave out --data.windows or raise --round.deadline",
    ),
    Reason.UNREACHABLE: Explanation(
        "there is no connection to the miner", "check that the miner runs, and that its port is open if it has one"
    ),
    Reason.TIMED_OUT: Explanation(
        "a transfer made no progress, or the weights did not arrive by the deadline",
        "check the connection; if it is slow, raise --round.deadline, or see docs/join.md",
    ),
    Reason.CUT_OFF: Explanation("the connection broke", _NETWORK),
}
"""One explanation for every `Reason`."""


def meaning_of(reason: str | None) -> str:
    """Return what a record's reason means; one of a later version stays as it is."""
    known = EXPLANATIONS[Reason(reason)] if reason and reason in EXPLANATIONS else None
    return known.meaning if known else printable(reason or "no reason")
