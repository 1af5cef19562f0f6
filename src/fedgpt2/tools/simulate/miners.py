"""The miners of a simulation, which the validator reaches over links in memory, without a network.

First each honest miner computes its real gradient, one after the other. Then an `Attack` computes the answers of all
hostile miners. The gradients are sent one at a time, in a random order drawn from the seed. So if the validator waits
for only a part of them (`--round.quorum` below 1), the seed alone decides which ones are too late.
"""

import asyncio
import threading
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager
from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import SimulationConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.errors import MinerFault, PeerError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.answer_encoding import ComputeResult
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.trainer import KeptModel, Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.messages import Envelope, Order, Receipt, decode
from fedgpt2.protocol.round_record import SIMULATED_AXON
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.tools.simulate.attacks.base import Attack, LoggedAttack, RoundView, answer, submissions
from fedgpt2.tools.simulate.attacks.noise import NoisePool
from fedgpt2.tools.simulate.emulated_links import EmulatedLink, Timetable
from fedgpt2.tools.simulate.honest_miners import Behaviour, HonestMiners, as_asked
from fedgpt2.tools.simulate.hostile_work import HostileWork
from fedgpt2.tools.simulate.memory_link import Answer, MemoryLink, unsigned
from fedgpt2.tools.simulate.participants import Participants, derive_seed
from fedgpt2.tools.simulate.pending_orders import Outcome, PendingOrder, RoundOrders
from fedgpt2.tools.simulate.ray_engine import RayEngine
from fedgpt2.training import codec
from fedgpt2.training.gradient import registry
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.training.gradient.work_log_writer import writes_log
from fedgpt2.training.weights.rounding import round_weights, rounding_update
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.aggregation.registry import pipeline, terms

"""A miner's answer to an order: its message and the body with the gradient, or an error if it sends none."""

_NO_GRADIENT = Refused(Reason.COMPUTE_FAILED, "no honest miner has computed a gradient to attack with")


class SimulatedMiners:
    """All miners of a run; every link sends its messages here. Without an `attack`, hostile miners are absent."""

    def __init__(
        self,
        config: SimulationConfig,
        participants: Participants,
        corpus: Corpus,
        device: torch.device,
        attack: Attack | None,
        behaviours: Mapping[int, Behaviour],
    ) -> None:
        """`behaviours`: miner index -> function that replaces what this honest miner computes."""
        self.config = config
        self.participants = participants
        self.device = device
        # honest miner's hotkey -> its row in `HonestMiners`
        self._places = {participants.hotkeys[i]: place for place, i in enumerate(participants.honest)}
        self._corpus = corpus
        self._schema = config.model.shape.schema()
        network = build_network(config.model.shape, FlatState(self._schema).to(device))
        self._strategy = _strategy(config, network)
        self._model = KeptModel(network)
        self._parallel = self._strategy.parallel if isinstance(self._strategy, RayEngine) else 1
        own = [behaviours.get(i, as_asked) for i in participants.honest]
        self._states = {hotkey: KeptStates() for hotkey in participants.hotkeys}
        trainers = [replace(self._trainer(), states=self._states[hotkey]) for hotkey in self._places]
        self._honest = HonestMiners(own, trainers, self._schema, self._windows)
        self._hostile = HostileWork(self._trainer(), self._windows, self._states)
        self._attack = attack
        self._buffers = MemoryPool()
        self._noise = NoisePool()
        self._round: RoundOrders | None = None
        self._task: asyncio.Task[None] | None = None
        self._stepped, self._shares = 0, dict[str, float]()  # last round with a step; hotkey -> share of its aggregate
        self._number = 0  # number of the current round
        self._before: Tensor | None = None  # model weights of the previous round
        self._held: str | None = None  # their digest
        self._aggregate: Tensor | None = None  # the last aggregate
        self._owners: dict[int, Hotkey] = {}  # slot -> miner of its last order
        self.cosines: dict[int, float | None] = {}  # round -> cosine of aggregate and mean honest gradient
        self._timetable = Timetable(config.emulate, corpus.manifest.seq_len, participants.hotkeys)
        self.links = [
            self._link(ConnectedMiner(hotkey, f"{SIMULATED_AXON}{i}", computes_ahead=True, reads_optimizer=True))
            for i, hotkey in enumerate(participants.hotkeys)
            if attack is not None or hotkey in self._places
        ]

    def _writes_log(self, hotkey: Hotkey) -> bool:
        if hotkey not in self._places:
            return isinstance(self._attack, LoggedAttack)
        return writes_log(self.config.gradient) and self._honest.works_as_asked(self._places[hotkey])

    def _link(self, miner: ConnectedMiner) -> EmulatedLink:
        place = self._places.get(miner.hotkey)
        streams = self.config.engine == "local" and (place is None or self._honest.works_as_asked(place))
        miner = replace(miner, writes_log=self._writes_log(miner.hotkey), streams=streams, duplex=streams)
        miner = replace(miner, logs_states=miner.writes_log)
        if miner.hotkey == self._timetable.host:
            miner = replace(miner, loopback=True, own=place is not None)
        link = MemoryLink(self, miner, self.config.limits.header_bytes, verify=unsigned)
        return EmulatedLink(link, self._timetable, hostile=miner.hotkey not in self._places)

    def _trainer(self) -> Trainer:
        # miners that compute at the same time may have different weights
        return Trainer(self.device, self._strategy, model=self._model if self._parallel == 1 else KeptModel())

    def lease(self, name: str, size: int) -> memoryview:
        """Return the buffer in which the validator receives a miner's gradient; `name`: see `IssuedOrder.buffer`.

        For an honest fp32 gradient this is the memory that already holds it, so nothing is copied.
        """
        slot = name.partition(" ")[0]
        place = self._places.get(self._owners[int(slot)])
        own = None if place is None else self._honest.body(place)
        return own if own is not None and own.nbytes == size else self._buffers.lease(slot, size)

    def work(self, order: bytes, blobs: Mapping[Digest, Blob]) -> AbstractAsyncContextManager[Answer]:
        """Answer an order, see `MemoryMiner`. All orders of a round must arrive in one turn of the event loop."""
        if self._round is None:
            self._round = RoundOrders(blobs)
            self._task = asyncio.create_task(self._work(self._round))  # starts after the last order has arrived
            self._task.add_done_callback(self._round.finished)
        payload = decode(order, Envelope).payload
        asked = decode(payload, Order)
        self._owners[asked.assignment.slot] = Hotkey(asked.receiver)
        return self._round.answer(asked, work_id(payload))

    def take_receipt(self, receipt: bytes) -> None:
        """Store the weight that the miner's gradient had in the last aggregate; hostile miners use it."""
        told = decode(decode(receipt, Envelope).payload, Receipt)
        self._states[Hotkey(told.receiver)].take_receipt(told)
        if told.applied and told.round > self._stepped:
            self._stepped, self._shares = told.round, {}
        if told.round == self._stepped:
            self._shares[told.receiver] = told.weight

    def read_state(self, hotkey: Hotkey, digest: str, start: int, length: int) -> bytes:
        """Return a piece of the state of a miner's local step; see `MemoryMiner`."""
        return self._states[hotkey].read(digest, start, length)

    def take_aggregate(self, aggregate: Float32[Tensor, " d"]) -> None:
        """Store the aggregate of the round, before clipping; hostile miners use it in the next round."""
        self._aggregate, self.cosines[self._number] = aggregate, self._honest.cosine(aggregate)

    async def _work(self, round_: RoundOrders) -> None:
        """Compute all answers. Send their messages, honest miners' first, then the gradients in random order."""
        self._round = None
        outcomes = await off_loop(self._compute, round_)
        if round_.halt.is_set():
            return
        for pending, outcome in outcomes.items():
            pending.send_envelope(outcome)
        rng = np.random.default_rng(derive_seed(self.config.run.seed, "arrivals", self._number))
        for place in rng.permutation(len(round_.orders)):
            await round_.orders[place].send_body(outcomes[round_.orders[place]])

    def _compute(self, round_: RoundOrders) -> dict[PendingOrder, Outcome]:
        """Compute each miner's answer, honest miners first; stops early if `round_.halt` is set. Blocking."""
        order, halt = round_.orders[0].order, round_.halt
        self._number = order.round
        self._timetable.begin(len(round_.orders))
        self._honest.answered.clear()
        weights = self._weights(order, round_.blobs)
        honest = [pending for pending in round_.orders if pending.order.receiver in self._places]
        hostile = [pending for pending in round_.orders if pending.order.receiver not in self._places]
        broadcast = FlatState(self._schema, weights)
        with ThreadPoolExecutor(self._parallel) as pool:
            each_answer = pool.map if self._parallel > 1 else map
            answers = list(each_answer(lambda pending: self._honest_answer(pending, broadcast, halt), honest))
        outcomes = dict(zip(honest, answers, strict=True))
        if self._attack is not None and hostile and not halt.is_set():
            claims = [outcome[0].claimed_loss for outcome in outcomes.values() if not isinstance(outcome, PeerError)]
            view = self._view([pending.order for pending in hostile], len(round_.orders), weights, halt)
            outcomes |= self._hostile_answers(self._attack, view, hostile, claims)
        self._before = weights.clone()
        return outcomes

    def _weights(self, order: Order, blobs: Mapping[Digest, Blob]) -> Float32[Tensor, " d"]:
        """Return the weights of an order: those sent (fp32 is a view of the blob), or the last ones with updates."""
        weights = FlatState(self._schema).flat if self._before is None else self._before
        for ref in order.needed_state(self._held):
            blob = blobs[Digest(ref.digest)]
            which = codec.get(ref.codec, "update" if ref.base else "state")
            layout = which.open(blob.header[PREFIX:], self._schema, blob.data.nbytes)
            values = codec.decode(which, layout, blob.data, lambda: FlatState(self._schema).flat)
            weights = values if ref.base is None else weights + values
            if ref == rounding_update(order):
                round_weights(FlatState(self._schema, weights))
        self._held = order.parent
        return weights

    def _honest_answer(self, pending: PendingOrder, weights: FlatState, halt: threading.Event) -> Outcome:
        order = pending.order
        place = self._places[Hotkey(order.receiver)]
        rng = self._rng("honest", place, order.round)
        try:
            if early := self._timetable.head_start(order):
                self._honest.work_ahead(place, order, FlatState(self._schema, self._before), early, halt)
            if overtaking := self._timetable.overtaking(order):
                weights = FlatState(self._schema, self._before)
            return self._honest.answer(place, order, pending.work_id, weights, rng, halt, overtaking)
        except PeerError as failure:
            if isinstance(failure, Refused) and failure.reason == Reason.COMPUTE_FAILED:
                return MinerFault(failure.reason, f"the miner says: {failure.detail}")
            return failure

    def _hostile_answers(
        self, attack: Attack, view: RoundView, hostile: Sequence[PendingOrder], claims: Sequence[float]
    ) -> dict[PendingOrder, Outcome]:
        """Compute the hostile miners' answers; they report as loss the mean of `claims`, the honest miners' losses."""
        if not claims:
            return dict.fromkeys(hostile, _NO_GRADIENT)
        answers: dict[PendingOrder, Outcome] = {}
        for pending, sent in zip(hostile, submissions(attack, view), strict=True):
            order = pending.order
            claim = ComputeResult(sum(claims) / len(claims), order.n_windows * self._corpus.manifest.seq_len, 0.0)
            answers[pending] = sent if isinstance(sent, PeerError) else answer(order, pending.work_id, claim, sent)
        return answers

    def _view(self, orders: Sequence[Order], asked: int, weights: Tensor, halt: threading.Event) -> RoundView:
        """Return the round as hostile miners see it."""
        self._hostile.begin(orders, weights, halt)
        return RoundView(
            round=self._number,
            orders=tuple(orders),
            weights=weights,
            before=self._before,
            aggregate=self._aggregate,
            shares=tuple(self._shares.get(order.receiver, 0.0) for order in orders),
            honest=self._honest.gradients,
            gradient=self._hostile.gradient,
            windows=lambda i: self._windows(orders[i]).tokens,
            pipeline=pipeline(terms(self.config.aggregation.rule, asked, 0).rule),
            pool=self._noise,
            rng=self._rng("liars", self._number),
            tokenizer=self._corpus.tokenizer,
            work=self._hostile.work,
            steps=self._hostile.steps,
        )

    def _windows(self, order: Order) -> Batch:
        return self._corpus.batch(order.assignment)

    def _rng(self, *what: str | int) -> torch.Generator:
        return torch.Generator().manual_seed(derive_seed(self.config.run.seed, *what))


def _strategy(config: SimulationConfig, model: Network) -> Strategy:
    if config.engine == "ray":
        return RayEngine(config.model.shape, config.gradient, torch.get_num_threads())
    return registry.build(config.gradient, model.device, waits=True)
