"""What a chain holds of a validator's weights, and whether the weights that were sent have arrived.

Under commit-reveal, the chain accepts encrypted weights unchecked. It decrypts and checks them some epochs later, and
drops wrong ones without any error (https://github.com/opentensor/subtensor, `coinbase/reveal_commits.rs`). So the only
way to know is to read them back.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    from bittensor.metagraph import Metagraph

__all__ = ["ChainWeights", "weights_of"]

_LARGEST = 65535  # the chain stores the largest weight as this integer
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

    @property
    def aged(self) -> bool:
        """Whether it is time to send the weights again, even if they are the same."""
        return self.block - self.updated >= self.cutoff // 2

    def shows(self, sent: Mapping[Hotkey, float]) -> bool:
        """Whether the chain holds the weights `sent`, apart from rounding and from miners that have left since."""
        from bittensor.intents.weights import clip_to_max_weight

        cut = zip(sent, clip_to_max_weight(list(sent.values()), self.limit), strict=True)
        wanted = _relative({hotkey: weight for hotkey, weight in cut if hotkey in self.registered})
        held = _relative(self.weights)
        return all(abs(wanted.get(hotkey, 0.0) - held.get(hotkey, 0.0)) <= _ROUNDING for hotkey in {*wanted, *held})


def weights_of(graph: "Metagraph", uid: int, row: Mapping[int, int]) -> ChainWeights:
    """Return the weights of the validator `uid`, which the chain stores as `row`: uid -> weight."""
    rules, hotkeys = graph.raw, [Hotkey(each.hotkey) for each in graph.neurons]
    epochs = int(rules["commit_reveal_period"]) + 1 if rules["commit_reveal_weights_enabled"] else 0
    return ChainWeights(
        block=graph.block,
        weights={hotkeys[miner]: weight for miner, weight in row.items() if weight},
        registered=frozenset(hotkeys),
        updated=graph.neurons[uid].last_update,
        cutoff=int(rules["activity_cutoff"]),
        version_key=int(rules["weights_version"]),
        delay=epochs * graph.tempo,
        limit=int(rules["max_weights_limit"]) / _LARGEST,
    )


def _relative(weights: Mapping[Hotkey, float]) -> dict[Hotkey, float]:
    largest = max(weights.values(), default=0.0)
    return {hotkey: weight / largest for hotkey, weight in weights.items() if weight}
