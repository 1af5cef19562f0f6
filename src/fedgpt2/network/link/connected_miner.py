"""What a validator knows of a miner that it can reach: its key, its address, and what it supports. No torch."""

from dataclasses import dataclass, field

from fedgpt2.protocol.messages import ROUNDED_CODEC
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.types import Hotkey


@dataclass(frozen=True)
class Substitutes:
    """The codecs that a miner uses in place of those of the run, which it lacks; None where it has the run's."""

    state: str | None = None  # of the complete weights, which it then gets in every round
    gradient: str | None = None  # of its answers


@dataclass(frozen=True)
class ConnectedMiner:
    """A miner that can be reached: its hotkey (public key), its axon (address), and what its orders may contain.

    A miner that comes back with other software is still the same miner.
    """

    hotkey: Hotkey
    axon: str
    substitutes: Substitutes = field(default=Substitutes(), compare=False)
    reads_ext: bool = field(default=True, compare=False)  # whether it accepts orders with the field `ext`
    takes_pages: bool = field(default=False, compare=False)  # whether it can get its text from the validator
    knows_terms: bool = field(default=False, compare=False)  # whether it refuses a validator that was replaced
    computes_ahead: bool = field(default=False, compare=False)
    reads_rounded: bool = field(default=True, compare=False)  # whether it reads weights in `ROUNDED_CODEC`
    writes_log: bool = field(default=False, compare=False)  # whether it sends a work log that this validator can take
    streams: bool = field(default=False, compare=False)  # whether it takes streaming local steps, and reads fragments
    duplex: bool = field(default=False, compare=False)  # whether it follows `StreamRequest.patience`
    loopback: bool = field(default=False, compare=False)  # on the validator's machine, and not behind a tunnel
    downloads: bool = field(default=False, compare=False)  # whether it takes the URL of each blob at a mirror
    gets_text: bool | None = field(default=None, compare=False)  # by its link; None: as `--data.share` says
    reads_optimizer: bool = field(default=False, compare=False)  # whether its steps follow `optimizer` in an order
    knows_epochs: bool = field(default=True, compare=False)  # whether it reads orders in data scheme 4
    own: bool = field(default=False, compare=False)  # whether the validator's operator runs it (`--axons.own`)
    invited: bool = field(default=False, compare=False)  # whether it has come by one of the run's links
    logs_states: bool = field(default=False, compare=False)  # whether it can name and upload the weights of its steps

    @property
    def is_host(self) -> bool:
        """Whether it is the *host*: the operator's own miner, on the validator's machine. Neither alone is enough."""
        return self.own and self.loopback

    def reads(self, name: str) -> bool:
        """Whether it knows the codec `name`, if that is one which the run may use."""
        if name == ROUNDED_CODEC:
            return self.reads_rounded
        return self.streams or Fragment.named(name) is None
