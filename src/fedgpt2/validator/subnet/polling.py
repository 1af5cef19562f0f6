"""On a subnet: find the miners that are registered there, and set the weights by which the chain pays them."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache

from fedgpt2.config import MinerChain
from fedgpt2.errors import TooEarlyError, UsageError
from fedgpt2.network.chain.neurons import Neuron, above_floor, check_permit, stake_shares
from fedgpt2.network.chain.subnet import Standing, Subnet
from fedgpt2.network.chain.weights import ChainWeights
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.types import Hotkey
from fedgpt2.validator.miner_knowledge import RankingState
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.ranking.table import ranks
from fedgpt2.validator.subnet.epoch_pay import EpochPay


class Payment:
    """Keeps the addresses of the miners and the validator's weights current. It runs beside the rounds."""

    def __init__(
        self,
        subnet: Subnet,
        signer: Signer,
        named: Sequence[Address],
        discovery: Discovery,
        ranking: RankingState,
        notice: Callable[[str], None],
        by_epochs: EpochPay | None = None,
    ) -> None:
        """`named`: addresses of `--axons`; these miners take part whether they are on the subnet or not.

        `by_epochs`: sets the weights in a run that pays by periods; see `open_epoch_pay`.
        """
        self._subnet = subnet
        self._hotkey = signer.hotkey
        self._named = named
        self._discovery = discovery
        self._say_once = cache(notice)
        self._weights = by_epochs or PayWeights(subnet, signer, ranking, notice)

    async def poll(self) -> None:
        """Read the subnet, connect its miners, and set the weights. Raises as `PayWeights.update`."""
        standing = await self._subnet.standing(self._hotkey)
        self._discovery.follow([*self._named, *miners_on(standing.neurons, self._hotkey, self._named)])
        if advice := too_little_stake(standing.neurons, self._hotkey):
            self._say_once(advice)
        await self._weights.update(standing)


@dataclass(frozen=True)
class _Sent:
    """Weights that the chain has accepted, but does not show yet."""

    round: int
    weights: Mapping[Hotkey, float]
    due: int  # block from which they must show


class PayWeights:
    """In a run that does not pay by periods, sets the newest ranking as the weights, and reads them back."""

    def __init__(self, subnet: Subnet, signer: Signer, ranking: RankingState, notice: Callable[[str], None]) -> None:
        self._subnet = subnet
        self._signer = signer
        self._ranking = ranking
        self._notice = notice
        self._paid = 0  # last round whose ranking was sent
        self._sent: list[_Sent] = []  # oldest first

    async def update(self, standing: Standing) -> None:
        """Send the weights if they are new, lost or about to expire, and the subnet's rate limit allows it.

        Raises ChainError, also if the validator is not registered or has no permit.
        """
        neurons, held = standing
        check_permit(neurons, self._signer.hotkey)
        if held is None:
            return
        self._report(held)
        table = self._ranking.table
        weights = {line.hotkey: line.weight for line in ranks(table) if line.weight and line.hotkey in held.registered}
        if not weights or not held.may_send or (table.round <= self._paid and not held.aged):
            return
        with suppress(TooEarlyError):
            after = await self._subnet.weigh(self._signer, weights, neurons, held)
            self._paid = table.round
            self._sent.append(_Sent(table.round, weights, held.block + held.delay))
            if held.delay:
                due = f"the chain reveals them by block {self._sent[-1].due}"
                self._notice(f"{self._subnet}: committed the weights after round {table.round}; {due}")
            else:
                self._report(after)

    def _report(self, held: ChainWeights) -> None:
        """Report the weights that have arrived, and those that are lost."""
        if arrived := [index for index, sent in enumerate(self._sent) if held.shows(sent.weights)]:
            sent, self._sent = self._sent[arrived[-1]], self._sent[arrived[-1] + 1 :]
            self._notice(
                f"{self._subnet}: set the weights of {many(len(sent.weights), 'miner')} after round {sent.round}"
            )
        if lost := [sent for sent in self._sent if sent.due <= held.block]:
            self._sent, self._paid = [sent for sent in self._sent if sent.due > held.block], 0
            self._notice(
                f"{self._subnet}: the chain has dropped the weights after round {lost[-1].round}; sending anew"
            )


def too_little_stake(neurons: Sequence[Neuron], validator: Hotkey) -> str | None:
    """Return a line if a validator has a permit, but miners with the default `--chain.min_stake` refuse it."""
    shares, least = stake_shares(neurons), MinerChain().min_stake
    if validator not in shares or validator in above_floor(shares, least):
        return None
    return (
        f"miners refuse this validator by default, as it has less than {least:.0%} of the validators' stake; add stake"
    )


def miners_on(neurons: Sequence[Neuron], validator: Hotkey, named: Sequence[Address]) -> Iterator[Address]:
    """Return the published addresses, except those of the validator and of the miners that `--axons` names.

    Each address includes the neuron's hotkey, which the miner there must show.
    """
    others = {validator, *(address.hotkey for address in named)}
    for neuron in neurons:
        if neuron.axon is not None and neuron.hotkey not in others:
            with suppress(UsageError):  # port 0
                yield parse(f"{neuron.hotkey}@{neuron.axon}")
