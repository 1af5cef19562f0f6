"""The validator for `bench transport`, made of the parts of the real one, without a run directory.

    python -m benchmarks.bench.transport_validator PRESET FOLDER PORT...

A trip, the measured part, starts like a round: encode the weights, write and sign the orders, collect the gradients.
Then, outside the measured time, the validator admits the gradients and takes a step, so that each trip sends new
weights.
"""

import sys
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

from benchmarks.bench.worker import on_loop, serve
from fedgpt2.config import Axons, Data, Limits, Model, Optimizer, Ranking, ValidatorConfig, Wallet
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import FedGPT2Error
from fedgpt2.event_loop import off_loop, run
from fedgpt2.model.device.selection import prepare
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.types import Digest
from fedgpt2.validator.aggregation.rules import token_weights, weighted_mean
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.discovery import Discovery
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.miners.time_limit import WaitLimit
from fedgpt2.validator.plan.schedule import Position, server_rate
from fedgpt2.validator.step.admission import admit
from fedgpt2.validator.step.training_state import Training

_RUN_ID = "0" * 64
_ROUND = 1  # every trip repeats this round with a new attempt number, so that its windows are tokenised only once
_DATA = Data(source="sample", windows=1, seq_len=64, span=4)


def main(argv: Sequence[str]) -> int:
    """Run the validator until standard input ends."""
    preset, folder, *ports = argv
    return run(lambda _: _serve(preset, Path(folder), ports))


async def _serve(preset: str, folder: Path, ports: list[str]) -> int:
    config = ValidatorConfig(
        wallet=Wallet("validator", "default", str(folder / "wallets")),
        axons=Axons(addresses=tuple(ports)),
        model=Model(preset),
        data=_DATA,
        optimizer=Optimizer(name="adamw"),  # the steps are not measured, and Muon's take a CPU many seconds
        ranking=Ranking(rule="off"),
    )
    signer = Signer(open_hotkey(config.wallet, create=True, notice=lambda _: None))
    training = Training(config, prepare("cpu"))
    corpus = open_corpus(config.data, config.model.shape.block_size, config.run.seed)
    encrypting, pool = replace(config, limits=Limits(encrypt="always")), MemoryPool()
    async with _collector(config, signer, pool) as plain, _collector(encrypting, signer, pool) as encrypted:
        await plain.present(len(ports))
        trip = partial(_trip, config, training, OrderBook(config, corpus, signer, _RUN_ID), count(1))
        trips = {"trip": partial(trip, plain), "encrypted_trip": partial(trip, encrypted)}
        await off_loop(serve, {name: on_loop(each) for name, each in trips.items()})
    return 0


@asynccontextmanager
async def _collector(config: ValidatorConfig, signer: Signer, pool: MemoryPool) -> AsyncIterator[Collector]:
    collector = Collector(
        signer,
        Outbox(),
        pool.lease,
        lambda line: print(line, file=sys.stderr),
        wait_seconds=config.axons.wait_seconds,
    )
    async with open_session(config.limits) as session:
        discovery = Discovery(
            session,
            signer,
            config.axons,
            config.limits,
            KeyBook({}),
            collector,
            codecs=config.codec,
            notice=lambda line: print(line, file=sys.stderr),
            record=lambda _axon, _hotkey: None,
            check_miner=lambda _info, _connected: None,
        )
        discovery.follow(parse(text) for text in config.axons.addresses)
        try:
            yield collector
        finally:
            await collector.close()


async def _trip(
    config: ValidatorConfig,
    training: Training,
    orders: OrderBook,
    attempts: Iterator[int],
    collector: Collector,
    *,
    miners: int,
) -> float:
    """Send weights to `miners` miners, get gradients; returns the seconds. Raises FedGPT2Error for a bad gradient."""
    present = await collector.present(len(config.axons.addresses))
    chosen = [(miner, slot) for slot, miner in enumerate(present[:miners])]
    start = time.perf_counter()
    snapshot = await off_loop(training.snapshot)
    issued = await off_loop(orders.write, _ROUND, next(attempts), snapshot.model, snapshot.refs, chosen)
    blobs = {Digest(blob.ref.digest): blob for blob in (*snapshot.blobs, orders.manifest)}
    results = await collector.collect(issued, blobs, WaitLimit(config.round.deadline, miners))
    seconds = time.perf_counter() - start
    await off_loop(_step, training, results, config.limits)
    return seconds


def _step(training: Training, results: Sequence[OrderResult], limits: Limits) -> None:
    """Check the gradients and take an optimizer step with them, which changes the weights."""
    admitted = admit(results, limits, MemoryPool().lease)
    for each in admitted:
        if each.failure is not None:
            raise FedGPT2Error(f"{each.result.issued.miner.axon}: {each.failure}")
    values = [each.gradient.values for each in admitted if each.gradient is not None]
    weights = token_weights([each.result.issued.tokens for each in admitted])
    weighted_mean(values, weights, training.aggregate.flat)
    training.prepare()
    training.step(server_rate(training.config, Position(1)))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
