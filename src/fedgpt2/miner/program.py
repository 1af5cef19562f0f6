"""Run `fedgpt2 miner`: check all settings, then open the port, work until told to stop, and return the exit code."""

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine, Mapping
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import torch

from fedgpt2.config import DataSource, MinerConfig, Wallet, path_of
from fedgpt2.config.network import is_loopback
from fedgpt2.config.site_restrictions import check_site
from fedgpt2.data.reading_rules import Reading, reading_of
from fedgpt2.data.sites.own_data import read_own, sealed_reading
from fedgpt2.data.sources import check_source, corpus_for
from fedgpt2.errors import CorpusError, SetupError, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.miner.answer_encoding import AnswerEncoder, HonestEncoder
from fedgpt2.miner.axon import Axon
from fedgpt2.miner.base_models import Bases
from fedgpt2.miner.corpus import RecentData, default_source
from fedgpt2.miner.final_model import check_kept
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.news import NewsReader
from fedgpt2.miner.page_cache import PageCache
from fedgpt2.miner.service import Miner
from fedgpt2.miner.shared_memory import serve_shared
from fedgpt2.miner.site.answers import Site
from fedgpt2.miner.site.consent import Consent, lacking_code
from fedgpt2.miner.site.corpus import SiteFiles
from fedgpt2.miner.site.notices import first_lines, last_lines
from fedgpt2.miner.site.sealing import discard_answers
from fedgpt2.miner.site.shared_noise import own_name
from fedgpt2.miner.site.silence import silence
from fedgpt2.miner.site.terms_preview import check_data, show_offer
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.device import memory as device_memory
from fedgpt2.model.device import precision, selection
from fedgpt2.model.pretrained.bases.fetching import check_consent
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.network.link.own_addresses import reachable
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.network.link.relay import Dialler, disclosure, require_iroh
from fedgpt2.network.link.reverse_caller import HotkeyInUseError, keep_connected, take_leave
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.network.link.shared_memory.channel import SUPPORTED
from fedgpt2.network.link.tls import server_context
from fedgpt2.network.link.validator_address import ValidatorAddress, validator_addresses
from fedgpt2.protocol.identity.signing import Authenticator, Signer, parse_hotkey
from fedgpt2.protocol.identity.trusted_keys import require_validators
from fedgpt2.protocol.identity.wallet import open_hotkey, site_wallet
from fedgpt2.protocol.news import News
from fedgpt2.reporting.observe.miner_lines import MinerScreen
from fedgpt2.reporting.observe.waiting import announced, report_progress
from fedgpt2.setting_fields import Auto
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.system.storage.private_output import is_private
from fedgpt2.terminal import shell_flags
from fedgpt2.training.gradient.distributed import compute_parts
from fedgpt2.training.gradient.process_group import Processes
from fedgpt2.training.gradient.registry import build
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.training.gradient.work_log_writer import writes_log
from fedgpt2.types import Hotkey

if TYPE_CHECKING:  # the chain is imported only on a subnet
    from fedgpt2.network.chain.subnet import Subnet

_LAST_RECEIPT_SECONDS = 2.0  # for which a miner stays after the end of its run


async def run_miner(
    config: MinerConfig,
    stop: Stop,
    say: Callable[[str], None],
    *,
    encoder: AnswerEncoder | None = None,
    strategy: Strategy | None = None,
    processes: Processes | None = None,
    subnet: "Subnet | None" = None,
    ready: Callable[[str], None] | None = None,
    screen: MinerScreen | None = None,
    at_home: Callable[[str], object] | None = None,
    is_host: bool = False,
) -> int:
    """Serve until `stop` is set; returns the exit code. `encoder`, `strategy` and `subnet` replace the default ones.

    With an `encoder`, the miner offers neither streaming nor a work log.
    `say` prints a line; a `screen` gets the news and the routine of the rounds instead.
    `processes`: the processes that compute the gradients, if there are several; all but this one run `assist`.
    `ready` gets the miner's entry for `--axons` when it accepts orders.
    `at_home` also gets what a site learns of its own rows. `is_host`: whether a site's owner has set the terms.
    Raises, before the port opens: DeviceError, UsageError (validators, model, strategy or wallet), CorpusError,
    RunDirectoryError, PortInUseError; later DeviceError, DiskFullError or RunDirectoryError.
    """
    device = selection.prepare(config.device, config.run.threads)
    mine = partial(
        _mine,
        device,
        encoder=encoder,
        strategy=strategy,
        processes=processes,
        subnet=subnet,
        ready=ready,
        is_host=is_host,
    )
    check_network(config)
    await off_loop(check_kept, config.keep)
    if any(each.via for each in _called(config)) and config.use_relay:
        require_iroh("add --use_relay false, which works in the host's own network")
    if own := config.own_data:
        check_site(config)
        config = replace(config, wallet=site_wallet(config.wallet, own.source)) if _is_guest(config) else config
        if _is_guest(config) and not config.terms.code:  # any other site sees the terms only in its first order
            return await _end_without_code(config, stop, say)
    wallet = config.wallet
    number = 1
    while True:
        try:
            return await mine(replace(config, wallet=wallet), stop, say, screen=screen, at_home=at_home)
        except HotkeyInUseError:
            if not _is_guest(config) or config.wallet.hotkey != Wallet().hotkey:  # the user has chosen this key
                raise
        number += 1
        wallet = replace(wallet, hotkey=f"{config.wallet.hotkey}-{number}")
        say(f"another machine works for this run with the same key, so this one takes --wallet.hotkey {wallet.hotkey}")


async def _end_without_code(config: MinerConfig, stop: Stop, say: Callable[[str], None]) -> int:
    """Show a site the terms of its link's run, and raise the UsageError that names their code."""
    with suppress(Stopped):
        await until_stopped(stop, off_loop(check_data, config))
        signer = Signer(await off_loop(open_hotkey, config.wallet, create=True, notice=say, is_quiet=True))
        raise lacking_code(await until_stopped(stop, show_offer(config, signer, say, may_quote=is_private(sys.stdout))))
    return 0


async def _mine(
    device: torch.device,
    config: MinerConfig,
    stop: Stop,
    say: Callable[[str], None],
    *,
    encoder: AnswerEncoder | None,
    strategy: Strategy | None,
    processes: Processes | None,
    subnet: "Subnet | None",
    ready: Callable[[str], None] | None,
    screen: MinerScreen | None,
    at_home: Callable[[str], object] | None,
    is_host: bool,
) -> int:
    """Build the parts of a miner with the hotkey of `config.wallet`, and `serve`."""
    await off_loop(check_consent, config.base)
    if subnet is None and config.chain.netuid:
        from fedgpt2.network.chain.subnet import open_subnet

        subnet = await off_loop(open_subnet, config.chain)
    _ = config.model.shape  # raises UsageError for an unknown preset
    is_ordinary = encoder is None and config.own_data is None  # the others send nothing but gradients
    offers_log = writes_log(config.gradient, own_strategy=strategy is not None) and is_ordinary
    if config.gradient.precision == "bf16" and precision.native_precision(device) != "bf16":
        say(f"{config.device} is slower in bf16: --gradient.precision fp32 or auto is faster")
    try:
        if strategy is None:
            strategy = await until_stopped(stop, off_loop(build, config.gradient, device, processes, say))
        if processes is not None:
            say(processes.describe())
        async with announced("reading the data set", say) as progress:
            corpus = await until_stopped(stop, off_loop(_open_text, config, say, progress))
    except Stopped:
        return 0
    alone = is_loopback(config.axon.host) and not config.validator and subnet is None
    is_guest = _is_guest(config)
    key = await off_loop(open_hotkey, config.wallet, create=alone or is_guest, notice=say, is_quiet=is_guest)
    signer = Signer(key)
    # One folder per hotkey, so that miners on one machine share nothing.
    folder = path_of("--run.dir", config.run.dir) / signer.hotkey
    states = await off_loop(KeptStates, folder / "states")
    trainer = Trainer(device, strategy, writes_log=offers_log, takes_steps=is_ordinary, states=states)
    # on a subnet, strangers may be validators; they could make many miners request any public address
    downloader = Downloader(config.limits, say, allowed=subnet is None or bool(config.axon.validators))
    pages = PageCache(config.data, config.limits.page_bytes, say)
    shares_memory = SUPPORTED and is_ordinary and not config.validator
    answers = SharedAnswers(say) if shares_memory else None
    encoder = encoder or HonestEncoder(answers)
    context = MinerContext(
        signer, corpus, trainer, encoder, downloader, pages, answers=answers, sends_details=config.axon.details
    )
    with exclusive(folder, "is in use by another miner with this hotkey; choose another --wallet.hotkey"):
        if own := config.own_data:
            # The host's own site has nobody to hide from, since its caller is this process.
            quiet = nullcontext if is_host else partial(silence, asyncio.get_running_loop())
            files = partial(SiteFiles, is_host=is_host, silence=quiet)
            config = replace(config, name=await off_loop(own_name, config, signer.hotkey))
            site = await off_loop(_open_site, config, own, signer, folder, screen or MinerScreen(say), at_home, files)
            context = replace(context, corpus=site.corpus, pages=None, site=site)
            config = replace(config, keep=config.keep or str(folder / "models"))  # every site gets the model
        journal = await off_loop(OrderJournal, folder)
        return await serve(config, context, journal, stop, say, subnet, ready, screen=screen)


def _open_site(
    config: MinerConfig,
    own: DataSource,
    signer: Signer,
    folder: Path,
    screen: MinerScreen,
    at_home: Callable[[str], object] | None,
    files: Callable[[MinerConfig, Consent, Path, Callable[[str], None]], SiteFiles],
) -> Site:
    """Build the parts of a site in the miner's `folder`, and say what it agrees to. Blocking."""

    def say(line: str) -> None:
        screen.notice(line)
        if at_home:
            at_home(line)

    consent = Consent.of(config, folder)
    corpus = files(config, consent, folder, say)
    if not config.privacy.is_on:
        reading = reading_of(read_own(own))
    else:  # the data is sealed before the site connects
        reading = sealed_reading(present.sealed) if (present := corpus.sealing.present) else Reading()
    site = Site(consent, corpus, folder, reading, signer)
    for line in first_lines(own, config.privacy, config.terms, site.log):
        screen.notice(line)
    return site


def _called(config: MinerConfig) -> list[ValidatorAddress]:
    return validator_addresses(config.validator) if config.validator else []


def _is_guest(config: MinerConfig) -> bool:
    """Whether the miner works only for the run of one link; it then makes its key, and ends with the run."""
    return [bool(each.secret) for each in _called(config)] == [True]


def needs_own_text(config: MinerConfig) -> bool:
    """Whether the miner must be able to read its text at the start.

    A miner that names its validators, but no text, waits for an order: the validator may send the text with it.
    """
    named = config.validator or config.axon.validators or config.chain.netuid
    return not (named and isinstance(config.data.source, Auto))


def _open_text(config: MinerConfig, say: Callable[[str], None], progress: Callable[[float], None]) -> RecentData:
    """Open the miner's own text, if it needs one. Blocking. Raises CorpusError or UsageError."""
    if (own := config.own_data) and not config.privacy.is_on:
        read_own(own, progress=progress)  # only to show its faults now; `SiteFiles` reads it as the run asks
    if own or not needs_own_text(config):
        return RecentData(default_source(config.data, say))
    try:
        source = check_source(config.data, progress)
    except CorpusError as error:
        if isinstance(config.data.source, Auto):
            raise CorpusError(f"{error}; for a validator with --data.share, name it in --axon.validators") from error
        raise
    if source and source.attribution:
        say(source.attribution)

    def say_unused(why: str) -> None:
        if not isinstance(config.data.source, Auto):
            say(
                f"--data.source {config.data.source} is not used, because {why}: this machine trains on what the "
                "validator sends; to have your own data learnt, ask the host for a run with --data.sites"
            )

    return RecentData(partial(corpus_for, config.data), say_unused)  # the manifest decides how the text is read


def check_network(config: MinerConfig) -> None:
    """Raise UsageError if validators could not reach the miner, or if it would accept strangers on other machines."""
    if config.validator:
        _ = validator_addresses(config.validator)
        if config.chain.netuid:
            raise UsageError("--validator: a miner that publishes its address with --chain.netuid cannot use it")
    elif config.chain.netuid:
        from fedgpt2.miner.registration import public_address

        _ = public_address(config, config.axon.port)
    else:
        require_validators(config.axon.host, config.axon.validators)
    for validator in config.axon.validators:
        parse_hotkey(validator)


def assist(config: MinerConfig, processes: Processes) -> int:
    """Compute parts of the gradients of the miner that runs on rank 0, until it ends; returns the exit code.

    Raises DeviceError, UsageError (device or strategy), and SetupError if the connection to another process is lost.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # there is nothing to save
    device = selection.prepare(config.device, config.run.threads)
    with selection.device_errors(device):
        return compute_parts(processes, build(config.gradient, device), device)


async def serve(
    config: MinerConfig,
    context: MinerContext,
    journal: OrderJournal,
    stop: Stop,
    say: Callable[[str], None],
    subnet: "Subnet | None" = None,
    ready: Callable[[str], None] | None = None,
    *,
    screen: MinerScreen | None = None,
) -> int:
    """Work until `stop` is set, then close `journal`. Raises PortInUseError, DiskFullError, RunDirectoryError."""
    screen = screen or MinerScreen(say)
    metrics = MinerMetrics()
    with selection.device_errors(context.trainer.device):
        memory = await off_loop(_announced_memory, context)
    for_bases = max(0, memory - device_memory.INTERPRETER_BYTES) if context.trainer.device.type == "cpu" else memory
    miner = Miner(
        context,
        journal,
        config.limits,
        say,
        metrics,
        config.model.shape,
        memory,
        routine=screen.routine,
        waiting=screen.waiting,
        bases=Bases(config, context.trainer, for_bases, say),
    )
    is_friend = _is_guest(config) and config.log.format != "json"
    miner.is_friend = is_friend or context.site is not None  # until the news say otherwise
    called = {each: Dialler(each.via) if each.via and config.use_relay else None for each in _called(config)}
    # on a subnet, nobody is accepted until the chain has named its validators
    allowed = frozenset((*config.axon.validators, *(each.hotkey for each in called))) or (
        frozenset() if subnet else None
    )
    authenticator = Authenticator(miner.hotkey, allowed=allowed, proxies=config.axon.proxies)
    behind_proxy = config.axon.proxies and not called  # which reads the requests
    encrypts = config.limits.encrypts() and not behind_proxy
    news = _news_reader(config, miner, stop, screen)
    axon = Axon(miner, context.signer, authenticator, config.limits, say, name=config.name, tls=encrypts, news=news)
    tls = await off_loop(server_context, context.signer) if encrypts else None
    server = Server(axon.app(), config.axon.host, config.axon.port, tls=tls)
    background: list[asyncio.Task[None]] = []

    def spawn(work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        task.add_done_callback(partial(_fail, miner))
        background.append(task)

    spawn(report_progress(miner.phase, screen.waiting, screen.waited))
    try:
        address = await _open(config, server, miner.hotkey, say)
        if context.answers:
            spawn(serve_shared(miner, context.answers, authenticator, server.port, say))
        for validator, relay in called.items():
            if relay:
                say(f"{disclosure(relay.via.url)}; to refuse that, press Ctrl-C and add --use_relay false")
            spawn(keep_connected(server, context.signer, validator, say, news.closing, relay=relay))
        if subnet:
            from fedgpt2.miner.registration import Registration
            from fedgpt2.network.chain.subnet import poll

            registration = Registration(config, subnet, context.signer, authenticator, miner.turns, server.port, say)
            spawn(poll(subnet, registration.update, say))
        async with metrics.served(config.metrics):
            if ready:
                ready(address)
            with suppress(Stopped):
                await until_stopped(stop, asyncio.shield(miner.failed))
            await miner.leave(news.closing)
    finally:
        for task in background:
            task.cancel()
        await asyncio.gather(miner.close(), _leave(server, context.signer, called))
        await off_loop(journal.close)  # after the server, because its requests may still store receipts
        await off_loop(context.corpus.close)
    screen.stopped()
    return 0


def _announced_memory(context: MinerContext) -> int:
    """Return the bytes of the miner's device. What is free of the host's would show how much a site's data takes."""
    device = context.trainer.device
    is_hidden = context.site and not device_memory.has_own_memory(device)
    return device_memory.total_memory(device) if is_hidden else device_memory.usable_memory(device)


def _news_reader(config: MinerConfig, miner: Miner, stop: Stop, screen: MinerScreen) -> NewsReader:
    def ended(_validator: Hotkey) -> None:
        miner.unsent.forget()
        if _is_guest(config):
            screen.run_ended()
            asyncio.get_running_loop().call_later(_LAST_RECEIPT_SECONDS, leave)

    def leave() -> None:
        if reader.failure:  # only now, because the validator tries several times
            advice = "mend that, start this command again, and ask the host to repeat theirs"
            miner.fail(SetupError(f"the run has ended, but its model was not kept: {reader.failure}; {advice}"))
        else:
            stop.set()

    def further_lines(news: News, model: Path) -> list[str]:
        own = config.own_data
        if not (own and miner.site):
            return []
        if news.state == "ended":
            discard_answers(miner.site.folder, news.run_id)
        corpus = miner.site.corpus
        return last_lines(own, news, model, has_questions=corpus.has_questions, holds_out=corpus.holds_out)

    folder = path_of("--keep", config.keep) if config.keep else None
    reader = NewsReader(miner, folder, screen, ended, further_lines, miner.site.reading if miner.site else None)
    return reader


async def _leave(server: Server, signer: Signer, called: Mapping[ValidatorAddress, Dialler | None]) -> None:
    # The server begins to stop first, or a validator would connect the miner again. Its open requests may take another
    # second. A validator that was told only then would already have taken the closed connections for a crash.
    await asyncio.gather(server.stop(), *(take_leave(signer, each, relay=relay) for each, relay in called.items()))
    await asyncio.gather(*(relay.close() for relay in called.values() if relay))


async def _open(config: MinerConfig, server: Server, hotkey: Hotkey, say: Callable[[str], None]) -> str:
    """Listen on the axon's port, unless the miner itself connects to the validator; say and return its address."""
    if config.validator:
        await server.prepare()
        say(
            f"this machine's key is {hotkey}"
            if _is_guest(config)
            else f"the validator uses this miner with --axons {hotkey}"
        )
        return hotkey
    await server.start()
    address = f"{hotkey}@{host_and_port(reachable(config.axon.host), server.port)}"
    where = f"listening on {host_and_port(config.axon.host, server.port)}"
    if is_loopback(config.axon.host) or config.chain.netuid:
        say(f"{where} as {hotkey}")
    else:
        say(f"{where}; a validator uses this miner with {shell_flags({'--axons': address})}")
    return address


def _fail(miner: Miner, ended: asyncio.Task[None]) -> None:
    if not ended.cancelled() and (error := ended.exception()) is not None:
        miner.fail(error)
