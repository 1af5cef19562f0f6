"""What a validator asks of a site, and what the site answers. A site is a miner that trains on data of its own.

Each order has the entry `site` in its `ext`, a `SiteRequest`. An order for a gradient is answered as any other, but the
contribution's `tokens` count only the targets of the loss. Any other request is a *question*: its order assigns no
sequences, and the body of its answer is one of the JSON documents here. These have only numbers and a keyed hash.

If the `Terms` have an ε, the run is *protected*, and a site gives only three answers: `Count` to "size", `Done` to
"losses", which it measures for itself, and to "gradient" the noised step `Order.round` with no loss and no tokens.
If they also state how many members may be `hostile`, the sites *share their noise*: each answers "confirmation" with
a `Confirmation`, and masks its steps.
"""

from functools import cached_property
from typing import Annotated, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from fedgpt2.errors import MinerFault, ProtocolError, Reason
from fedgpt2.protocol.messages import Hex64, Line, Message, Natural, Order, Word
from fedgpt2.types import ModelShape

DOCUMENT_BYTES = 4096  # most of the answer to a question
MOST_HELD_OUT = 4096  # sequences that a site offers for validation
SILENT_SECONDS = 600.0  # for which a validator lets a protected site go without responding, while it computes
MAX_STEPS = 1024  # of a protected run
MOST_MEMBERS = 256  # that share their noise
LEAST_LEVELS = 4  # of a `Schedule`; with fewer, the rounding of a site's answer could show a unit
RUN_REFUSED = "run_refused"  # the `reason` of a receipt without a run, after which a site ends

Ask = Literal["lengths", "size", "losses", "gradient", "confirmation"]

_MOST_PARTS = 16
_Count = Annotated[int, Meta(ge=1, le=2**53 - 1)]
_Factors = Annotated[tuple[Annotated[float, Meta(ge=0, le=1e3)], ...], Meta(min_length=1, max_length=MAX_STEPS)]


class Terms(Struct, frozen=True, omit_defaults=True, kw_only=True, dict=True):
    """What a site is shown before it sends anything, beside the model of the order and the manifest."""

    title: Line = ""  # the model's name, as the host states it
    members: tuple[tuple[Word, Line], ...] = ()  # the hotkey and name of each site; only `hostile` fixes them
    epsilon: Annotated[float, Meta(ge=0.01, le=400)] | None = None  # None: the rows are not protected
    # The run ends by the first of these that is not 0. A protected one has only epochs, and may take fewer.
    epochs: Annotated[float, Meta(ge=0, le=1e9)] = 0.0
    tokens: Natural = 0
    rounds: Natural = 0
    system: str = ""  # the system message of all conversations; empty: each has its own
    answers: tuple[str, ...] = ()  # those that rows may have; empty: any
    task: Line = ""  # what the model is to learn, in the host's words
    persons: bool = False  # whether a site must protect each person with all their rows
    hostile: Natural | None = None  # the most members that may work against the others; None: all of them

    def __post_init__(self) -> None:
        is_list = [*self.hotkeys] == sorted(set(self.hotkeys)) and len(self.members) <= MOST_MEMBERS
        if self.hostile is not None and not (self.epsilon and is_list and self.honest > 1):
            raise ValueError("shared noise needs an ε, and sorted, different members, of which two are not hostile")

    @property
    def hotkeys(self) -> tuple[str, ...]:
        """Those of the `members`."""
        return tuple(hotkey for hotkey, _ in self.members)

    @property
    def honest(self) -> int:
        """The number of sites whose noise must suffice together."""
        return 1 if self.hostile is None else len(self.members) - self.hostile

    @cached_property
    def spellings(self) -> dict[str, str]:
        """Each of the `answers` with single spaces, by its `folded` form."""
        return {self.folded(answer): " ".join(answer.split()) for answer in self.answers}

    @staticmethod
    def folded(answer: str) -> str:
        """Return an answer as it is compared: without letter case, and with single spaces."""
        return " ".join(answer.casefold().split())


class Offer(Struct, frozen=True, kw_only=True):
    """What a validator shows a site that has not joined yet. The tokeniser that the manifest names follows it."""

    run_id: Hex64
    sender: Word
    sites: _Count  # that the run has, or waits for
    model: ModelShape
    manifest: str
    terms: Terms


class Schedule(Struct, frozen=True, omit_defaults=True, kw_only=True):
    """The steps of a protected run. Whatever they are, the site scales the noise to the ε of the terms."""

    steps_per_epoch: _Count  # each row has one of them, the same in every epoch
    fresh: _Factors  # for each step, the factor of its own noise
    tied: _Factors  # the factor with which it takes back that of the step before; see `privacy.hyperparameters`
    batch: Annotated[float, Meta(ge=1, le=1e12)]  # by which every site divides its sum: the mean rows of a site's step
    # With shared noise, answers are integers, and so many of them make a standard deviation of a site's fresh noise.
    levels: Annotated[int, Meta(ge=LEAST_LEVELS, le=4096)] = 4096

    def __post_init__(self) -> None:
        if len(self.fresh) != len(self.tied) or self.steps % self.steps_per_epoch or min(self.fresh) < 1e-3:
            raise ValueError("a schedule has whole epochs, and fresh noise in each step")

    @property
    def steps(self) -> int:
        """The number of all steps."""
        return len(self.fresh)

    @property
    def epochs(self) -> int:
        """How often each row is used."""
        return self.steps // self.steps_per_epoch


class Confirmation(Message, frozen=True):
    """A member's X25519 key for its masks, signed by its hotkey together with the run, the members and the terms."""

    key: Hex64
    signature: Annotated[str, Meta(pattern="^[0-9a-f]{128}\\Z")]


class SiteRequest(Struct, frozen=True, omit_defaults=True):
    """What an order asks of a site."""

    ask: Ask
    fingerprint: str = ""  # for losses and gradients: the site refuses unless its data still has this one
    sequences: Annotated[int, Meta(ge=0, le=MOST_HELD_OUT)] = 0  # for losses: how many held-out ones to measure
    seq_len: Natural = 0  # of an unprotected site that has joined late with longer rows; 0: that of the manifest
    longest: Natural = 0  # of the site's long sequences (`fedgpt2.batch`); 0: longer rows than a sequence are cut
    terms: Terms | None = None  # a site refuses an order without them
    schedule: Schedule | None = None  # for the gradients of a protected run
    confirmations: tuple[Confirmation, ...] = ()  # likewise with shared noise: that of each member, in their order


class Count(Message, frozen=True, kw_only=True):
    """All that a validator knows of a protected site's data. The first two fields follow from counts with noise."""

    rows: Annotated[int, Meta(ge=0, le=10**10)]  # units that train; they count less if the budget is short
    conversations: bool  # whether any of them has one
    persons: bool = False  # whether each unit is a person; it follows from the site's flags


class Done(Message, frozen=True, kw_only=True):
    """The answer of a protected site that has measured its validation loss at home."""


class Lengths(Message, frozen=True, kw_only=True):
    """The sequence lengths that suit a site, in tokens."""

    needed: _Count  # by its rows
    longest: _Count  # that its device holds
    usual: _Count | UnsetType = UNSET  # by most of its rows, if the others should be long sequences


class Size(Message, frozen=True, kw_only=True):
    """All that a validator knows of a site's data, at the run's sequence length.

    For a protected site, the validator stores its `Count` in this form, with a sequence for each row.
    """

    fingerprint: Hex64  # a hash of the data, with a key that only the site has
    sequences: _Count  # for training
    targets: _Count  # their tokens that count in the loss; estimated for a large data set, as are `answers`
    answers: _Count  # their unbroken stretches of targets
    held_out: Annotated[int, Meta(ge=0, le=MOST_HELD_OUT)]  # sequences; 0: the site only trains
    conversations: bool  # whether the chat template has rendered any of it
    persons: bool | UnsetType = UNSET  # see `Count`

    @property
    def unit(self) -> str:
        """What each of a protected site's `sequences` stands for."""
        return "person" if self.persons else "record"

    def check(self, seq_len: int) -> None:
        """Raise MinerFault if no data set with sequences of `seq_len` tokens has these numbers."""
        if not self.sequences <= self.answers <= self.targets <= self.sequences * seq_len:
            counts = f"{self.targets:,} targets and {self.answers:,} answers in {self.sequences:,} sequences"
            raise MinerFault(Reason.BAD_MESSAGE, f"it declares {counts} of {seq_len} tokens, which is impossible")


class Losses(Message, frozen=True, kw_only=True):
    """A site's validation loss in parts, from which the validator also estimates its noise."""

    sums: Annotated[tuple[Annotated[float, Meta(ge=0, le=1e30)], ...], Meta(min_length=1, max_length=_MOST_PARTS)]
    targets: tuple[_Count, ...]  # of each part; its entry of `sums` is their losses added up, in nats

    def __post_init__(self) -> None:
        if len(self.sums) != len(self.targets):
            raise ValueError("each sum needs its number of targets")

    @property
    def mean(self) -> float:
        """The loss in nats per token."""
        return sum(self.sums) / sum(self.targets)


def site_request(order: Order) -> SiteRequest | None:
    """Return what `order` asks of a site; None if its run has no sites. Raises ProtocolError."""
    entry = None if order.ext is UNSET else order.ext.get("site")
    try:
        request: SiteRequest | None = msgspec.convert(entry, SiteRequest | None)
    except msgspec.ValidationError as error:
        raise ProtocolError(f"ext.site: {error}") from error
    if order.is_question != (request is not None and request.ask != "gradient"):
        raise ProtocolError("only the questions to a site are answered in JSON")
    return request


def may_be_silent(order: Order) -> bool:
    """Whether an order is one of a protected run, in which a site responds to nothing until its deadline."""
    request = site_request(order)
    return bool(request and request.terms and request.terms.epsilon)


def check_targets(targets: int, sequences: int, seq_len: int) -> None:
    """Raise MinerFault unless so many `sequences` can have the number of `targets` that a site states."""
    if not sequences <= targets <= sequences * seq_len:
        detail = f"it states {targets:,} targets in {sequences:,} sequences of {seq_len} tokens, which is impossible"
        raise MinerFault(Reason.BAD_MESSAGE, detail)
