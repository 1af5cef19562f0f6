"""A subnet in memory that bittensor's client uses instead of a node (`bittensor.Substrate`).

It has the rules of a real subnet on which this package depends, as https://github.com/opentensor/subtensor had them in
June 2026 (commit 14bc6f9): who may publish an address, a commitment or weights, and how often; the reveal of committed
weights; permits, activity and pay at an epoch. `tests_integration/test_runtime.py` checks a real chain's encoding.
Of Null consensus it has only the pay without weights (https://github.com/RaoFoundation/subtensor, `null_epoch.rs`).
"""

import asyncio
import ipaddress
import os
import threading
import time
from contextlib import contextmanager
from dataclasses import dataclass, field
from unittest import mock

import bittensor_core
from bittensor import Balance, ChainError
from bittensor.result import ExtrinsicResult

from tests.support.waiting import TIMEOUT

__all__ = ["BLOCK_SECONDS", "NETUID", "OWNER", "Epoch", "FakeChain", "FakeNeuron", "offline_client"]

NETUID = 7
BLOCK_SECONDS = 12.0  # of a real chain
RAO = 10**9
OWNER = "coldkey of the owner"
PLAINTEXTS = {}  # encrypted weights -> (uids, weights, version key); a real chain gets the key from drand
_COMMITMENT_SPACE, _LEAST_SPACE = 3100, 100  # bytes of a hotkey in an epoch, and the least that a commitment takes
_REVEAL_BLOCKS = 3  # bittensor encrypts weights for a key that appears so long after their epoch has begun
_KEPT_BLOCKS = 256  # whose state a node keeps


@contextmanager
def offline_client(folder):
    """Let the fake learn what bittensor encrypts, and let bittensor keep its symbols of tokens in `folder`."""
    encrypt = bittensor_core.get_encrypted_commit_v2

    def watched(**given):
        commit, reveal_round = encrypt(**given)
        PLAINTEXTS[bytes(commit)] = given["uids"], given["weights"], given["version_key"]
        return commit, reveal_round

    with (
        mock.patch.object(bittensor_core, "get_encrypted_commit_v2", watched),
        mock.patch.dict(os.environ, BTCLI_TOKEN_SYMBOLS_CACHE=str(folder / "symbols.json")),
    ):
        yield


@dataclass(frozen=True)
class Epoch:
    """The end of an epoch."""

    block: int
    weights: dict  # validator -> hotkey -> u16, as the chain held them
    pay: dict  # hotkey -> its share of the miners' pay; empty if nobody was paid


@dataclass
class FakeNeuron:
    """A registered hotkey."""

    hotkey: str
    permit: bool = False
    stake: float = 0.0
    coldkey: str = "coldkey of a stranger"
    ip: int = 0
    port: int = 0
    registered: int = 0  # block
    served: int = 0  # block in which the address was last published
    updated: int = 0  # block in which weights were last set or committed
    row: dict = field(default_factory=dict)  # its weights: uid -> u16
    commitment: dict | None = None
    space: tuple = (0, 0)  # an epoch, and the bytes of its commitments in it


@dataclass
class FakeChain:
    """A chain with one subnet. `speed`: seconds of the chain's time per real second; 0: the test sets `block`.

    The public coroutines and `balance` are what bittensor calls. Each method that runs a submitted call, such as
    `_serve_axon`, returns the name of an error, or nothing.
    """

    speed: float = 0.0
    block: int = 1000
    tempo: int = 360  # blocks of an epoch; until it is changed, one begins with each multiple
    weights_rate_limit: int = 100
    serving_rate_limit: int = 50
    activity_cutoff: int = 5000
    version_key: int = 0
    max_weight: float = 1.0  # only in the storage, by which bittensor cuts weights; the chain ignores it
    fewest_weights: int = 1
    max_validators: int = 64
    least_stake: float = 0.0
    owner_hotkey: str = "hotkey of the owner"
    commit_reveal: bool = False
    reveal_epochs: int = 1
    reveals_early: bool = False  # whether the key to committed weights is there in the very block that ends an epoch
    consensus: str = "Yuma"
    neurons: list = field(default_factory=list)  # by uid
    weights: list = field(default_factory=list)  # (block, hotkey, {hotkey: u16}) of all weights that were stored
    commits: list = field(default_factory=list)  # (epoch, hotkey, encrypted weights) that wait for their reveal
    refused: list = field(default_factory=list)  # (name of the call, name of the error)
    hangs: bool = False  # answer nothing
    unblocked: threading.Event = field(default_factory=threading.Event)  # while it is clear, calls block their threads
    calls: int = 0  # that have come so far; not those that are blocked
    connections: int = 0
    metagraphs: int = 0  # that were asked for
    failure: Exception | None = None  # raised by every call
    token_symbols: dict = field(default_factory=dict)

    def __post_init__(self):
        self._began, self._first, self._epoch = time.monotonic(), self.block, self.block // self.tempo
        self._epoch_block = self._epoch * self.tempo  # with which the present epoch began
        self._epochs = []
        self._past_rows = {}  # block -> all rows of weights, for the end of each epoch and the block before it
        self._lock = threading.Lock()
        self.unblocked.set()

    def register(self, hotkey, *, permit=False, **more):
        """Register a hotkey with the next free uid; with a `permit`, it has stake too, so that it keeps it."""
        self._advance()
        self.neurons.append(FakeNeuron(hotkey, permit, **{"stake": 1000.0 * permit, "registered": self.block, **more}))

    def deregister(self, hotkey, successor=None):
        """Remove a hotkey and the weights for it. Another one gets its uid, as on a real subnet, which is full."""
        self._advance()
        uid = self._uids()[hotkey]
        self.neurons[uid] = FakeNeuron(successor or f"successor of {hotkey}", registered=self.block, updated=self.block)
        for neuron in self.neurons:
            neuron.row = {other: 0 if other == uid else weight for other, weight in neuron.row.items()}

    def neuron(self, hotkey):
        """The neuron of a hotkey."""
        return self.neurons[self._uids()[hotkey]]

    def pay(self):
        """The share of the miners' pay that each hotkey would get at an epoch now; the rest is burned."""
        self._advance()
        return self._pay(self.block)

    @property
    def epochs(self):
        """The epochs that have ended so far, oldest first."""
        self._advance()
        return self._epochs

    @property
    def blocks_left(self):
        """Until the present epoch ends."""
        self._advance()
        return self._epoch_block + self.tempo - self.block

    def _pay(self, block):
        active = [each for each in self.neurons if each.permit and each.updated + self.activity_cutoff >= block]
        rows = [(self._counted(each), each.stake) for each in active]
        earned = {}
        for uid, miner in enumerate(self.neurons):
            votes = [(row.get(uid, 0) / (sum(row.values()) or 1), stake) for row, stake in rows]
            earned[miner.hotkey] = sum(min(weight, _consensus(votes)) * stake for weight, stake in votes)
        if self.consensus == "Null" and not any(earned.values()):
            earned = dict.fromkeys(earned, 1.0)
        paid = [each.hotkey for each in self.neurons if each.coldkey != OWNER and each.hotkey != self.owner_hotkey]
        return {hotkey: earned[hotkey] / sum(earned.values()) for hotkey in paid if earned[hotkey]}

    def _counted(self, validator):
        """Its weights without the one for itself, which counts only for the owner's hotkey."""
        own = None if validator.hotkey == self.owner_hotkey else self._uids()[validator.hotkey]
        return {uid: weight for uid, weight in validator.row.items() if uid != own}

    def _uids(self):
        return {neuron.hotkey: uid for uid, neuron in enumerate(self.neurons)}

    def _advance(self):
        """Go to the present block, through the reveals and the ends of epochs on the way."""
        with self._lock:
            if self.speed:
                self.block = self._first + int((time.monotonic() - self._began) * self.speed / BLOCK_SECONDS)
            while self._epoch_block + self.tempo <= self.block:
                self._reveal()
                self._end_epoch()
            if self.block >= self._epoch_block + _REVEAL_BLOCKS:
                self._reveal()

    def _reveal(self):
        for commit in [each for each in self.commits if each[0] + self.reveal_epochs <= self._epoch]:
            self.commits.remove(commit)
            if commit[1] in self._uids():
                self._store(self.neuron(commit[1]), *PLAINTEXTS[commit[2]])  # nobody hears of an error

    def _end_epoch(self):
        """Pay by the weights, and give permits."""
        self._epoch += 1
        self._epoch_block += self.tempo
        self._past_rows[self._epoch_block - 1] = [each.row for each in self.neurons]
        if self.reveals_early:
            self._reveal()
        self._past_rows[self._epoch_block] = [each.row for each in self.neurons]
        held = {
            each.hotkey: {self.neurons[uid].hotkey: weight for uid, weight in each.row.items() if weight}
            for each in self.neurons
            if each.row
        }
        self._epochs.append(Epoch(self._epoch_block, held, self._pay(self._epoch_block)))
        staked = [each for each in self.neurons if each.stake and each.stake >= self.least_stake]
        largest = sorted(staked, key=lambda each: each.stake)[-self.max_validators :]
        for each in self.neurons:
            each.permit = each in largest or each.hotkey == self.owner_hotkey

    def _row_at(self, uid, block_hash):
        block = self.block if block_hash is None else int(block_hash, 16)
        if block == self.block or block not in self._past_rows:
            return self.neurons[uid].row
        if block < self.block - _KEPT_BLOCKS:
            raise ChainError(f"State discarded for {block_hash}")
        rows = self._past_rows[block]
        return rows[uid] if uid < len(rows) else {}

    async def connect(self):
        self.connections += 1
        await self._reached()

    async def close(self):
        pass

    def balance(self, rao, netuid=0):
        return Balance(int(rao), netuid)

    async def block_number(self):
        await self._reached()
        return self.block

    async def block_hash(self, block=None):
        return hex(self.block if block is None else block)

    async def block_time(self):
        return BLOCK_SECONDS

    async def query(self, module, item, params=None, block_hash=None):
        await self._reached()
        return {
            "Uids": lambda: self._uids().get(params[1]),
            "Weights": lambda: list(self._row_at(params[1], block_hash).items()),
            "StakeThreshold": lambda: int(self.least_stake * RAO),
            "CommitRevealWeightsEnabled": lambda: self.commit_reveal,
            "WeightsSetRateLimit": lambda: self.weights_rate_limit,
            "LastUpdate": lambda: [neuron.updated for neuron in self.neurons],
            "ValidatorPermit": lambda: [neuron.permit for neuron in self.neurons],
            "MinAllowedWeights": lambda: self.fewest_weights,
            "MaxWeightsLimit": lambda: int(65535 * self.max_weight),
            "SubnetEpochConsensus": lambda: self.consensus,
            "MechanismCountCurrent": lambda: 1,
            "Tempo": lambda: self.tempo,
            "RevealPeriodEpochs": lambda: self.reveal_epochs,
            "LastEpochBlock": lambda: self._epoch_block,
            "PendingEpochAt": lambda: 0,
            "SubnetEpochIndex": lambda: self._epoch,
            "BlocksSinceLastStep": lambda: self.block - self._epoch_block,
        }[item]()

    async def query_map(self, module, item, params=None, block_hash=None):
        await self._reached()
        return {
            "TokenSymbol": list,
            "RevealedCommitments": list,
            "CommitmentOf": lambda: [(each.hotkey, each.commitment) for each in self.neurons if each.commitment],
            "Uids": lambda: list(self._uids().items()),
            "Weights": lambda: [(uid, list(each.row.items())) for uid, each in enumerate(self.neurons) if each.row],
        }[item]()

    async def runtime_call(self, api, method, params, block_hash=None):
        await self._reached()
        if method != "get_metagraph" or params != [NETUID]:
            return None
        self.metagraphs += 1
        return {
            "netuid": NETUID,
            "block": self.block,
            "tempo": self.tempo,
            "last_step": self._epoch_block,
            "blocks_since_last_step": self.block - self._epoch_block,
            "owner_hotkey": self.owner_hotkey,
            "owner_coldkey": OWNER,
            "network_registered_at": 0,
            "weights_version": self.version_key,
            "max_weights_limit": 65535,
            "min_allowed_weights": self.fewest_weights,
            "weights_rate_limit": self.weights_rate_limit,
            "activity_cutoff": self.activity_cutoff,
            "max_validators": self.max_validators,
            "commit_reveal_weights_enabled": self.commit_reveal,
            "commit_reveal_period": self.reveal_epochs,
            "hotkeys": [each.hotkey for each in self.neurons],
            "coldkeys": [each.coldkey for each in self.neurons],
            "validator_permit": [each.permit for each in self.neurons],
            "last_update": [each.updated for each in self.neurons],
            "block_at_registration": [each.registered for each in self.neurons],
            "total_stake": [int(each.stake * RAO) for each in self.neurons],
            "axons": [{"ip": each.ip, "port": each.port, "ip_type": 4} for each in self.neurons],
        }

    async def compose(self, call):
        return call

    async def estimate_fee(self, call, keypair):
        return self.balance(0)

    async def submit(self, call, keypair, **_how):
        await self._reached()
        signer = next((neuron for neuron in self.neurons if neuron.hotkey == keypair.ss58_address), None)
        error = "HotKeyNotRegisteredInSubNet" if signer is None else getattr(self, f"_{call.function}")(signer, call)
        if error:
            self.refused.append((call.function, error))
        return ExtrinsicResult(not error, error, error=ChainError(error, error) if error else None)

    def _serve_axon(self, signer, call):
        if call.params["ip"] == int(ipaddress.ip_address("127.0.0.1")):
            return "InvalidIpAddress"
        if signer.served and self.block - signer.served < self.serving_rate_limit:
            return "ServingRateLimitExceeded"
        signer.ip, signer.port, signer.served = call.params["ip"], call.params["port"], self.block
        return ""

    def _set_commitment(self, signer, call):
        (fields,) = call.params["info"]["fields"]
        size = sum(int(kind.removeprefix("Raw")) for each in fields for kind in each)
        used = max(size, _LEAST_SPACE) + (signer.space[1] if signer.space[0] == self._epoch else 0)
        if used > _COMMITMENT_SPACE:
            return "SpaceLimitExceeded"
        signer.commitment, signer.space = (
            {"deposit": 0, "block": self.block, "info": {"fields": fields}},
            (self._epoch, used),
        )
        return ""

    def _set_mechanism_weights(self, signer, call):
        if self._too_soon(signer):
            return "SettingWeightsTooFast"
        if error := self._store(signer, call.params["dests"], call.params["weights"], call.params["version_key"]):
            return error
        signer.updated = self.block
        return ""

    def _commit_timelocked_mechanism_weights(self, signer, call):
        """Permit, stake and version key are checked only at the reveal; the validator counts as active at once."""
        if self._too_soon(signer):
            return "CommittingWeightsTooFast"
        self.commits.append((self._epoch, signer.hotkey, bytes(call.params["commit"])))
        signer.updated = self.block
        return ""

    def _too_soon(self, signer):
        return signer.updated and self.block - signer.updated < self.weights_rate_limit

    def _store(self, signer, uids, values, version_key):
        owner = signer.hotkey == self.owner_hotkey
        if signer.stake < self.least_stake and not owner:
            return "NotEnoughStakeToSetWeights"
        if version_key < self.version_key:
            return "IncorrectWeightVersionKey"
        only_own = list(uids) == [self._uids()[signer.hotkey]]
        if not (signer.permit or owner or only_own):
            return "NeuronNoValidatorPermit"
        if len(uids) < min(self.fewest_weights, len(self.neurons)) and not only_own:
            return "WeightVecLengthIsLow"
        signer.row = dict(zip(uids, values, strict=True))
        self.weights.append((self.block, signer.hotkey, {self.neurons[uid].hotkey: signer.row[uid] for uid in uids}))
        return ""

    async def _reached(self):
        self.unblocked.wait(TIMEOUT)  # a node cannot do this, but bittensor can
        self.calls += 1
        await asyncio.sleep(0)
        while self.hangs:  # noqa: ASYNC110  (set in another thread)
            await asyncio.sleep(0.05)
        if self.failure is not None:
            raise self.failure
        self._advance()


def _consensus(votes):
    """The largest weight that half of the stake supports; `votes`: (weight, stake) of each validator."""
    half = sum(stake for _, stake in votes) / 2
    return max(least for least, _ in votes if sum(stake for weight, stake in votes if weight >= least) >= half)
