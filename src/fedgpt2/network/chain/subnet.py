"""The requests of miners and validators to a subnet of a Bittensor chain.

A subnet lists hotkeys (public keys) and the addresses that they have published. The hotkeys with a validator permit
may set weights, by which the chain pays the miners.

Each request uses a connection of its own, in a thread with its own event loop, and has a time limit. So a chain that
fails or hangs cannot delay a round, and after an outage no broken connection is left.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from fedgpt2.config import Chain
from fedgpt2.errors import ChainError, TooEarlyError, UsageError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.network.chain.neurons import Neuron, neurons_of
from fedgpt2.network.chain.weights import ChainWeights, weights_of
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey

if TYPE_CHECKING:  # bittensor is imported only where it is used, because that takes half a second
    from bittensor import Client, Substrate
    from bittensor.metagraph import Metagraph

__all__ = ["Subnet", "open_subnet", "poll"]

T = TypeVar("T")

_FIRST_PAUSE = 5.0  # seconds; it doubles after each poll, because a new run gives up if it finds no miners in a minute

# raised by bittensor if it cannot read an answer, for example because the chain was upgraded and bittensor was not
_UNREADABLE = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class Subnet:
    """A subnet. All methods raise ChainError if the chain does not answer in time, or refuses the request."""

    def __init__(self, config: Chain, substrate: "Substrate | None" = None) -> None:
        """`substrate` replaces the connection to `config.network`."""
        self.config = config
        self._substrate = substrate

    def __str__(self) -> str:
        return f"subnet {self.config.netuid} of {self.config.network}"

    async def neurons(self) -> Sequence[Neuron]:
        """Return the neurons of the subnet, by ascending uid."""

        async def read(client: "Client") -> Sequence[Neuron]:
            least_stake = await client.query(("SubtensorModule", "StakeThreshold"))
            consensus = await client.query(("SubtensorModule", "SubnetEpochConsensus"), [self.config.netuid])
            is_null = consensus in ("Null", {"Null": None})
            return neurons_of(await self._metagraph(client), int(least_stake or 0), is_null=is_null)

        return await self._request(read)

    async def weights(self, uid: int) -> ChainWeights:
        """Return the weights that the chain holds for the validator `uid`."""

        async def read(client: "Client") -> ChainWeights:
            graph = await self._metagraph(client)
            row = await client.query(("SubtensorModule", "Weights"), [self.config.netuid, uid], block=graph.block)
            return weights_of(graph, uid, {int(miner): int(weight) for miner, weight in row or ()})

        return await self._request(read)

    async def commitments(self) -> Mapping[Hotkey, tuple[int, str]]:
        """Return the latest text that each registered hotkey has published with `commit`, after its block."""

        async def read(client: "Client") -> Mapping[Hotkey, tuple[int, str]]:
            found = (await client.subnets.commitments(self.config.netuid)).values()
            return {Hotkey(each.hotkey): (each.block, each.data) for each in found if each.uid is not None}

        return await self._request(read)

    async def commit(self, signer: Signer, text: str) -> None:
        """Publish a text of at most 128 bytes for the signer's hotkey; the chain allows about 30 in an epoch."""

        async def submit(client: "Client") -> None:
            from bittensor import calls

            info = {"fields": [[{f"Raw{len(text.encode())}": f"0x{text.encode().hex()}"}]]}
            call = calls.Commitments.set_commitment(self.config.netuid, info)
            result = await client.submit_call(call, signer.keypair, signer="hotkey", wait_for_finalization=False)
            result.raise_for_failure()

        await self._request(submit)

    async def publish(self, signer: Signer, ip: str, port: int) -> None:
        """Publish the address of the signer's axon. Raises TooEarlyError if it was published a short time ago."""
        await self._submit("serve_axon", {"ip": ip, "port": port}, signer)

    async def set_weights(self, signer: Signer, weights: Mapping[int, float], version_key: int = 0) -> None:
        """Set the signer's weights, uid -> weight; only their ratios matter, and not all may be 0.

        Bittensor scales them so that the largest becomes 65535, and encrypts them if the subnet requires it. Raises
        TooEarlyError, before anything is signed, if the subnet's rate limit does not allow new weights yet.
        """
        await self._submit("set_weights", {"weights": dict(weights), "version_key": version_key}, signer)

    async def _metagraph(self, client: "Client") -> "Metagraph":
        graph = await client.subnets.metagraph(self.config.netuid, commitments=False)
        if graph is None:
            raise ChainError("there is no such subnet")
        return graph

    async def _submit(self, operation: str, arguments: Mapping[str, Any], signer: Signer) -> None:
        """Sign and submit an operation of bittensor; return once it is in a block."""
        everything = {"netuid": self.config.netuid, **arguments}

        async def submit(client: "Client") -> None:
            result = await client.execute_tool(operation, everything, signer.keypair, wait_for_finalization=False)
            result.raise_for_failure()

        await self._request(submit)

    async def _request(self, work: Callable[["Client"], Awaitable[T]]) -> T:
        """Connect, and return the result of `work`."""
        seconds = self.config.request_seconds
        try:
            async with asyncio.timeout(seconds):  # also holds if the thread blocks, for example to look up an address
                return await off_loop(self._connected, work)
        except TimeoutError as error:
            raise ChainError(f"no answer within {seconds:g} s") from error

    def _connected(self, work: Callable[["Client"], Awaitable[T]]) -> T:
        """Do the same as `_request`, but block."""
        import bittensor

        async def run() -> T:
            async with (
                asyncio.timeout(self.config.request_seconds),
                bittensor.Client(self.config.network, substrate=self._substrate) as client,
            ):
                return await work(client)

        try:
            return asyncio.run(run())
        except TimeoutError:
            raise
        except (bittensor.BittensorError, OSError, *_UNREADABLE) as error:
            early = getattr(error, "code", None) == bittensor.ErrorCode.RATE_LIMITED
            raise (TooEarlyError if early else ChainError)(printable(str(error) or type(error).__name__)) from error


def open_subnet(config: Chain) -> Subnet | None:
    """Return the subnet of the settings, if there is one. Blocking. Raises UsageError for an unknown network."""
    if not config.netuid:
        return None
    from bittensor.settings import resolve_endpoint

    try:
        resolve_endpoint(config.network)
    except ValueError as error:
        raise UsageError(f"--chain.network: {error}") from error
    return Subnet(config)


async def poll(
    subnet: Subnet, update: Callable[[Sequence[Neuron]], Awaitable[None]], say: Callable[[str], None]
) -> None:
    """Every `--chain.poll_seconds`, at first more often, pass the neurons of the subnet to `update`, until cancelled.

    If the chain or `update` raises a ChainError, this prints a line with `say`, and another one when all works again.
    """
    told: set[str] = set()
    pause = min(_FIRST_PAUSE, subnet.config.poll_seconds)
    while True:
        try:
            await update(await subnet.neurons())
        except ChainError as error:
            if str(error) not in told:
                say(f"{subnet}: {error}; trying again every {subnet.config.poll_seconds:g} s")
            told.add(str(error))
        else:
            if told:
                say(f"{subnet}: works again")
            told.clear()
        await asyncio.sleep(pause)
        pause = min(2 * pause, subnet.config.poll_seconds)
