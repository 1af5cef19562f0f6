"""A subnet in memory that bittensor's client uses instead of a node (`bittensor.Substrate`).

It has the rules of a real subnet on which this package depends: who may publish an address or set weights, and how
often. It shows nothing about how a real chain encodes its data.
"""

import asyncio
import ipaddress
import threading
import time
from dataclasses import dataclass, field

from bittensor import Balance, ChainError
from bittensor.result import ExtrinsicResult

__all__ = ["NETUID", "FakeChain", "FakeNeuron"]

NETUID = 7
BLOCK_SECONDS = 12.0  # of a real chain


@dataclass
class FakeNeuron:
    """A registered hotkey."""

    hotkey: str
    permit: bool = False
    ip: int = 0
    port: int = 0
    served: int = 0  # block in which the address was last published
    updated: int = 0  # block in which the weights were last set


@dataclass
class FakeChain:
    """A chain with one subnet. `speed`: seconds of the chain's time per real second; 0: the test sets `block`."""

    speed: float = 0.0
    block: int = 1000
    weights_rate_limit: int = 100
    serving_rate_limit: int = 50
    commit_reveal: bool = False
    neurons: list = field(default_factory=list)  # by uid
    weights: list = field(default_factory=list)  # (block, hotkey, {hotkey: u16}) of every accepted call, as it arrived
    commits: list = field(default_factory=list)  # (block, hotkey, encrypted weights)
    refused: list = field(default_factory=list)  # (name of the call, name of the error)
    hangs: bool = False  # answer nothing
    unblocked: threading.Event = field(default_factory=threading.Event)  # while it is clear, calls block their threads
    calls: int = 0  # that have come so far; not those that are blocked
    failure: Exception | None = None  # raised by every call
    token_symbols: dict = field(default_factory=dict)

    def __post_init__(self):
        self._began, self._first = time.monotonic(), self.block
        self.unblocked.set()

    def register(self, hotkey, *, permit=False):
        """Register a hotkey with the next free uid."""
        self.neurons.append(FakeNeuron(hotkey, permit))

    def deregister(self, hotkey):
        """Remove a hotkey. Another one gets its uid, as on a real subnet, which is always full."""
        self.neuron(hotkey).__init__(f"successor of {hotkey}")

    def neuron(self, hotkey):
        """The neuron of a hotkey."""
        return next(neuron for neuron in self.neurons if neuron.hotkey == hotkey)

    # --- what bittensor calls ---

    async def connect(self):
        await self._reached()

    async def close(self):
        pass

    def balance(self, rao, netuid=0):
        return Balance(int(rao), netuid)

    async def block_number(self):
        await self._reached()
        if self.speed:
            self.block = self._first + int((time.monotonic() - self._began) * self.speed / BLOCK_SECONDS)
        return self.block

    async def block_hash(self, block=None):
        return hex(self.block if block is None else block)

    async def block_time(self):
        return BLOCK_SECONDS

    async def query(self, module, item, params=None, block_hash=None):
        await self._reached()
        uids = {neuron.hotkey: uid for uid, neuron in enumerate(self.neurons)}
        return {
            "Uids": lambda: uids.get(params[1]),
            "CommitRevealWeightsEnabled": lambda: self.commit_reveal,
            "WeightsSetRateLimit": lambda: self.weights_rate_limit,
            "LastUpdate": lambda: [neuron.updated for neuron in self.neurons],
            "MinAllowedWeights": lambda: 1,
            "MaxWeightsLimit": lambda: 65535,
            "SubnetEpochConsensus": lambda: "Yuma",
            "Tempo": lambda: 360,
            "RevealPeriodEpochs": lambda: 1,
            "LastEpochBlock": lambda: self.block - 10,
            "PendingEpochAt": lambda: 0,
            "SubnetEpochIndex": lambda: 5,
            "BlocksSinceLastStep": lambda: 10,
        }[item]()

    async def query_map(self, module, item, params=None, block_hash=None):
        await self._reached()
        if item == "TokenSymbol":
            return []
        assert item == "Weights"
        uids = {neuron.hotkey: uid for uid, neuron in enumerate(self.neurons)}
        latest = {hotkey: values for _, hotkey, values in self.weights}
        return [(uids[one], [(uids[other], value) for other, value in row.items()]) for one, row in latest.items()]

    async def runtime_call(self, api, method, params, block_hash=None):
        await self._reached()
        if method != "get_metagraph" or params != [NETUID]:
            return None
        axons = [{"ip": each.ip, "port": each.port, "ip_type": 4} for each in self.neurons]
        return {
            "netuid": NETUID,
            "block": self.block,
            "tempo": 360,
            "last_step": 0,
            "blocks_since_last_step": 0,
            "owner_hotkey": "",
            "owner_coldkey": "",
            "network_registered_at": 0,
            "hotkeys": [each.hotkey for each in self.neurons],
            "coldkeys": [""] * len(self.neurons),
            "validator_permit": [each.permit for each in self.neurons],
            "axons": axons,
        }

    async def compose(self, call):
        return call

    async def estimate_fee(self, call, keypair):
        return self.balance(0)

    async def submit(self, call, keypair, **_how):
        await self.block_number()
        signer = next((neuron for neuron in self.neurons if neuron.hotkey == keypair.ss58_address), None)
        error = "HotKeyNotRegisteredInSubNet" if signer is None else getattr(self, f"_{call.function}")(signer, call)
        if error:
            self.refused.append((call.function, error))
        return ExtrinsicResult(not error, error, error=ChainError(error, error) if error else None)

    # --- the calls; each returns the name of an error, or nothing ---

    def _serve_axon(self, signer, call):
        if call.params["ip"] == int(ipaddress.ip_address("127.0.0.1")):
            return "InvalidIpAddress"
        if signer.served and self.block - signer.served < self.serving_rate_limit:
            return "ServingRateLimitExceeded"
        signer.ip, signer.port, signer.served = call.params["ip"], call.params["port"], self.block
        return ""

    def _set_mechanism_weights(self, signer, call):
        if error := self._update(signer):
            return error
        pairs = zip(call.params["dests"], call.params["weights"], strict=True)
        self.weights.append((self.block, signer.hotkey, {self.neurons[uid].hotkey: value for uid, value in pairs}))
        return ""

    def _commit_timelocked_mechanism_weights(self, signer, call):
        if error := self._update(signer):
            return error
        self.commits.append((self.block, signer.hotkey, call.params["commit"]))
        return ""

    def _update(self, signer):
        if not signer.permit:
            return "NeuronNoValidatorPermit"
        if signer.updated and self.block - signer.updated < self.weights_rate_limit:
            return "SettingWeightsTooFast"
        signer.updated = self.block
        return ""

    async def _reached(self):
        self.unblocked.wait(30)  # a node cannot do this, but bittensor can
        self.calls += 1
        await asyncio.sleep(0)
        while self.hangs:  # noqa: ASYNC110  (set in another thread)
            await asyncio.sleep(0.05)
        if self.failure is not None:
            raise self.failure
