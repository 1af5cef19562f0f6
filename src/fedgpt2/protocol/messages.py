"""The messages of the protocol and their canonical JSON: UTF-8, keys in ASCII order, no white space.

Signatures and work ids are computed from the bytes of a message as they arrived, so receivers never encode it again.
"""

import json
import math
from typing import Annotated, Literal, TypeVar

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from fedgpt2.errors import LINE_LENGTH, Culprit, ProtocolError, Reason
from fedgpt2.protocol.deal import Range, count_sequences, joined, split
from fedgpt2.protocol.leadership import NO_TERM, Term
from fedgpt2.types import ModelShape

NO_WEIGHTS_YET = "the state was not there by the deadline"  # a receipt's detail, which the miner recognises
PROTOCOL_VERSION = 1
STRATEGY = "mean_gradient"  # what an order asks for: the mean gradient over the assigned text
MAX_UPDATES = 63  # maximum number of updates of the weights that an order refers to
REQUIRED_CODEC = "fp32"  # every miner reads weights and writes gradients in it
ROUNDED_CODEC = "bf16"  # of complete weights between updates, if it loses nothing
# Beginning of a validator's challenge, which obliges a miner to send its `Info.ext`. The miner signs the challenge, so
# nobody on the way can remove this; TLS 1.3 marks its random value against downgrades alike (RFC 8446, 4.1.3).
READS_EXT = b"read-ext".hex()
MANIFEST_CODEC = "json"  # a blob with this codec is a JSON document without a safetensors header
PAGE_CODEC = "u16"  # a blob with this codec has a page's tokens, as wide as the manifest says, without a header
NO_RUN = "0" * 64  # `run_id` of a receipt that only tells a miner why it gets no orders
_MOST_PAGES = 4096  # of an order

# \Z, because $ also matches before a final line feed.
Hex64 = Annotated[str, Meta(pattern="^[0-9a-f]{64}\\Z")]
Natural = Annotated[int, Meta(ge=0, le=2**53 - 1)]
Word = Annotated[str, Meta(min_length=1, max_length=128)]
Line = Annotated[str, Meta(max_length=LINE_LENGTH)]
Share = Annotated[float, Meta(ge=0, le=1)]
MessageBytes = Annotated[int, Meta(ge=1 << 20, le=2**53 - 1)]  # every miner accepts messages of 1 MiB
_Ranges = Annotated[tuple[Range, ...], Meta(max_length=_MOST_PAGES)]
Extensions = dict[str, object]  # further entries; readers ignore those that they do not know
Kind = Literal[
    "info",
    "offer",
    "confirmation",
    "order",
    "contribution",
    "failure",
    "receipt",
    "news",
    "standing",
    "run",
    "round",
    "checkpoint",
    "history",
    "testimony",
    "report",
]  # from "run" on, see `protocol.following`


class Message(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Base of all messages: immutable; unknown fields are errors."""


class BlobRef(Message, frozen=True, kw_only=True):
    """A reference to a blob (encoded weights, a gradient or a manifest): BLAKE3 of its bytes, its length, its codec."""

    digest: Hex64
    length: Natural
    codec: Word
    base: Hex64 | None = None  # for an update (a change of the weights): digest of the weights to which it is added


class Assignment(Message, frozen=True, kw_only=True):
    """The windows (token sequences) that an order assigns to the miner, chosen as docs/data-scheme.md says."""

    manifest: Hex64  # digest of the manifest, which describes the whole text
    manifest_length: Natural
    slot: Natural  # the miner's number in the run; before data scheme 4, it decides which pages it gets
    pages: Annotated[tuple[Natural, ...], Meta(max_length=_MOST_PAGES)]
    windows: Annotated[tuple[tuple[Natural, ...], ...], Meta(max_length=_MOST_PAGES)]  # one row per page
    sequences: _Ranges | UnsetType = UNSET  # in data scheme 4, where `pages` and `windows` are empty

    @property
    def pieces(self) -> tuple[int | Range, ...]:
        """The parts of the data that a validator sends as one blob each: ranges of sequences, or else pages."""
        return self.sequences or self.pages

    def begins_like(self, other: "Assignment") -> bool:
        """Whether of two assignments of one round, the smaller is the beginning of the larger."""
        ours = self.sequences or ()
        theirs = other.sequences or ()
        common = min(count_sequences(ours), count_sequences(theirs))
        same_start = joined(split(ours, common)[0]) == joined(split(theirs, common)[0])
        return same_start and (self.manifest, self.slot) == (other.manifest, other.slot)


class Caps(Message, frozen=True, kw_only=True):
    """Limits for the answer to an order."""

    answer_bytes: Natural  # maximum size of the encoded gradient


class _Ahead(Struct, frozen=True):
    """The entry `ahead` of an order's `ext`."""

    pages: Annotated[tuple[Natural, ...], Meta(max_length=_MOST_PAGES)]
    windows: Annotated[tuple[tuple[Natural, ...], ...], Meta(max_length=_MOST_PAGES)]
    sequences: _Ranges | UnsetType = UNSET
    blobs: tuple[tuple[Hex64, Natural], ...] = ()  # as `pages` of `ext`
    log: Extensions | None = None  # as `log` of `ext`, see `work_log`


class Order(Message, frozen=True, kw_only=True):
    """A validator's request to one miner: compute the gradient at given weights on assigned text.

    With the strategy `streaming`, it asks for the change of the weights by local steps instead.
    """

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    attempt: Natural  # raised if the order must replace earlier orders of the same or a later round
    sender: Word
    receiver: Word
    parent: Hex64  # digest of the weights at which the gradient is taken
    model: ModelShape
    state: Annotated[tuple[BlobRef, ...], Meta(min_length=1, max_length=1 + MAX_UPDATES)]
    assignment: Assignment
    strategy: Word = STRATEGY
    answer_codecs: Annotated[tuple[Word, ...], Meta(min_length=1, max_length=16)]
    caps: Caps
    budget_seconds: Annotated[float, Meta(gt=0)]
    ext: Extensions | UnsetType = UNSET

    @property
    def sequence(self) -> tuple[int, int]:
        """Sort key for the orders of a run: the later an order, the larger."""
        return self.attempt, self.round

    def needed_state(self, held: str | None) -> tuple[BlobRef, ...]:
        """Return the blobs of `state` that a miner needs if it has the weights `held` (a digest; None: no weights).

        These are the updates since then. Without such weights, it needs the complete ones, and the updates after them.
        """
        updates = tuple(ref for ref in self.state if ref.base is not None)
        digests = [*(ref.base for ref in updates), self.parent]  # weights before each update, and after the last
        if held in digests:
            return updates[digests.index(held) :]
        return self.state[[ref.base for ref in self.state].index(None) :]

    @property
    def mirror(self) -> str:
        """Web address of copies of the weights: the entry `mirror` of `ext`, empty if there are none."""
        return str(_entry(self.ext, "mirror", ""))

    @property
    def tokenizer(self) -> BlobRef | None:
        """The run's tokenizer.json, if the tokeniser is not GPT-2's: `tokenizer` of `ext`. Raises ProtocolError."""
        try:
            named = msgspec.convert(_entry(self.ext, "tokenizer"), tuple[Hex64, Natural] | None)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"ext.tokenizer: {error}") from error
        return None if named is None else BlobRef(digest=named[0], length=named[1], codec=MANIFEST_CODEC)

    @property
    def pages(self) -> tuple[BlobRef, ...]:
        """The assigned pages as blobs, if the validator offers them: `pages` of `ext`. Raises ProtocolError."""
        try:
            listed = msgspec.convert(_entry(self.ext, "pages", []), list[tuple[Hex64, Natural]])
        except msgspec.ValidationError as error:
            raise ProtocolError(f"ext.pages: {error}") from error
        return tuple(BlobRef(digest=digest, length=length, codec=PAGE_CODEC) for digest, length in listed)

    @property
    def ahead(self) -> "Order | None":
        """The first windows of the next round, as an order at these weights: `ahead` of `ext`. Raises ProtocolError."""
        try:
            part = msgspec.convert(_entry(self.ext, "ahead"), _Ahead | None)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"ext.ahead: {error}") from error
        if part is None:
            return None
        text = msgspec.structs.replace(
            self.assignment, pages=part.pages, windows=part.windows, sequences=part.sequences
        )
        ext: Extensions = {"pages": part.blobs, "log": part.log}
        return msgspec.structs.replace(self, round=self.round + 1, assignment=text, ext=ext)

    @property
    def prefetch(self) -> tuple[int, ...]:
        """The shuffle buffers that the next orders will use: `prefetch` of `ext`. Raises ProtocolError."""
        try:
            return msgspec.convert(_entry(self.ext, "prefetch", []), tuple[Natural, ...])
        except msgspec.ValidationError as error:
            raise ProtocolError(f"ext.prefetch: {error}") from error

    @property
    def parts(self) -> "tuple[Order, ...]":
        """All text that the order names: its own, then that of `ahead`. Raises ProtocolError."""
        ahead = self.ahead
        return (self, ahead) if ahead else (self,)

    @property
    def every_page(self) -> tuple[BlobRef, ...]:
        """The `pages` of all `parts`. Raises ProtocolError."""
        return tuple(ref for part in self.parts for ref in part.pages)

    @property
    def term(self) -> Term:
        """The sender's term: `term` of `ext`. Raises ProtocolError."""
        try:
            return msgspec.convert(_entry(self.ext, "term", msgspec.to_builtins(NO_TERM)), Term)
        except msgspec.ValidationError as error:
            raise ProtocolError(f"ext.term: {error}") from error

    def succeeds(self, other: "Order") -> bool:
        """Whether the sender has taken over the run of the `other` order. Raises ProtocolError."""
        term = other.term
        return self.run_id == other.run_id and self.sender in term.validators and self.term.number > term.number

    @property
    def is_question(self) -> bool:
        """Whether it asks a site for a JSON document instead of a gradient; see `protocol.sites`."""
        return self.answer_codecs == (MANIFEST_CODEC,)

    @property
    def n_windows(self) -> int:
        """Number of windows assigned."""
        return sum(len(row) for row in self.assignment.windows) + count_sequences(self.assignment.sequences or ())


class Contribution(Message, frozen=True, kw_only=True):
    """A miner's answer to an order: a reference to its gradient, and unverified values that the miner reports."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    work_id: Hex64
    parent: Hex64
    sender: Word
    receiver: Word
    blob: BlobRef
    claimed_loss: float
    tokens: Natural
    seconds: float


class Failure(Message, frozen=True, kw_only=True):
    """A miner's answer to an order that it could not carry out, with the reason."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    work_id: Hex64
    sender: Word
    receiver: Word
    reason: Word
    detail: Line = ""


class Info(Message, frozen=True, kw_only=True):
    """A miner's hotkey and capabilities. The random `challenge` from the request proves that the message is new."""

    hotkey: Word
    versions: tuple[int, ...]
    package: Word
    state_codecs: tuple[Word, ...]
    gradient_codecs: tuple[Word, ...]
    strategies: tuple[Word, ...]
    message_bytes: MessageBytes
    challenge: Hex64
    ext: Extensions | UnsetType = UNSET

    @property
    def update_codecs(self) -> tuple[str, ...]:
        """Codecs for updates of the weights: the entry `update_codecs` of `ext`, empty if the miner takes none."""
        listed = _entry(self.ext, "update_codecs")
        return tuple(map(str, listed)) if isinstance(listed, list) else ()

    @property
    def largest_model(self) -> float:
        """Most parameters of a model that the miner accepts: `parameters` of `ext`; infinite if it does not say."""
        most = _entry(self.ext, "parameters")
        return most if isinstance(most, int) else math.inf

    @property
    def memory(self) -> float:
        """Bytes that the miner can use on its device: `memory` of `ext`; infinite if it does not say."""
        stated = _entry(self.ext, "memory")
        return stated if isinstance(stated, int) and 0 <= stated < 2**63 else math.inf

    @property
    def host_memory(self) -> int | None:
        """Bytes beside `memory`, for what only the exchange needs: `host_memory` of `ext`; None if it does not say."""
        stated = _entry(self.ext, "host_memory")
        return stated if isinstance(stated, int) and 0 <= stated < 2**63 else None

    @property
    def is_on_cpu(self) -> bool:
        """Whether the miner computes on a CPU, where it would not survive a lack of memory: `cpu` of `ext`."""
        return _entry(self.ext, "cpu") is True

    @property
    def reads_optimizer(self) -> bool:
        """Whether the miner's steps follow `optimizer` in an order: `optimizer` of `ext`."""
        return _entry(self.ext, "optimizer") is True

    @property
    def architectures(self) -> tuple[str, ...] | None:
        """Those that the miner can build: `architectures` of `ext`; None if it does not say, and knows only GPT-2."""
        listed = _entry(self.ext, "architectures")
        return tuple(map(str, listed)) if isinstance(listed, list) else None

    @property
    def takes_pages(self) -> bool:
        """Whether the miner can get its text from the validator: `pages` of `ext`."""
        return _entry(self.ext, "pages") is True

    @property
    def downloads(self) -> bool:
        """Whether the miner gets blobs from the URLs that the validator names: `downloads` of `ext`."""
        return _entry(self.ext, "downloads") is True

    @property
    def shares_memory(self) -> bool:
        """Whether the miner shares memory with validators on its machine: `shared_memory` of `ext`."""
        return _entry(self.ext, "shared_memory") is True

    @property
    def machine(self) -> str | None:
        """A digest of `challenge` and the miner's machine: `machine` of `ext`; None if it does not say."""
        stated = _entry(self.ext, "machine")
        return stated if isinstance(stated, str) else None

    @property
    def knows_terms(self) -> bool:
        """Whether the miner refuses a validator that another has replaced: `terms` of `ext`."""
        return _entry(self.ext, "terms") is True

    @property
    def testifies(self) -> bool:
        """Whether the miner tells followers what became of an order: `testimony` of `ext`."""
        return _entry(self.ext, "testimony") is True

    @property
    def computes_ahead(self) -> bool:
        """Whether the miner reads `ahead` in an order for streaming: `ahead` of `ext`."""
        return _entry(self.ext, "ahead") is True

    @property
    def duplex(self) -> bool:
        """Whether the miner can answer an order for streaming while it still receives the update: `duplex` of `ext`."""
        return _entry(self.ext, "duplex") is True

    @property
    def writes_log(self) -> bool:
        """Whether the miner sends a work log if an order asks for one: `log` of `ext`."""
        return _entry(self.ext, "log") is True

    @property
    def logs_states(self) -> bool:
        """Whether the miner can name the weights of each local step in its log, and upload them: `states` of `ext`."""
        return _entry(self.ext, "states") is True

    @property
    def takes_masks(self) -> bool:
        """Whether the miner obeys loss masks and document boundaries: `masks` of `ext`."""
        return _entry(self.ext, "masks") is True

    @property
    def takes_long_sequences(self) -> bool:
        """Whether the miner reads a manifest with `longest`: `long_sequences` of `ext`."""
        return _entry(self.ext, "long_sequences") is True

    @property
    def reads_rule_fields(self) -> bool:
        """Whether the miner reads manifests of version 2, which have fields for their rules: `rule_fields` of `ext`."""
        return _entry(self.ext, "rule_fields") is True

    @property
    def splits_by_draw(self) -> bool:
        """Whether the site knows the manifest's split `draw`: `split_by_draw` of `ext`."""
        return _entry(self.ext, "split_by_draw") is True

    @property
    def is_site(self) -> bool:
        """Whether the miner trains only on data of its own: `site` of `ext`."""
        return _entry(self.ext, "site") is True

    @property
    def encrypts(self) -> bool:
        """Whether the miner takes TLS connections: `tls` of `ext`."""
        return _entry(self.ext, "tls") is True

    @property
    def takes_tickets(self) -> bool:
        """Whether the miner offers a ticket to a caller whose clock differs: `tickets` of `ext`."""
        return _entry(self.ext, "tickets") is True

    @property
    def reads_news(self) -> bool:
        """Whether the miner wants to know how the run goes: `news` of `ext`."""
        return _entry(self.ext, "news") is True

    @property
    def name(self) -> str:
        """What the miner calls itself, which may be any text: `name` of `ext`."""
        name = _entry(self.ext, "name")
        return name if isinstance(name, str) else ""

    def reads_scheme(self, scheme: int) -> bool:
        """Whether the miner knows this version of the data scheme: `schemes` of `ext`, by default only 1."""
        listed = _entry(self.ext, "schemes")
        return scheme in (listed if isinstance(listed, list) else [1])


def _entry(ext: Extensions | UnsetType, name: str, default: object = None) -> object:
    return default if ext is UNSET else ext.get(name, default)


Pair = Annotated[tuple[Natural, ...], Meta(min_length=2, max_length=2)]


class Ranked(Message, frozen=True, kw_only=True):
    """How a round changed the rating of a miner; `round_record.MinerRanking` explains the fields."""

    verdict: Word  # own | copy | replay | fault | excused | unheard, see `ranking.rank.Verdict`
    keeper: Word | None = None  # for a copy: the hotkey that gets the credit for this gradient
    score: float | None = None
    raw: float | None = None
    added: float | None = None
    own: float | None = None
    proven: float | None = None
    grounded: float | None = None
    place: Natural | None = None
    compared: Natural = 0
    rating_before: float
    sigma_before: float
    rating_after: float
    sigma_after: float
    reliability: float
    share: float
    trusted: Share = 1.0
    weight: float  # share of the payout


class Receipt(Message, frozen=True, kw_only=True):
    """The outcome of an order to a miner, signed by the validator after the round."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    sender: Word
    receiver: Word
    work_id: Hex64
    status: Word  # admitted | refused | failed
    reason: Word | None = None
    culprit: Culprit | None = None
    detail: Line = ""
    tokens: Natural = 0
    norm: float | None = None
    weight: Share = 0.0  # aggregation weight: share of the round's aggregate
    score: float | None = None
    rating: float | None = None
    ranking: Ranked | None = None
    windows: tuple[Pair, ...] = ()  # held-out text for scoring: (page of the score pool, window in it)
    applied: bool  # whether the optimizer took a step
    model: Hex64  # digest of the weights after the round
    ledger_head: Hex64  # last hash of the ledger's hash chain after the round
    opens: Hex64 | UnsetType = UNSET  # a state of the miner's log that the validator will fetch; it needs no other


class Envelope(Message, frozen=True, kw_only=True):
    """A signed message. The signature covers the line `fedgpt2/1/<kind>` and the payload's UTF-8 bytes."""

    kind: Kind
    payload: str  # the message as JSON
    signer: Word
    signature: Annotated[str, Meta(pattern="^[0-9a-f]{128}\\Z")]


class Lack(Message, frozen=True, kw_only=True):
    """A blob that the miner does not have completely; `have`: number of bytes that it has, from the start."""

    digest: Hex64
    have: Natural
    downloading: bool | UnsetType = (
        UNSET  # the miner gets it from the order's mirror, so the validator need not send it
    )


class Accepted(Message, frozen=True, kw_only=True):
    """Response to an accepted order: its id, and the blobs that the miner still needs."""

    work_id: Hex64
    lacks: tuple[Lack, ...]


class Download(Message, frozen=True, kw_only=True):
    """A request to get a blob of the current order from a mirror. The query of `url` may be a secret."""

    digest: Hex64
    url: Annotated[str, Meta(max_length=8192)]


class DownloadStatus(Message, frozen=True, kw_only=True):
    """Response to a `Download`. `have`: number of leading bytes that the miner has; `detail`: why it has failed."""

    state: Literal["pending", "done", "failed"]
    have: Natural
    detail: Line = ""


class WorkStatus(Message, frozen=True, kw_only=True):
    """Response to a long poll for an answer: "pending", or "done" with the signed contribution or failure."""

    state: Literal["pending", "done"]
    answer: Envelope | None = None


class RefusalBody(Message, frozen=True, kw_only=True):
    """Body of the response to a refused request."""

    reason: Word
    detail: Line = ""


M = TypeVar("M", bound=Struct)

_encoder = msgspec.json.Encoder(order="sorted")
_MOST_BRACES = 1000  # in a message; it takes long to check a million objects for repeated keys


def encode(message: Struct) -> bytes:
    """Return the canonical JSON of a message."""
    return _encoder.encode(message)


def decode(data: bytes | str, kind: type[M]) -> M:
    """Parse a message of type `kind`. Raises ProtocolError(bad_message | unsupported_version)."""
    most = _MOST_BRACES + (2 * _MOST_PAGES if kind is Accepted else 0)  # it may lack every page of two rounds
    if (data.count("{") if isinstance(data, str) else data.count(b"{")) > most:
        raise ProtocolError(f"not a {kind.__name__.lower()}: it has more than {most} objects")
    try:
        _check_version(json.loads(data, object_pairs_hook=_unique))
        return msgspec.json.decode(data, type=kind)
    except (msgspec.DecodeError, ValueError, RecursionError, OverflowError) as error:
        raise ProtocolError(f"not a {kind.__name__.lower()}: {str(error)[:200]}") from error


def _unique(pairs: list[tuple[str, object]]) -> dict[str, object]:
    """Return a JSON object. Raises ValueError for a repeated key, because a signed message must have one meaning."""
    fields = dict(pairs)
    if len(fields) != len(pairs):
        raise ValueError("an object repeats a key")
    return fields


def _check_version(tree: object) -> None:
    """Check the version before the other fields are parsed, because another version may have changed them."""
    version = tree.get("v") if isinstance(tree, dict) else None
    if type(version) is int and version != PROTOCOL_VERSION:
        raise ProtocolError(f"protocol version {version}, not {PROTOCOL_VERSION}", Reason.UNSUPPORTED_VERSION)


def signed_bytes(kind: str, payload: str) -> bytes:
    """Return the bytes that a signature covers. They include `kind`, so a signature is valid for one kind only."""
    return f"fedgpt2/{PROTOCOL_VERSION}/{kind}\n".encode() + payload.encode()
