"""The events that a validator reports during a run, and the base class of the observers that receive them."""

from collections.abc import Collection, Mapping
from typing import Self

from msgspec import Struct

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.stored_end import RunEnd
from fedgpt2.types import Hotkey

__all__ = ["Absence", "Both", "Invited", "Observer", "OwnLoss", "RunEnd", "RunStart", "Waiting"]


class Waiting(str):
    """The line of `Observer.waiting`, with what it is about. Observers may also get a plain string."""

    round: int  # that waits; 0 outside of rounds
    awaited: Mapping[Hotkey, str]  # the miners that it waits for, each with the word by which the line may name it
    is_held_up: bool  # whether a machine is missing; otherwise they are at work
    advice: str  # on how to go on without it

    def __new__(
        cls,
        line: str,
        round: int = 0,
        awaited: Mapping[Hotkey, str] | None = None,
        *,
        is_held_up: bool = False,
        advice: str = "",
    ) -> Self:
        """Return `line` with these attributes."""
        self = super().__new__(cls, line)
        self.round = round
        self.awaited = awaited or {}
        self.is_held_up = is_held_up
        self.advice = advice
        return self


class Absence(str):
    """A notice that a miner has left, which holds until that is back."""

    hotkey: Hotkey

    def __new__(cls, line: str, hotkey: Hotkey) -> Self:
        """Return `line` with this attribute."""
        self = super().__new__(cls, line)
        self.hotkey = hotkey
        return self


class OwnLoss(str):
    """A line for the owner of a protected site, with the loss on its held-out rows."""

    loss: float
    epochs: int | None  # after which it was measured; None: at the end

    def __new__(cls, line: str, loss: float, epochs: int | None) -> Self:
        """Return `line` with these attributes."""
        self = super().__new__(cls, line)
        self.loss = loss
        self.epochs = epochs
        return self


class Invited(Struct, frozen=True):
    """How other machines join a run. Both values hold a secret."""

    link: str
    command: str


class RunStart(Struct, frozen=True, kw_only=True):
    """Data of a run, known at its start."""

    run_dir: str = ""
    model: str = ""  # a preset, or sizes such as 6x12x768x1024
    model_name: str = ""  # such as distilgpt2; empty if not known
    parameters: int = 0
    source: str = ""
    axons: tuple[str, ...] = ()
    rounds: int = 0  # the run ends after so many rounds or tokens; 0: no limit
    tokens: int = 0
    extra_tokens: int = 0  # that it has more, for its group; see `Lengthening`
    stops_early: bool = False  # whether it also ends when the validation loss stops falling
    resumed_after: int = 0  # last round before this start; 0 for a new run
    trained: int = 0  # tokens of the rounds before this start
    aggregation: str = ""
    unigram_loss: float | None = None  # of simple models of the same text, in nats per token; None if not computed
    bigram_loss: float | None = None
    text_tokens: int = 0  # of one pass over the text for training; 0 if not known
    hotkeys: dict[str, Hotkey] = {}  # by axon, of the miners that are known from before this start
    among_friends: bool = False  # as with `train`: screens then speak of audits and pay only if something is wrong
    sites: dict[Hotkey, int] = {}  # in a run with sites, the training sequences that each has declared
    epoch_offset: float = 0.0  # corrects the epochs for earlier groups of sites, whose epochs had other sizes
    seconds: float = 0.0  # after which the caller ends the run; 0: never
    began: float = 0.0  # Unix time from which these seconds count
    is_resumable: bool = True  # whether the same command goes on with the run; the demo's does not
    site_units: str = "sequences"  # what the sizes of `sites` count; in a protected run they have noise
    protected_epochs: int = 0  # of all rounds of a protected run, which counts no tokens; 0 in any other run


class Observer:
    """Receives the events of a run. This class ignores them; subclasses override methods for the events they show.

    Methods must return at once and raise nothing, because they run between the rounds.
    """

    def opened(self, start: RunStart) -> None:
        """Called with the little that is known before the miners are awaited; `event` is not called."""

    def configured(self, settings: Mapping[str, object]) -> None:
        """Called with the settings of this start, and again when sites have changed them; `event` is not called."""

    def prolonged(self, seconds: float) -> None:
        """Called when the demo takes more time than it has stated at its start; `event` is not called."""

    def invited(self, invitation: Invited) -> None:
        """Called with the link that an announced line has, too."""
        self.event("invited", invitation)

    def started(self, start: RunStart) -> None:
        """Called when the run is set up."""
        self.event("started", start)

    def waiting(self, message: str) -> None:
        """Called when the run waits for something; a `Waiting` says for whom."""
        self.event("waiting", message)

    def round_done(self, record: RoundRecord) -> None:
        """Called when a round was committed."""
        self.event("round_done", record)

    def notice(self, line: str) -> None:
        """Called when something unusual happened."""
        self.event("notice", line)

    def explain(self, line: str) -> None:
        """Called with a line on how the run works, which needs no attention; by default it is a notice.

        The screens of a run among friends leave it out.
        """
        self.notice(line)

    def detail(self, line: str) -> None:
        """Called with a line on what the run has chosen by itself; by default it is explained.

        Terminals leave it out. A leader keeps it in the run's directory, and the page shows it with the settings.
        """
        self.explain(line)

    def announce(self, line: str) -> None:
        """Called with a line that the operator will need later, such as an address; by default it is a notice."""
        self.notice(line)

    def example(self, text: str) -> None:
        """Called with an example of what is learnt, which quotes the user's data; `event` is not called."""

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Called when a miner connects, with its name after `clean_name`, which may be empty; `event` is not called."""

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Called with a validation loss that was measured at a stop after round `number`; `event` is not called.

        No record has that loss, so a resumed run reports it again after `started`.
        """

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Called with the miners that are connected to a leader, whenever they change; `event` is not called."""

    def finished(self, end: RunEnd) -> None:
        """Called when the run has ended without an error."""
        self.event("finished", end)

    def event(self, name: str, value: object) -> None:
        """Called for every event whose own method (`started`, …) is not overridden; `name`: name of that method."""


class Both(Observer):
    """Passes every event on to two observers."""

    def __init__(self, first: Observer, second: Observer) -> None:
        self._observers = first, second

    def opened(self, start: RunStart) -> None:
        """Pass on what is known."""
        self.event("opened", start)

    def configured(self, settings: Mapping[str, object]) -> None:
        """Pass on the settings."""
        self.event("configured", settings)

    def prolonged(self, seconds: float) -> None:
        """Pass on the time."""
        self.event("prolonged", seconds)

    def detail(self, line: str) -> None:
        """Pass on the line."""
        self.event("detail", line)

    def explain(self, line: str) -> None:
        """Pass on the line."""
        self.event("explain", line)

    def announce(self, line: str) -> None:
        """Pass on the line."""
        self.event("announce", line)

    def example(self, text: str) -> None:
        """Pass on the example."""
        for observer in self._observers:
            observer.example(text)

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Pass on the name."""
        for observer in self._observers:
            observer.named(hotkey, name)

    def evaluated_at_stop(self, number: int, loss: float) -> None:
        """Pass on the loss."""
        for observer in self._observers:
            observer.evaluated_at_stop(number, loss)

    def miners_connected(self, hotkeys: Collection[Hotkey]) -> None:
        """Pass on the miners."""
        for observer in self._observers:
            observer.miners_connected(hotkeys)

    def event(self, name: str, value: object) -> None:
        """Pass on an event."""
        for observer in self._observers:
            getattr(observer, name)(value)
