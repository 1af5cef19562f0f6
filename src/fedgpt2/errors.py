"""The exceptions of this package.

    FedGPT2Error                      its text is one line for the user; exit code 1
    ├── UsageError                    exit code 2
    ├── SetupError                    this machine cannot start or continue the run
    │   ├── BaseModelError
    │   │   ├── BaseUnavailableError
    │   │   └── WrongBaseError
    │   ├── DeviceError
    │   ├── PortInUseError
    │   ├── CorpusError
    │   │   ├── ChatTemplateError
    │   │   ├── ConversationsError
    │   │   ├── EmptyShareError
    │   │   └── UnreadableTextError
    │   │       └── TooSmallError
    │   ├── RunDirectoryError
    │   │   └── CheckpointError
    │   │       └── OtherOptimizerError
    │   ├── DiskFullError
    │   └── NoMinersError
    ├── ChainError                    a blockchain did not answer, or refused a request
    │   └── TooEarlyError
    └── PeerError                     a failure between two machines; has a Reason and the side at fault
        ├── ProtocolError
        ├── Refused
        │   └── MinerFault            the miner signed a faulty answer
        └── NetworkError

A `Reason` is a word of the wire protocol (docs/protocol.md lists them). Only a `MinerFault` counts against a miner,
because it is about something that the miner signed. The network may have caused or changed anything else
(docs/protocol.md, "Whose fault a failure is").
"""

from collections.abc import Sequence
from enum import StrEnum
from typing import NamedTuple

from fedgpt2.terminal import escaped

__all__ = [
    "LINE_LENGTH",
    "BaseModelError",
    "BaseUnavailableError",
    "ChainError",
    "ChatTemplateError",
    "CheckpointError",
    "ConversationsError",
    "CorpusError",
    "Culprit",
    "DeviceError",
    "DiskFullError",
    "EmptyShareError",
    "FedGPT2Error",
    "MinerFault",
    "NetworkError",
    "NoMinersError",
    "OtherOptimizerError",
    "PeerError",
    "PortInUseError",
    "ProtocolError",
    "Reason",
    "Refused",
    "Remedy",
    "RunDirectoryError",
    "SetupError",
    "TokenizerError",
    "TooEarlyError",
    "TooSmallError",
    "UnreadableTextError",
    "UsageError",
    "WrongBaseError",
    "printable",
]

LINE_LENGTH = 500  # maximum length of the field `detail` in messages, in characters


class Culprit(StrEnum):
    """The side at fault for a failure."""

    MINER = "MINER"
    VALIDATOR = "VALIDATOR"
    NETWORK = "NETWORK"


class Reason(StrEnum):
    """Why something was refused or failed; docs/protocol.md explains each. Messages and ledger contain these values."""

    # about an HTTP request
    BAD_MESSAGE = "bad_message"
    BAD_SIGNATURE = "bad_signature"
    UNKNOWN_CALLER = "unknown_caller"
    WRONG_RECEIVER = "wrong_receiver"
    REPLAY = "replay"
    STALE_REQUEST = "stale_request"
    FORWARDED = "forwarded"
    # about an order (a request for a gradient); the miner states these reasons
    STALE_ORDER = "stale_order"
    STALE_TERM = "stale_term"
    BUSY = "busy"
    UNSUPPORTED_VERSION = "unsupported_version"
    UNSUPPORTED_STRATEGY = "unsupported_strategy"
    UNSUPPORTED_CODEC = "unsupported_codec"
    UNSUPPORTED_MODEL = "unsupported_model"
    NO_BASE = "no_base"
    WRONG_MANIFEST = "wrong_manifest"
    WRONG_ASSIGNMENT = "wrong_assignment"
    WRONG_STATE = "wrong_state"
    UNKNOWN_WORK = "unknown_work"
    CANCELLED = "cancelled"
    DATA_UNAVAILABLE = "data_unavailable"
    COMPUTE_FAILED = "compute_failed"
    # about a blob: the bytes of weights, of a gradient, or of the manifest, which describes the text
    UNKNOWN_BLOB = "unknown_blob"
    WRONG_LENGTH = "wrong_length"
    TOO_LARGE = "too_large"
    DIGEST_MISMATCH = "digest_mismatch"
    # about a contribution (a miner's answer to an order); the validator states these reasons
    KEY_CHANGED = "key_changed"
    DUPLICATE_HOTKEY = "duplicate_hotkey"
    WRONG_ORDER = "wrong_order"
    WRONG_PARENT = "wrong_parent"
    WRONG_NAMES = "wrong_names"
    WRONG_SHAPE = "wrong_shape"
    WRONG_DTYPE = "wrong_dtype"
    NON_FINITE = "non_finite"
    NORM_BOUND = "norm_bound"
    DUPLICATE = "duplicate"
    LATE = "late"
    # about the network
    UNREACHABLE = "unreachable"
    TIMED_OUT = "timed_out"
    CUT_OFF = "cut_off"

    @property
    def culprit(self) -> Culprit:
        """The side usually at fault. But miners are blamed only for what they signed (`contribution_checks`)."""
        return _CULPRITS.get(self, Culprit.MINER)


_CULPRITS = {
    # For these reasons a miner refuses a request, an order or weights; the validator that sent them is at fault.
    # For reasons that are not in this table, it is the miner.
    **dict.fromkeys(
        (
            Reason.BAD_MESSAGE,
            Reason.UNKNOWN_CALLER,
            Reason.WRONG_RECEIVER,
            Reason.REPLAY,
            Reason.STALE_REQUEST,
            Reason.STALE_ORDER,
            Reason.STALE_TERM,
            Reason.UNSUPPORTED_VERSION,
            Reason.WRONG_ASSIGNMENT,
            Reason.WRONG_STATE,
            Reason.CANCELLED,
        ),
        Culprit.VALIDATOR,
    ),
    **dict.fromkeys((Reason.FORWARDED, Reason.UNREACHABLE, Reason.TIMED_OUT, Reason.CUT_OFF), Culprit.NETWORK),
}


class FedGPT2Error(Exception):
    """Base of all exceptions; its text is one line for the user."""

    exit_code = 1
    public: StrEnum | None = None  # what a miner tells a validator instead of the text; see `protocol.public_detail`

    def __str__(self) -> str:
        # Messages quote the names of files and columns, and reach a terminal in many ways, also in a traceback.
        return escaped(super().__str__(), keep="\n\t")


class UsageError(FedGPT2Error):
    """The command line, a setting or a wallet is invalid or missing."""

    exit_code = 2


class SetupError(FedGPT2Error):
    """This machine cannot start or continue the run."""


class BaseModelError(SetupError):
    """This machine cannot use the frozen base of a LoRA run. A follower also sends the text to its leader."""

    def __init__(self, *args: object, public: StrEnum | None = None) -> None:
        super().__init__(*args)
        self.public = public


class BaseUnavailableError(BaseModelError):
    """The hub does not give a base: it is local, private or gated, or the hub cannot be reached."""


class WrongBaseError(BaseModelError):
    """The files of a base are not those that the run names; fetching them again would not help."""


class DeviceError(SetupError):
    """This machine lacks the requested PyTorch device, the device has failed, or the machine is big-endian."""


class PortInUseError(SetupError):
    """Another program listens on the port."""


class CorpusError(SetupError):
    """The text of a run, its description (the manifest) or the tokenizer data is unreachable, invalid or too small."""


class TokenizerError(CorpusError):
    """A tokeniser is invalid, too large, or takes too much time or memory."""


class ChatTemplateError(CorpusError):
    """A chat template is invalid, rejects a conversation, or takes too much time or memory."""


class EmptyShareError(CorpusError):
    """The pages of text assigned to a miner yield no training window in this round."""


class ConversationsError(CorpusError):
    """A text has conversations, and is read without a chat template."""


class Remedy(NamedTuple):
    """A value of a `--data.*` setting that may help with a file."""

    setting: str
    value: str
    wording: str  # of the advice, with {} for flag and value
    further: tuple[tuple[str, str], ...] = ()  # the settings and values that go with it

    @property
    def settings(self) -> dict[str, str]:
        """All its settings, with their values."""
        return {self.setting: self.value, **dict(self.further)}


class UnreadableTextError(CorpusError):
    """A file or a part of it cannot be used: it is damaged, too large or not text, or lacks the text column."""

    def __init__(self, message: str, *, remedies: Sequence[Remedy] = ()) -> None:
        """`remedies`: the likeliest first; `data.preparation.spool` adds those to the message that work."""
        super().__init__(message)
        self.remedies = remedies


class TooSmallError(UnreadableTextError):
    """A data set is too small to hold some of it out, or to fill a sequence."""


class RunDirectoryError(SetupError):
    """The run directory belongs to another run, is in use or damaged, or cannot be read or written."""


class CheckpointError(RunDirectoryError):
    """A checkpoint is missing, corrupt, or of another model, run or round."""


class OtherOptimizerError(CheckpointError):
    """A checkpoint is intact, but its optimizer state does not fit the settings."""


class DiskFullError(SetupError):
    """A write failed for lack of space; what was stored before is intact."""


class NoMinersError(SetupError):
    """Too few miners can take part."""


class NothingLearntError(FedGPT2Error):
    """A run has reached its end, and its model is no better than at its start. Its directory is intact."""


class ChainError(FedGPT2Error):
    """The blockchain did not answer, refused a request, or does not know this program's hotkey."""


class TooEarlyError(ChainError):
    """The chain allows this request only after more time has passed since the last one."""


class PeerError(FedGPT2Error):
    """An exchange between validator and miner failed, or one side sent something that the other refuses."""

    def __init__(
        self, reason: Reason, detail: str = "", culprit: Culprit | None = None, *, public: StrEnum | None = None
    ) -> None:
        """`detail` may contain text of the other machine. `culprit`: the side at fault, by default `reason.culprit`.

        `public`: the `PublicDetail` that a miner sends in place of `detail`; by default, that of the reason.
        """
        self.public = public
        self.reason = reason
        self.detail = printable(detail)
        super().__init__(f"{reason.value}: {self.detail}" if self.detail else reason.value)
        self.culprit = culprit or reason.culprit


class ProtocolError(PeerError):
    """A message or body breaks the protocol."""

    def __init__(self, detail: str, reason: Reason = Reason.BAD_MESSAGE) -> None:
        super().__init__(reason, detail, Culprit.MINER)


class Refused(PeerError):
    """A request, message or body was not accepted."""


class MinerFault(Refused):
    """The miner signed an answer that breaks the rules of the order, or that says that the work failed."""

    def __init__(self, reason: Reason, detail: str = "") -> None:
        super().__init__(reason, detail, Culprit.MINER)


class NetworkError(PeerError):
    """The other machine is unreachable or too slow, or the connection broke."""


def printable(text: str) -> str:
    """Make untrusted `text` safe to encode, store and print; returns at most LINE_LENGTH characters.

    Control characters, lone surrogates (aiohttp and `json` produce them) and other unprintable ones become U+FFFD.
    This is for what peers send. It cuts the text and replaces no-break spaces, so it would break an advised command;
    users' own text and a model's answers go through `terminal.escaped`.
    """
    return "".join(character if character.isprintable() else "\ufffd" for character in text[:LINE_LENGTH])
