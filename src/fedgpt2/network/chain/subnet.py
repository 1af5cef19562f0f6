"""The requests of miners and validators to a subnet of a Bittensor chain.

A subnet lists hotkeys (public keys) and the addresses that they have published. The hotkeys with a validator permit
may set weights, by which the chain pays the miners.

Each request uses a connection of its own, in a thread with its own event loop, and has a time limit. So a chain that
fails or hangs cannot delay a round, and after an outage no broken connection is left. Public nodes
limit connections and metagraphs, so one request reads all that a poll needs.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from fedgpt2.config import Chain
from fedgpt2.errors import ChainError, TooEarlyError, UsageError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.network.chain.neurons import Neuron, neurons_of, own_neuron
from fedgpt2.network.chain.weights import LARGEST, ChainWeights, weights_of
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey

if TYPE_CHECKING:  # bittensor is imported only where it is used, because that takes half a second
    from bittensor import Client, Substrate
    from bittensor.metagraph import Metagraph


T = TypeVar("T")

_FIRST_PAUSE = 5.0  # seconds; it doubles after each poll, because a new run gives up if it finds no miners in a minute
_NULL_WEIGHTS = 2_500  # that a validator may set under Null consensus, over all mechanisms of the subnet
_MAX_AGE = 240  # blocks; a node that is no archive discards the state of a block after about 256 more

# raised by bittensor if it cannot read an answer, for example because the chain was upgraded and bittensor was not
_UNREADABLE = (ArithmeticError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class Standing(NamedTuple):
    """What a validator sees of its subnet at one block."""

    neurons: Sequence[Neuron]  # by ascending uid
    held: ChainWeights | None  # its weights; None if it is not registered


class Subnet:
    """A subnet. All methods raise ChainError if the chain does not answer in time, or refuses the request."""

    def __init__(self, config: Chain, substrate: "Substrate | None" = None) -> None:
        """`substrate` replaces the connection to `config.network`."""
        self.config = config
        self._substrate = substrate
        self._recent: tuple[float, Sequence[Neuron]] | None = None  # when `standing` last read the neurons, and they

    def __str__(self) -> str:
        return f"subnet {self.config.netuid} of {self.config.network}"

    async def neurons(self) -> Sequence[Neuron]:
        """Return the neurons of the subnet, by ascending uid."""

        async def read(client: "Client") -> Sequence[Neuron]:
            return await self._neurons(client, await self._metagraph(client), is_null=await self._is_null(client))

        return await self._request(read)

    async def recent_neurons(self) -> Sequence[Neuron]:
        """Return the neurons that the polls of `standing` keep current; without such polls, ask the chain."""
        if self._recent and time.monotonic() - self._recent[0] < 2 * self.config.poll_seconds:
            return self._recent[1]
        return await self.neurons()

    async def standing(self, validator: Hotkey) -> Standing:
        """Return the neurons, and the weights that the chain holds for `validator`."""

        async def read(client: "Client") -> Standing:
            graph = await self._metagraph(client)
            is_null = await self._is_null(client)
            neurons = await self._neurons(client, graph, is_null=is_null)
            uid = next((each.uid for each in neurons if each.hotkey == validator), None)
            if uid is None:
                return Standing(neurons, None)
            row = await self._row(client, uid, graph.block)
            limit = await client.query(("SubtensorModule", "MaxWeightsLimit"), [self.config.netuid], block=graph.block)
            held = weights_of(graph, uid, row, LARGEST if limit is None else int(limit))
            is_early = await self._is_revealed_early(client, uid, held)
            most = await self._longest_row(client) if is_null else None
            return Standing(neurons, replace(held, most=most, is_null=is_null, is_revealed_early=is_early))

        standing = await self._request(read)
        self._recent = time.monotonic(), standing.neurons
        return standing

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

    async def weigh(
        self, signer: Signer, weights: Mapping[Hotkey, float], neurons: Sequence[Neuron], held: ChainWeights
    ) -> ChainWeights:
        """Set weights for some of the `neurons` as `set_weights` does; return `held` as it is afterwards."""
        netuid, uid = self.config.netuid, own_neuron(neurons, signer.hotkey).uid
        by_uid = {each.uid: weights[each.hotkey] for each in neurons if each.hotkey in weights}

        async def send(client: "Client") -> ChainWeights:
            await self._execute(client, "set_weights", {"weights": by_uid, "version_key": held.version_key}, signer)
            block = (await client.at()).block
            row = await self._row(client, uid, block)
            updates = await client.query(("SubtensorModule", "LastUpdate"), [netuid], block=block)
            stored = {each.hotkey: row[each.uid] for each in neurons if row.get(each.uid)}
            return replace(held, block=block, weights=stored, updated=int(updates[uid]))

        return await self._request(send)

    async def _metagraph(self, client: "Client") -> "Metagraph":
        graph = await client.subnets.metagraph(self.config.netuid, commitments=False)
        if graph is None:
            raise ChainError("there is no such subnet")
        return graph

    async def _neurons(self, client: "Client", graph: "Metagraph", *, is_null: bool) -> Sequence[Neuron]:
        least_stake = await client.query(("SubtensorModule", "StakeThreshold"))
        return neurons_of(graph, int(least_stake or 0), is_null=is_null)

    async def _is_null(self, client: "Client") -> bool:
        consensus = await client.query(("SubtensorModule", "SubnetEpochConsensus"), [self.config.netuid])
        return consensus in ("Null", {"Null": None})

    async def _longest_row(self, client: "Client") -> int:
        mechanisms = await client.query(("SubtensorModule", "MechanismCountCurrent"), [self.config.netuid])
        return max(1, _NULL_WEIGHTS // int(mechanisms or 1))

    async def _is_revealed_early(self, client: "Client", uid: int, held: ChainWeights) -> bool:
        """Whether the block that last paid has revealed new weights of the validator `uid`; False if it is too old."""
        if not (held.reveal_epochs and held.epoch) or held.block - held.epoch > _MAX_AGE:
            return False
        before = await self._row(client, uid, held.epoch - 1)
        after = await self._row(client, uid, held.epoch)
        # A deregistration also changes the row, but only by setting a weight to 0.
        return after.keys() != before.keys() or any(weight not in (0, before[miner]) for miner, weight in after.items())

    async def _row(self, client: "Client", uid: int, block: int) -> dict[int, int]:
        """Return the weights of the validator `uid` at `block`: uid -> weight."""
        row = await client.query(("SubtensorModule", "Weights"), [self.config.netuid, uid], block=block)
        return {int(miner): int(weight) for miner, weight in row or ()}

    async def _submit(self, operation: str, arguments: Mapping[str, Any], signer: Signer) -> None:
        await self._request(lambda client: self._execute(client, operation, arguments, signer))

    async def _execute(self, client: "Client", operation: str, arguments: Mapping[str, Any], signer: Signer) -> None:
        """Sign and submit an operation of bittensor; return once it is in a block."""
        everything = {"netuid": self.config.netuid, **arguments}
        result = await client.execute_tool(operation, everything, signer.keypair, wait_for_finalization=False)
        result.raise_for_failure()

    async def _request(self, work: Callable[["Client"], Awaitable[T]]) -> T:
        """Connect, and return the result of `work`."""
        seconds = self.config.request_seconds
        try:
            async with asyncio.timeout(seconds):  # also holds if the thread blocks, for example to look up an address
                return await self._apart(work)
        except TimeoutError as error:
            raise ChainError(f"no answer within {seconds:g} s") from error

    async def _apart(self, work: Callable[["Client"], Awaitable[T]]) -> T:
        """Run `_connected` in a thread with an event loop of its own."""
        return await off_loop(lambda: asyncio.run(self._connected(work)))

    async def _connected(self, work: Callable[["Client"], Awaitable[T]]) -> T:
        """Do the same as `_request` on the present event loop, but raise TimeoutError at the time limit."""
        import bittensor

        try:
            async with (
                asyncio.timeout(self.config.request_seconds),
                bittensor.Client(self.config.network, substrate=self._substrate) as client,
            ):
                return await work(client)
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
    """Pass the neurons of the subnet to `update` as often as `repeat` does, until cancelled."""

    async def step() -> None:
        await update(await subnet.recent_neurons())

    await repeat(subnet, step, say)


async def repeat(subnet: Subnet, step: Callable[[], Awaitable[bool | None]], say: Callable[[str], None]) -> None:
    """Call `step` every `--chain.poll_seconds`, at first more often, until it returns True.

    If `step` raises a ChainError, this prints a line with `say`, and another one when all works again.
    """
    told: set[str] = set()
    pause = min(_FIRST_PAUSE, subnet.config.poll_seconds)
    while True:
        try:
            if await step():
                return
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
