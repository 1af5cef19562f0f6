"""The weights by which a validator pays its miners, as the chain holds them.

Under commit-reveal, the chain accepts encrypted weights unchecked. It decrypts and checks them some epochs later, and
drops wrong ones without any error (https://github.com/opentensor/subtensor, `coinbase/reveal_commits.rs`). So the only
way to know is to read them back.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    from bittensor.metagraph import Metagraph


LARGEST = 65535  # the chain stores the largest weight as this integer
_ROUNDING = 2e-4  # of a weight, relative to the largest


@dataclass(frozen=True)
class ChainWeights:
    """A validator's weights at one block, and the subnet's rules for them. Times are in blocks."""

    block: int
    weights: Mapping[Hotkey, int]
    registered: frozenset[Hotkey]
    updated: int  # when the validator last sent weights
    cutoff: int  # so long after that, they stop counting
    version_key: int  # weights with a lower one are refused
    delay: int  # longest time until sent weights show; 0 without commit-reveal
    limit: float  # largest share of one miner; bittensor's client cuts the weights to it
    epoch: int = 0  # when the present epoch began, which is when the chain last paid
    tempo: int = 360  # length of an epoch
    reveal_epochs: int = 0  # epochs that end before sent weights show; 0 without commit-reveal
    rate_limit: int = 0  # least time between two sendings
    fewest: int = 0  # hotkeys that must have a weight, unless the validator's own is the only one
    most: int | None = None  # hotkeys that may have a weight; None: any number
    joined: Mapping[Hotkey, int] = field(default_factory=dict)  # when each hotkey was registered
    owner: Hotkey | None = None  # the hotkey of the subnet's owner, if it is registered; the chain burns its pay
    is_null: bool = False  # whether the subnet has Null consensus, which pays all hotkeys alike if no weight counts
    is_revealed_early: bool = False  # whether weights were revealed in the block `epoch`, just before it paid

    @property
    def aged(self) -> bool:
        """Whether it is time to send the weights again, even if they are the same."""
        return self.block - self.updated >= self.cutoff // 2

    @property
    def may_send(self) -> bool:
        """Whether the rate limit allows new weights."""
        return not self.updated or self.block - self.updated >= self.rate_limit

    @property
    def is_second_half(self) -> bool:
        """Whether the present epoch has reached its middle."""
        return 2 * (self.block - self.epoch) >= self.tempo

    @property
    def is_last_quarter(self) -> bool:
        """Whether three quarters of the present epoch have passed."""
        return 4 * (self.block - self.epoch) >= 3 * self.tempo

    def epochs_since(self, block: int) -> int:
        """Return how many epochs have ended since a transaction in `block`; the chain pays before it runs those."""
        return max(0, math.ceil((self.epoch - block) / self.tempo))

    def cut(self, weights: Mapping[Hotkey, float]) -> dict[Hotkey, float]:
        """Return `weights` as shares with the sum 1, cut to the subnet's limit as bittensor's client does it."""
        from bittensor.intents.weights import clip_to_max_weight

        return dict(zip(weights, clip_to_max_weight(list(weights.values()), self.limit), strict=True))

    def shows(self, sent: Mapping[Hotkey, float], block: int | None = None) -> bool:
        """Whether the chain holds the weights `sent`, apart from rounding and from miners that have left since.

        Hotkeys that were registered after `block`, at which the weights were sent, are left out as well: encrypted
        weights name uids, so a hotkey that takes over a uid before the reveal gets its weight.
        """
        stayed = {hotkey for hotkey in self.registered if block is None or self.joined.get(hotkey, 0) <= block}
        wanted = _relative({hotkey: weight for hotkey, weight in self.cut(sent).items() if hotkey in stayed})
        held = _relative({hotkey: weight for hotkey, weight in self.weights.items() if hotkey in stayed})
        return all(abs(wanted.get(hotkey, 0.0) - held.get(hotkey, 0.0)) <= _ROUNDING for hotkey in {*wanted, *held})


def weights_of(graph: "Metagraph", uid: int, row: Mapping[int, int], limit: int = LARGEST) -> ChainWeights:
    """Return the weights of the validator `uid`, which the chain stores as `row`: uid -> weight.

    `limit`: the storage item `MaxWeightsLimit`. The metagraph's field of that name is a constant.
    """
    rules, hotkeys = graph.raw, [Hotkey(each.hotkey) for each in graph.neurons]
    reveal_epochs = int(rules["commit_reveal_period"]) if rules["commit_reveal_weights_enabled"] else 0
    return ChainWeights(
        block=graph.block,
        weights={hotkeys[miner]: weight for miner, weight in row.items() if weight},
        registered=frozenset(hotkeys),
        updated=graph.neurons[uid].last_update,
        cutoff=int(rules["activity_cutoff"]),
        version_key=int(rules["weights_version"]),
        delay=(reveal_epochs + 1) * graph.tempo if reveal_epochs else 0,
        limit=limit / LARGEST,
        epoch=graph.last_step,
        tempo=max(1, graph.tempo),  # 0 on a subnet without epochs
        reveal_epochs=reveal_epochs,
        rate_limit=int(rules["weights_rate_limit"]),
        fewest=min(int(rules["min_allowed_weights"]), len(hotkeys)),
        joined={Hotkey(each.hotkey): each.block_at_registration for each in graph.neurons},
        owner=Hotkey(graph.owner_hotkey) if graph.owner_hotkey in hotkeys else None,
    )


def _relative(weights: Mapping[Hotkey, float]) -> dict[Hotkey, float]:
    largest = max(weights.values(), default=0.0)
    return {hotkey: weight / largest for hotkey, weight in weights.items() if weight}
