"""What a chain holds of a subnet: its hotkeys, and a validator's weights.

Under commit-reveal, the chain accepts encrypted weights unchecked. It decrypts and checks them some epochs later, and
drops wrong ones without any error (https://github.com/opentensor/subtensor, `coinbase/reveal_commits.rs`). So the only
way to know is to read them back.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedgpt2.errors import ChainError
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


# --- The hotkeys of a subnet, and what the chain's rules mean for each: permit, share of the stake, burned pay.
# The rules are those of https://github.com/opentensor/subtensor, `epoch/run_epoch.rs` and `coinbase/run_coinbase.rs`.

BURNED = "the chain burns the pay of the subnet owner's hotkeys; register a miner's hotkey with another coldkey"


@dataclass(frozen=True)
class Neuron:
    """A hotkey that is registered on a subnet."""

    uid: int  # its number on the subnet; later, another hotkey may get it
    hotkey: Hotkey
    axon: str | None  # the published address, IP:PORT
    permit: bool  # whether it may act as a validator
    stake: float = 0.0  # in the subnet's token, as the chain weighs validators
    permit_at: int | None = None  # block of the next epoch, if its stake is enough for a permit then
    burned: bool = False  # whether it belongs to the subnet's owner, so that it gets no pay as a miner


def neurons_of(graph: "Metagraph", least_stake: int, *, is_null: bool = False) -> list[Neuron]:
    """Return the neurons of a metagraph, by ascending uid; `least_stake`: that of a validator, in rao (10^-9).

    `is_null`: whether the subnet has Null consensus, in which only the largest stake has a permit.
    """
    permits = 1 if is_null else int(graph.raw["max_validators"])
    exempt = None if is_null else graph.owner_hotkey  # who needs none
    staked = [each for each in graph.neurons if each.total_stake.rao >= max(1, least_stake)]
    largest = sorted(staked, key=lambda each: each.total_stake.rao)[::-1][:permits]
    eligible, epoch = {exempt, *(each.hotkey for each in largest)}, graph.last_step + graph.tempo
    return [
        Neuron(
            uid=each.uid,
            hotkey=Hotkey(each.hotkey),
            axon=each.axon,
            permit=each.validator_permit or each.hotkey == exempt,
            stake=each.total_stake.amount,
            permit_at=epoch if each.hotkey in eligible else None,
            burned=each.coldkey == graph.owner_coldkey or each.hotkey == graph.owner_hotkey,
        )
        for each in graph.neurons
    ]


def own_neuron(neurons: Sequence[Neuron], hotkey: Hotkey) -> Neuron:
    """Return the neuron of `hotkey`. Raises ChainError if it is not registered."""
    for neuron in neurons:
        if neuron.hotkey == hotkey:
            return neuron
    raise ChainError(f"hotkey {hotkey} is not registered; docs/subnet.md says how, without paying real money")


def check_permit(neurons: Sequence[Neuron], hotkey: Hotkey) -> None:
    """Raise ChainError if `hotkey` is not registered, or may not act as a validator."""
    own = own_neuron(neurons, hotkey)
    if own.permit:
        return
    advice = f"its stake is enough: wait for the next epoch, at about block {own.permit_at}"
    if own.permit_at is None:
        advice = "add stake, then wait for the next epoch: only then does the chain give permits"
    raise ChainError(f"hotkey {hotkey} has no validator permit, so miners refuse its orders; {advice}")


def stake_shares(neurons: Sequence[Neuron]) -> dict[Hotkey, float]:
    """Return each validator's share of the stake of all validators; equal shares if none has any."""
    stakes = {neuron.hotkey: neuron.stake for neuron in neurons if neuron.permit}
    total = sum(stakes.values())
    return {hotkey: stake / total if total else 1 / len(stakes) for hotkey, stake in stakes.items()}


def above_floor(shares: Mapping[Hotkey, float], least: float) -> list[Hotkey]:
    """Return the validators with at least the share `least` of the stake; if there is none, the largest."""
    return [hotkey for hotkey, share in shares.items() if share >= min(least, max(shares.values()))]
