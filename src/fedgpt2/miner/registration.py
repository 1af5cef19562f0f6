"""Publish a miner's address on a subnet, and accept the orders of the subnet's validators."""

import asyncio
import socket
from collections.abc import Callable, Sequence
from ipaddress import ip_address

from fedgpt2.config import MinerConfig
from fedgpt2.config.network import is_loopback
from fedgpt2.errors import ChainError, UsageError
from fedgpt2.miner.time_sharing import Turns
from fedgpt2.network.chain.neurons import BURNED, Neuron, above_floor, own_neuron, stake_shares
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.own_addresses import reachable
from fedgpt2.protocol.identity.signing import Authenticator, Signer
from fedgpt2.types import Hotkey

_LEAST_SHARE = 1e-3  # of the time, for a validator that is accepted without stake


def public_address(config: MinerConfig, port: int) -> Address:
    """Return the address that the miner publishes; `port`: the one it listens on. Raises UsageError."""
    if config.chain.axon:
        address = parse(config.chain.axon, "--chain.axon")
        if address.connects_itself:
            raise UsageError(f"--chain.axon {config.chain.axon}: not HOST:PORT")
        return address
    if is_loopback(config.axon.host):
        raise UsageError(f"--axon.host {config.axon.host}: validators cannot reach it; use --axon.host 0.0.0.0")
    return Address(reachable(config.axon.host), port)


class Registration:
    """Keeps the published address of a miner and its list of validators and stakes current."""

    def __init__(
        self,
        config: MinerConfig,
        subnet: Subnet,
        signer: Signer,
        authenticator: Authenticator,
        turns: Turns,
        port: int,
        say: Callable[[str], None],
    ) -> None:
        """`port`: the one on which the miner listens."""
        self._config = config
        self._subnet = subnet
        self._signer = signer
        self._authenticator = authenticator
        self._turns = turns
        self._port = port
        self._say = say
        self._burned = False

    async def update(self, neurons: Sequence[Neuron]) -> None:
        """Accept the validators among `neurons`; publish the miner's address if it differs from the published one.

        Raises ChainError, also if the miner is not registered.
        """
        self._accept(neurons)
        own = own_neuron(neurons, self._signer.hotkey)
        if own.burned and not self._burned:
            self._say(f"{self._subnet}: this miner earns nothing: {BURNED}")
        self._burned = own.burned
        addresses = await self._addresses()
        if own.axon not in [str(address) for address in addresses]:
            await self._subnet.publish(self._signer, addresses[0].host, addresses[0].port)
            public = ip_address(addresses[0].host).is_global
            hint = "" if public else "; it is a private one: name the public one with --chain.axon"
            self._say(f"{self._subnet}: published {addresses[0]} as the address of this miner{hint}")

    def _accept(self, neurons: Sequence[Neuron]) -> None:
        """Accept the named validators, or else all with enough stake; share the miner's time by their stakes."""
        shares, least = stake_shares(neurons), self._config.chain.min_stake
        named = [Hotkey(hotkey) for hotkey in self._config.axon.validators]
        accepted = named or above_floor(shares, least)
        self._authenticator.allowed = frozenset(accepted)
        self._turns.stakes = {hotkey: max(shares.get(hotkey, 0.0), least, _LEAST_SHARE) for hotkey in accepted}

    async def _addresses(self) -> Sequence[Address]:
        """Return the addresses under which the miner can be reached, with IP addresses as hosts.

        Raises ChainError if there is none.
        """
        address = public_address(self._config, self._port)
        family = socket.AF_INET6 if ":" in self._config.axon.host else socket.AF_INET
        loop = asyncio.get_running_loop()
        try:
            found = await loop.getaddrinfo(address.host, address.port, family=family, type=socket.SOCK_STREAM)
        except OSError as error:
            raise ChainError(f"cannot publish {address}: the host has no IP address") from error
        return [Address(str(each[4][0]), address.port) for each in found]
