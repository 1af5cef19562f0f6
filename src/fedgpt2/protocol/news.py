"""The news that a validator sends to each miner: how the run goes, and at its end the final model."""

from typing import Annotated, Literal

from msgspec import Meta, Struct

from fedgpt2.protocol.messages import PROTOCOL_VERSION, BlobRef, Hex64, Line, Natural, Word
from fedgpt2.types import AddedToken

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
