"""The hotkeys of a subnet, and what the chain's rules mean for each: permit, share of the stake, burned pay.

The rules are those of https://github.com/opentensor/subtensor, `epoch/run_epoch.rs` and `coinbase/run_coinbase.rs`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from fedgpt2.errors import ChainError
from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    from bittensor.metagraph import Metagraph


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
