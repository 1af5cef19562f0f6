"""What a validator and a miner tell each other beside the work: news, the base model, and the miner's name."""

import unicodedata
from collections.abc import Iterable
from typing import Annotated, Literal

from blake3 import blake3
from msgspec import Meta, Struct

from fedgpt2.protocol.messages import PROTOCOL_VERSION, BlobRef, Hex64, Line, Message, Natural, Word
from fedgpt2.protocol.terms import MOST_VALIDATORS
from fedgpt2.types import AddedToken, Digest, ModelShape

NEWS_SECONDS = 5.0  # between two news of a running run
RunState = Literal["running", "stopped", "ended"]  # a stopped run may go on
_Role = Annotated[str, Meta(pattern="^[a-z]{1,16}_token\\Z")]  # becomes a key in the settings of a tokeniser


class FinalModel(Struct, frozen=True, kw_only=True):
    """The model that a run has made; its shape is that of the orders. The blobs have no header."""

    weights: BlobRef  # all tensors in fp32, in the order of the schema
    tokenizer: BlobRef | None = None  # a tokenizer.json; None: GPT-2's, with `added_tokens`
    end_of_text: Natural
    added_tokens: Annotated[tuple[AddedToken, ...], Meta(max_length=512)] = ()
    token_roles: Annotated[tuple[tuple[_Role, str], ...], Meta(max_length=64)] = ()
    usage: BlobRef | None = None  # JSON: shape, chat template, generation settings, further tokeniser files

    @property
    def blobs(self) -> tuple[BlobRef, ...]:
        """All that it names."""
        return tuple(blob for blob in (self.weights, self.tokenizer, self.usage) if blob)


class News(Struct, frozen=True, kw_only=True):
    """The state of a run, for one miner. Readers ignore unknown fields, because all this is only shown."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    sender: Word
    receiver: Word
    state: RunState
    round: Natural
    tokens: Natural  # trained so far
    progress: Annotated[float, Meta(ge=0, le=1)] | None = None  # None: the run has no fixed length
    val_loss: float | None = None  # the latest held-out loss, in nats per token
    verified_tokens: Natural | None = None  # of this miner in the whole run; None without audits
    place: Natural | None = None  # of this miner by these tokens, from 1
    miners: Natural = 0  # in the ranking
    title: Line = ""  # the model's name
    parameters: Natural = 0
    seconds_left: Natural | None = None
    stall: Line = ""  # says for how long no round has ended, if that is unusual
    share: Annotated[float, Meta(ge=0, le=1)] | None = None  # of this miner in the tokens that the last rounds used
    idle: Line = ""  # why this miner gets no orders
    speedup: float | None = None  # how many times as fast as one machine the group learns; see `Gain`
    token_factor: float = 1.0
    bytes_down: Natural = 0  # that this miner received in the last round
    bytes_up: Natural = 0
    model: FinalModel | None = None
    among_friends: bool = False  # whether screens speak of audits and pay only if there is a `concern`
    concern: Line = ""  # what was wrong with this miner's work in the last round
    own_losses: tuple[float, float] | None = None  # of a site, at home: when it joined, and with `model` or the latest
    awaited: Natural = 0  # sites that hold the run up, because they are away or have failed


# --- How a validator tells a miner or a follower where the frozen base of a LoRA run is.

PIECE_BYTES = 1 << 18  # of a shared base in one request; few, so that the rounds still get their turn on a home link

_NAME = "[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}"


def base_digest(files: Iterable[str]) -> Digest:
    """Return the digest of a base: BLAKE3 of the concatenated hex digests of its files."""
    return Digest(blake3("".join(files).encode()).hexdigest())


class BaseFile(Message, frozen=True, kw_only=True):
    """A file with weights, by its name at the top of the repository."""

    name: Annotated[str, Meta(pattern=f"^{_NAME}\\.safetensors\\Z")]
    length: Annotated[int, Meta(ge=1, le=2**53 - 1)]
    digest: Hex64


class BaseRef(Message, frozen=True, kw_only=True):
    """The files of a base, and the commit on the Hugging Face hub that has them, if there is one."""

    files: Annotated[tuple[BaseFile, ...], Meta(min_length=1, max_length=256)]
    repository: Annotated[str, Meta(pattern=f"^({_NAME}/{_NAME})?\\Z")] = ""
    revision: Annotated[str, Meta(pattern="^([0-9a-f]{40})?\\Z")] = ""

    def __post_init__(self) -> None:
        if bool(self.repository) != bool(self.revision):
            raise ValueError("repository and revision belong together")

    @property
    def digest(self) -> Digest:
        """The name of the base in a model's shape."""
        return base_digest(file.digest for file in self.files)

    @property
    def length(self) -> int:
        """The bytes of all files."""
        return sum(file.length for file in self.files)


class BaseOffer(Message, frozen=True, kw_only=True):
    """A request to get ready for orders with this `model`."""

    model: ModelShape
    seq_len: Natural  # of the run's longest sequence, which decides on the memory
    base: BaseRef
    shared: bool = False  # whether the validator sends the files if the hub does not
    successors: Annotated[tuple[Word, ...], Meta(max_length=MOST_VALIDATORS)] = ()  # may use what it has sent, too

    def __post_init__(self) -> None:
        if not self.model.lora or self.model.lora.base != self.base.digest:
            raise ValueError("the files are not those of model.lora.base")


class BaseStatus(Message, frozen=True, kw_only=True):
    """Response to an offer or a piece. `have` counts the bytes of all files in their order; `detail`: why it failed."""

    state: Literal["pending", "downloading", "wanted", "ready", "failed"]
    have: Natural = 0
    detail: Line = ""


# --- The name that a miner gives itself. It is a stranger's text, so only characters that are harmless everywhere stay.

NAME_COLUMNS = 20  # most columns of a terminal that a name takes

_READ = 256  # characters of the raw name that are looked at
_PUNCTUATION = "-._'"
_MARKS = 2  # most accents on one letter; more would reach into the lines above
_BLANK = frozenset(  # letters and accents that have no shape
    map(chr, (0x34F, 0x115F, 0x1160, 0x17B4, 0x17B5, *range(0x180B, 0x1810), *range(0xFE00, 0xFE10)))
)


def clean_name(raw: str) -> str:
    """Return `raw` as harmless text of at most `NAME_COLUMNS` columns; empty if nothing of it can stay.

    The result begins with a letter or digit, and holds only letters and digits of any living script, their accents,
    single spaces and `-._'`. So it is no HTML, spreadsheet formula or terminal escape, and has no invisible character.
    Cleaning it again changes nothing.
    """
    name = raw[:_READ]
    while (cleaned := _cut(_kept(unicodedata.normalize("NFKC", name)))) != name:
        name = cleaned  # characters that have become neighbours may combine
    return name


def columns(text: str) -> int:
    """Return how many columns of a terminal a text without control characters takes."""
    shown = [char for char in text if unicodedata.category(char) != "Mn"]
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in shown)


def _kept(text: str) -> str:
    """Drop invisible characters and surplus accents, and replace all others that are not allowed by a space."""
    kept = ""
    free_marks = 0
    for char in text:
        kind = unicodedata.category(char)
        if kind == "Cf" or char in _BLANK:
            continue
        if kind in ("Mn", "Mc"):
            kept += char if free_marks > 0 and _is_common(char) else ""
            free_marks -= 1
            continue
        letter = (kind.startswith("L") or kind == "Nd") and _is_common(char)
        free_marks = _MARKS if letter else 0
        kept += char if letter or char in _PUNCTUATION else " "
    return " ".join(kept.split()).lstrip(f"{_PUNCTUATION} ")


def _is_common(char: str) -> bool:
    """Whether it is of the basic plane or a Chinese character; some others, as of cuneiform, fill half a line."""
    return ord(char) < 0x10000 or 0x20000 <= ord(char) < 0x40000


def _cut(name: str) -> str:
    while columns(name) > NAME_COLUMNS:
        name = name[:-1]
    return name.rstrip()
