"""A validator without sockets: real training, ledger, checkpoints and text, and miners with scripted answers."""

from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace

import msgspec
import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Aggregation, Checkpoint, Data, Model, Ranking, ValidatorConfig
from fedgpt2.config import Run as RunConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import divide
from fedgpt2.errors import MinerFault, NetworkError, Reason
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import OrderResult, ReceivedContribution, Traffic
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import BlobRef, Contribution, Receipt, decode
from fedgpt2.protocol.tensors import read_header, write_header
from fedgpt2.run.directory import open_run_directory
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.training import codec
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.stored_checks import KeptChecks
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.step.training_state import Buffers, Training
from tests.validator.rounds import run_whole_round

SIGNER = Signer(Keypair.create_from_uri("//Validator"))
MINERS = [Hotkey(Keypair.create_from_uri(f"//Miner{number}").ss58_address) for number in range(5)]
FP32 = codec.get("fp32", "gradient")


def answer(issued, value=1e-3, **changes):
    """A gradient that repeats `value`, a number or a pair of numbers; `changes` replace fields of the contribution."""
    schema = issued.order.model.schema()
    header = write_header(schema, "F32")
    layout = read_header(header[8:], schema, "F32")
    values = torch.tensor(value, dtype=torch.float32).expand(layout.data_bytes // 8, 2).flatten().contiguous()
    data = memoryview(bytearray(FP32.encode(schema, values).data))
    blob = BlobRef(digest=blob_digest(header, data), length=len(header) + data.nbytes, codec="fp32")
    contribution = Contribution(
        run_id=issued.order.run_id,
        round=issued.order.round,
        work_id=issued.work_id,
        parent=issued.order.parent,
        sender=issued.miner.hotkey,
        receiver=issued.order.sender,
        blob=blob,
        claimed_loss=changes.get("claimed_loss", 9.5),
        tokens=issued.tokens,
        seconds=0.1,
    )
    traffic = Traffic(bytes_down=100, bytes_up=blob.length, sent=0.1, described=0.3, received=0.4)
    return OrderResult(issued, ReceivedContribution(contribution, layout, data), answered=True, traffic=traffic)


def named(issued, result):
    """The result with the digest that its body now has."""
    digest = blob_digest(write_header(issued.order.model.schema(), "F32"), result.received.data)
    blob = msgspec.structs.replace(result.received.contribution.blob, digest=digest)
    contribution = msgspec.structs.replace(result.received.contribution, blob=blob)
    return replace(result, received=replace(result.received, contribution=contribution))


def noisy(seed, scale=1e-3):
    """Its own gradient, which no other resembles."""

    def behave(issued):
        result = answer(issued, 0.0)
        values = torch.frombuffer(result.received.data, dtype=torch.float32)
        values.normal_(generator=torch.Generator().manual_seed(seed)).mul_(scale)
        return named(issued, result)

    return behave


def nan(issued):
    return answer(issued, float("nan"))


def gone(issued):
    return OrderResult(issued, failure=NetworkError(Reason.UNREACHABLE, "connection refused"))


def wrong_order(issued):
    return OrderResult(issued, failure=MinerFault(Reason.WRONG_PARENT, "an old one"), answered=True)


def receipt_for(hotkey, number=1):
    """A receipt of round `number`."""
    return Receipt(
        run_id="1" * 64,
        round=number,
        sender=SIGNER.hotkey,
        receiver=hotkey,
        work_id=f"{number}{MINERS.index(hotkey)}".rjust(64, "0"),
        status="admitted",
        applied=True,
        model="3" * 64,
        ledger_head="4" * 64,
    )


@dataclass
class ScriptedLink:
    """A link whose miner is a function from issued orders to results."""

    miner: ConnectedMiner
    behaviour: object
    orders: list = field(default_factory=list)  # issued
    receipts: list = field(default_factory=list)  # the messages

    async def offer(self, issued, blobs, traffic, lease):
        self.orders.append(issued)
        result = self.behaviour(issued)
        for name in ("bytes_down", "bytes_up", "sent", "described", "received"):
            setattr(traffic, name, getattr(result.traffic, name))
        traffic.answered = result.answered
        if result.failure is not None:
            raise result.failure
        return result.received

    async def cancel(self, work_id):
        raise AssertionError("nothing is cancelled here")

    async def deliver(self, receipt):
        self.receipts.append(decode(receipt.payload, Receipt))


def connected(collector, behaviours, **abilities):
    """Links to miners by {hotkey: behaviour}; `abilities`: further fields of `ConnectedMiner`."""
    links = [
        ScriptedLink(ConnectedMiner(hotkey, f"127.0.0.1:{9000 + i}", **abilities), behaviour)
        for i, (hotkey, behaviour) in enumerate(behaviours.items())
    ]
    for link in links:
        collector.connect(link)
    return links


@pytest.fixture(scope="session")
def corpora():
    """The embedded text, by the size of the vocabulary."""
    data = Data(source="sample", max_slots=4, max_pages=2, seq_len=16)
    source = SampleSource.load()
    few_tokens = CustomTokenizer(train_bpe(source.documents(Pool.ASSIGN, 0), 300), END_OF_TEXT)
    with (
        closing(divide(source, data, 64, 1337)) as usual,
        closing(divide(source, data, 64, 1337, tokenizer=few_tokens)) as small,
    ):
        small.slot_manifest = small.manifest._in_slots()  # it stands in for GPT-2's tokens, which minimal miners need
        yield {corpus.tokenizer.size: corpus for corpus in (usual, small)}


@pytest.fixture
def corpus(corpora, preset):
    return corpora[Model(preset).shape.vocab_size]


@pytest.fixture
def config(tmp_path, preset):
    return ValidatorConfig(
        data=Data(source="sample", max_slots=4, max_pages=2, windows=4, seq_len=16),
        model=Model(preset=preset),
        aggregation=Aggregation(rule="mean", gate=False),
        ranking=Ranking(rule="verified", tokens=128, audits=5),
        checkpoint=Checkpoint(every=1),
        run=RunConfig(dir=str(tmp_path / "run"), eval_every=2, eval_windows=4, score_windows=2),
        device="cpu",
        rounds=3,
    )


class FailingCorpus(Corpus):
    """The same text as `corpus`. Each use first calls `check` with the number of the round, which may raise."""

    def __init__(self, corpus, check):
        super().__init__(corpus.source, corpus.manifest, corpus.tokenizer)
        self.cache, self.slot_manifest, self.check = corpus.cache, corpus.slot_manifest, check

    def assign(self, round, *more):
        self.check(round)
        return super().assign(round, *more)

    def score_picks(self, key, round, *more):
        self.check(round)
        return super().score_picks(key, round, *more)


def order_book(corpus, config, run_id="ab" * 32, signer=SIGNER):
    return OrderBook(config, corpus, signer, run_id)


@pytest.fixture
def opened(corpus):
    """`with opened(config) as (directory, training, done)`: the run directory opened and resumed; `.notices` fill."""

    @contextmanager
    def open_(config):
        with open_run_directory(config, corpus) as directory:
            training = Training(config, torch.device("cpu"))
            open_.notices.clear()
            yield directory, training, directory.resume(config, training, open_.notices.append)

    open_.notices = []
    return open_


@pytest.fixture
def running(opened, corpus, short_samples):
    """`with running(config, {hotkey: behaviour}) as run`: everything a round works with; `.links` by hotkey."""

    @contextmanager
    def start(config, behaviours, **abilities):
        with opened(config) as (directory, training, _):
            collector = Collector(SIGNER, directory.outbox, MemoryPool().lease, start.notices.append)
            start.links = {link.miner.hotkey: link for link in connected(collector, behaviours, **abilities)}
            orders = order_book(corpus, config, directory.run_id)
            report = corpus.report_batch(directory.key, config.run.eval_windows)
            membership = Membership(Rules(deadline=config.round.deadline, adapts=may_stream(config)))
            yield RunContext(
                config=config,
                directory=directory,
                buffers=Buffers(training),
                corpus=corpus,
                orders=orders,
                collector=collector,
                report=report,
                kept_checks=KeptChecks(directory),
                membership=membership,
            )

    start.notices = []
    return start


async def run_row(ctx, number, attempt=0):
    """A round; its record as plain values, as a line of rounds.jsonl has them."""
    return msgspec.to_builtins(await run_whole_round(ctx, number, attempt))


def with_settings(config, **groups):
    """The settings with fields of groups replaced: `with_settings(config, run={"seed": 1})`."""
    return replace(
        config, **{g: replace(getattr(config, g), **c) if isinstance(c, dict) else c for g, c in groups.items()}
    )
