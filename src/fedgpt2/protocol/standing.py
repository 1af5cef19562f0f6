"""What the validators of one run tell each other: who leads, and how much of the run each of them has."""

from msgspec import Struct

from fedgpt2.protocol.messages import PROTOCOL_VERSION, Hex64, Message, Natural, Word

__all__ = ["Mandate", "Progress", "Standing"]


class Mandate(Struct, frozen=True):
    """A term and the validator that has won it. Before the first term, its number is 0 and there is no leader."""

    term: Natural = 0
    leader: Word | None = None


class Progress(Struct, frozen=True, order=True):
    """The last round that a validator has, and the term in which it was trained; the greater, the newer."""

    term: Natural = 0
    round: Natural = 0


class Standing(Message, frozen=True, kw_only=True):
    """A validator's state. The random `challenge` from the request proves that the message is new."""

    v: int = PROTOCOL_VERSION
    sender: Word
    challenge: Hex64
    mandate: Mandate  # the newest that it knows
    progress: Progress
    leading: bool
    hears_leader: bool  # whether the leader of `mandate` answers it
    candidate: bool  # whether it could take over
    followers_port: Natural  # on which it serves followers
