"""Run `fedgpt2 validator --follow`: set the run up as its leader describes it, and follow it."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Coroutine, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace

import aiohttp
import torch

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.data.corpus import Corpus, Tokenised
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import has_row_groups
from fedgpt2.data.sources import corpus_for
from fedgpt2.errors import CorpusError, Refused, SetupError, UsageError, printable
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.network.chain.subnet import Subnet, repeat
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.protocol.base_model import BaseRef
from fedgpt2.protocol.following import Report, RunStatement
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Envelope
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.directory import RunDirectory, open_run_directory
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stored_end import EndCause, infer_end, read_end, store_outcome
from fedgpt2.run.migration.manifest import adopt_leaders_reading
from fedgpt2.run.migration.rows import data_as_read
from fedgpt2.run.run_info import read_info
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.client import DOCUMENT_BYTES, Leader, OutOfStepError, ValidatorClient
from fedgpt2.validator.followers.follower import Follower
from fedgpt2.validator.followers.lora_base import fetch_leaders_base
from fedgpt2.validator.followers.reports import Reporter
from fedgpt2.validator.followers.server import FollowerPort, named_validators
from fedgpt2.validator.followers.shared_settings import settings_for
from fedgpt2.validator.followers.witnesses import Witnesses
from fedgpt2.validator.ranking.table import confirmed
from fedgpt2.validator.run_summary import run_end, run_start
from fedgpt2.validator.settings_check import check_names, check_sequence
from fedgpt2.validator.startup import Start, open_run
from fedgpt2.validator.subnet.epoch_pay import EpochPay, open_epoch_pay, pay_stored_run
from fedgpt2.validator.subnet.polling import PayWeights, miners_on

_PAUSES = (0.0, 0.5, 2.0, 10.0)  # seconds before the follower joins again without progress; the last one is repeated


@dataclass
class Followed:
    """How far a validator has followed."""

    config: ValidatorConfig  # with the leader's training settings; a validator with these can lead the run on
    round: int = 0  # of the newest checkpoint in its run directory; 0 if it has none, or never reached the leader
    term: int = 0  # the highest in its ledger
    over: bool = False  # whether the run has ended
    reports: list[Report] = field(default_factory=list)
    closest: float = 0.0  # the largest deviation of the leader's weights, as a multiple of what rounding explains
    tokenised: Tokenised | None = None  # the text that it has read, so that a takeover need not wait for it


def leader_of(config: ValidatorConfig) -> Address:
    """Parse `--follow`. Raises UsageError unless it has a hotkey and an address."""
    address = parse(config.follow, "--follow")
    if address.hotkey is None or address.connects_itself:
        raise UsageError(
            f"--follow {config.follow}: name the leader's hotkey and its --followers.port: HOTKEY@HOST:PORT"
        )
    return address


async def follow(
    config: ValidatorConfig,
    address: Address,
    signer: Signer,
    device: torch.device,
    stop: Stop,
    observer: Observer,
    *,
    subnet: Subnet | None = None,
    port: FollowerPort | None = None,
    listener: ReverseListener | None = None,
) -> Followed:
    """Follow the leader at `address` until the run is over or `stop` is set; wait for it as long as it is away.

    The rounds that have arrived by then are still committed, and the run directory is closed with a checkpoint.
    `port` answers other followers meanwhile; `listener` has the connections of miners that connect themselves.
    Raises a FedGPT2Error if this machine cannot follow the run.
    """
    if address.hotkey == signer.hotkey:
        raise UsageError("--follow names this validator's own hotkey; choose another with --wallet.hotkey")
    miners = [each for each in map(parse, config.axons.addresses) if listener or not each.connects_itself]
    if not miners and subnet is None:
        observer.notice("name the miners with --axons, so that they can say if the leader leaves them out")
    async with open_session(config.limits, listener) as session:
        leader = Leader(ValidatorClient(session, signer, address, config.limits), signer.hotkey, observer.notice)
        program = _Program(Followed(config), leader, signer, device, stop, observer, session, subnet, port, miners)
        observer.waiting(f"looking for the leader at {address}")
        with suppress(Stopped):
            while not program.result.over:
                await program.follow_run(config)
        return program.result


@dataclass(kw_only=True)
class _FollowerStart(Start):
    run_id: str  # the leader's
    base: BaseRef | None
    follows: bool = True

    def directory(self, config: ValidatorConfig, data: DataSet) -> AbstractContextManager[RunDirectory]:
        return open_run_directory(config, data, followed=self.run_id, base=self.base)


@dataclass
class _Program:
    """The parts of a follower that outlast a change of the leader's settings."""

    result: Followed
    leader: Leader
    signer: Signer
    device: torch.device
    stop: Stop
    observer: Observer
    session: aiohttp.ClientSession
    subnet: Subnet | None
    port: FollowerPort | None
    miners: Sequence[Address]  # of `--axons`
    by_epochs: EpochPay | None = None  # of the run that is open

    async def follow_run(self, own: ValidatorConfig) -> None:
        """Follow until the run is over or the leader's settings change. Raises Stopped."""
        run = await until_stopped(self.stop, self._leaders_run(own))
        config = settings_for(run[1], own)
        check_names(config)
        async with AsyncExitStack() as stack:
            corpus = await until_stopped(self.stop, self._text(config, run[1]))
            stack.push_async_callback(off_loop, corpus.close)
            base = None
            if config.model.shape.lora:
                fetching = fetch_leaders_base(
                    config, own.model.init, self.leader, self.device, self.stop, self.observer
                )
                base = await until_stopped(self.stop, fetching)
            ctx = await stack.enter_async_context(self._opened(config, corpus, run[1], base))
            self.by_epochs = await open_epoch_pay(
                ctx.config, self.subnet, self.signer, ctx.ranking, ctx.directory.ledger, self.observer
            )
            folder = BlobFolder(ctx.directory.path / "followed")
            await off_loop(folder.clear)
            stack.push_async_callback(off_loop, shutil.rmtree, folder.path, ignore_errors=True)
            reporter = Reporter(ctx.directory.path, run[1], self.signer, folder, self.observer.announce)
            witnesses = Witnesses(
                ctx.directory.ledger,
                self.leader.hotkey,
                self._client,
                self._peers(config),
                reporter,
                is_confirmed=lambda hotkey: confirmed(ctx.ranking.table, hotkey),
            )
            witnesses.know(self.miners)
            follower = Follower(ctx, self.leader, run, folder, reporter, witnesses, self.observer)
            beside_rounds = [follower.progress.keep_telling(), witnesses.watch(), *self._on_subnet(ctx, witnesses)]
            try:
                await _with(beside_rounds, self._keep_following(follower, run))
            finally:
                self.result.tokenised = corpus.tokenised()
                self.result.reports += reporter.reports
                self.result.closest = max(self.result.closest, follower.replay.closest)

    async def _leaders_run(self, own: ValidatorConfig) -> tuple[Envelope, RunStatement]:
        """Wait for the leader's description of the run. On a subnet, pay the stored credit meanwhile."""
        if self.subnet is None:
            return await self.leader.run()
        asking = asyncio.create_task(self.leader.run())
        paying = asyncio.create_task(pay_stored_run(own, self.subnet, self.signer, self.observer))
        try:
            await asyncio.wait([asking, paying], return_when=asyncio.FIRST_COMPLETED)
            if paying.done():
                paying.result()
            return await asking
        finally:
            asking.cancel()
            paying.cancel()
            await asyncio.gather(asking, paying, return_exceptions=True)

    async def _keep_following(self, follower: Follower, run: tuple[Envelope, RunStatement]) -> None:
        ledger, failures = follower.ctx.directory.ledger, 0
        while True:
            before = await off_loop(ledger.last_round)
            try:
                if run[1].term < (term := await off_loop(ledger.statements.term)):
                    raise OutOfStepError(f"it leads in term {run[1].term}, and term {term} has begun")
                await follower.follow()
            except OutOfStepError as error:
                failures = failures + 1 if await off_loop(ledger.last_round) == before else 0
                if failures < len(_PAUSES):
                    self.observer.notice(printable(f"out of step with the leader: {error}; joining again"))
            else:
                self.result.over = True
                return
            await until_stopped(self.stop, asyncio.sleep(_PAUSES[min(failures, len(_PAUSES) - 1)]))
            if (await until_stopped(self.stop, self.leader.run()))[1] != run[1]:
                return

    async def _text(self, config: ValidatorConfig, run: RunStatement) -> Corpus:
        """Open this machine's copy of the text, divided as the leader's is. Raises CorpusError if it is another."""
        manifest = Manifest.from_bytes(await self._document(run.manifest, "manifest"))
        if manifest.seq_len != run.seq_len:
            raise SetupError("the leader's settings do not agree with the manifest of its data set")
        check_sequence(config, manifest)
        if config.data.source == "refinedweb" and not has_row_groups(manifest.source):
            raise CorpusError("the leader does not train on refinedweb: name a copy of its data set with --data.source")
        tokenizer = await self._tokenizer(manifest.own_tokenizer, config) if manifest.own_tokenizer else None
        data = await off_loop(data_as_read, config.data, path_of("--run.dir", config.run.dir))
        try:
            return await off_loop(corpus_for, data, manifest, tokenizer)
        except Refused as error:
            other = f"--data.source {config.data.source} is not the leader's data set ({error.detail})"
            raise CorpusError(f"{other}; name a copy of that") from error

    async def _tokenizer(self, ref: TokenizerRef, config: ValidatorConfig) -> CustomTokenizer:
        """Fetch and load the run's tokeniser. Raises SetupError."""
        if ref.size > config.model.shape.vocab_size:
            raise SetupError("the leader's tokeniser has more tokens than its model")
        file = await self._document(BlobRef(digest=ref.digest, length=ref.length, codec=MANIFEST_CODEC), "tokeniser")
        return await off_loop(CustomTokenizer.named, ref, file)

    async def _document(self, ref: BlobRef, what: str) -> bytes:
        try:
            return bytes(await self.leader.blob(ref, DOCUMENT_BYTES, MemoryPool().lease))
        except OutOfStepError as error:
            raise SetupError(f"the leader does not send the {what} of its data set: {error}") from error

    @asynccontextmanager
    async def _opened(
        self, config: ValidatorConfig, corpus: Corpus, run: RunStatement, base: BaseRef | None
    ) -> AsyncIterator[RunContext]:
        """Yield the parts of a validator, whose collector has no miners; afterwards save the last round."""
        if line := await off_loop(adopt_leaders_reading, config, corpus, run.run_id):
            self.observer.announce(line)
        start = _FollowerStart(
            signer=self.signer, device=self.device, stop=self.stop, observer=self.observer, run_id=run.run_id, base=base
        )
        async with open_run(config, corpus, start) as (ctx, _):
            self.observer.started(await off_loop(run_start, ctx, (), ctx.ranking.table.round))
            self._serve(ctx.directory.ledger)
            try:
                yield ctx
            except Stopped:
                await self._close(ctx)
                raise
            finally:
                self._serve(None)
            await self._close(ctx)

    async def _close(self, ctx: RunContext) -> None:
        config, directory, result = ctx.config, ctx.directory, self.result
        await off_loop(directory.save_last, ctx.training, config.checkpoint.keep)
        model = replace(config.model, init="", config="")  # the leader's files; config.json has their names
        result.config = replace(config, follow="", model=model)
        result.round = max((number for number, _ in await off_loop(directory.ledger.checkpoints, 1)), default=0)
        result.term = await off_loop(directory.ledger.statements.term)
        if result.over:
            await off_loop(directory.reveal_key)
            await off_loop(lambda: infer_end(directory.ledger, read_info(directory.path)))
        end = await off_loop(read_end, directory.ledger) if result.over else None
        outcome = await off_loop(
            run_end, ctx.directory, ctx.training, ctx.ranking.table, end.cause if end else EndCause.SIGNAL
        )
        outcome = await off_loop(store_outcome, directory.ledger, outcome)
        if result.over:
            self.observer.finished(outcome)
        by_epochs, self.by_epochs = self.by_epochs, None
        if by_epochs and result.over:
            await by_epochs.finish(self.stop, is_over=True)

    def _serve(self, ledger: Ledger | None) -> None:
        if self.port:
            self.port.ledger = ledger

    def _peers(self, config: ValidatorConfig) -> list[Address]:
        others = (each for each in named_validators(config.followers) if each.host)
        return [each for each in others if each.hotkey not in (self.leader.hotkey, self.signer.hotkey)]

    def _client(self, address: Address) -> ValidatorClient:
        return ValidatorClient(self.session, self.signer, address, self.result.config.limits)

    def _on_subnet(self, ctx: RunContext, witnesses: Witnesses) -> list[Coroutine[None, None, None]]:
        """Return the work of finding the miners and setting the weights; none without a subnet."""
        if (subnet := self.subnet) is None:
            return []
        weights = self.by_epochs or PayWeights(subnet, self.signer, ctx.ranking, self.observer.notice)

        async def poll() -> None:
            standing = await subnet.standing(self.signer.hotkey)
            witnesses.know([*self.miners, *miners_on(standing.neurons, self.signer.hotkey, self.miners)])
            await weights.update(standing)

        return [repeat(subnet, poll, self.observer.notice)]


async def _with(endless: Sequence[Coroutine[None, None, None]], work: Coroutine[None, None, None]) -> None:
    """Do `work`, and `endless` work beside it; the first error of any ends all, and is raised."""
    tasks = [asyncio.create_task(each) for each in (work, *endless)]
    try:
        for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
            task.result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
