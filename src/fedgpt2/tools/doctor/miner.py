"""`fedgpt2 doctor miner`: check what a miner needs, and measure how fast this machine computes a gradient."""

import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch
from aiohttp import web

from fedgpt2 import event_loop
from fedgpt2.config import Chain, DataSource, Lora, MinerConfig, Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.network import is_loopback
from fedgpt2.config.site_restrictions import check_site
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.sites.own_data import exposure, read_own
from fedgpt2.data.sources import check_source, notices
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.program import assist, check_network, needs_own_text
from fedgpt2.miner.site.sealing import OwnSet
from fedgpt2.miner.site.shared_noise import own_name
from fedgpt2.miner.site.terms_preview import Preview, check_data, fetch_offer, offer_lines, preview
from fedgpt2.model.pretrained.bases.fetching import check_consent
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.network.chain.neurons import BURNED, Neuron, own_neuron
from fedgpt2.network.chain.subnet import open_subnet
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.own_addresses import reachable
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.network.link.reverse_caller import open_connection
from fedgpt2.network.link.validator_address import ValidatorAddress, validator_addresses
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import site_wallet
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.run.chat_template import new_template
from fedgpt2.setting_fields import Auto
from fedgpt2.terminal import shell_command
from fedgpt2.tools.doctor.gradient import check_gradient, check_pretrained
from fedgpt2.tools.doctor.machine import check_device, check_folder, check_wallet
from fedgpt2.tools.doctor.report import Report, Severity, run_checks
from fedgpt2.tools.settings import DoctorJoinSettings, DoctorMinerSettings
from fedgpt2.training.gradient.process_group import Processes, connected
from fedgpt2.types import Hotkey

_INDENT = "\n      "  # of a finding's further lines


def run(settings: DoctorMinerSettings) -> int:
    """Print the findings; return the exit code: 0 if the miner can start, else 1."""
    config = settings.config()
    with connected(config.device) as processes:
        if processes is not None and processes.rank:
            return assist(config, processes)
        checks = partial(_check, settings, processes)
        return event_loop.run(lambda stop: run_checks(checks, stop, as_json=settings.json))


async def _check(config: DoctorMinerSettings, processes: Processes | None, report: Report) -> None:
    device = await check_device(report, config.device, config.run.threads)
    if processes is not None:
        report.add("torchrun", processes.describe())
    await report.check("settings", off_loop(_settings, config), str)
    is_guest = isinstance(config, DoctorJoinSettings)
    if is_guest and config.own_data:  # the key of `join`, since another one would use up the link
        config = replace(config, wallet=site_wallet(config.wallet, config.own_data.source))
    await _check_text(report, config, is_guest=is_guest)
    alone = is_loopback(config.axon.host) and not config.validator and not config.chain.netuid
    keypair = await check_wallet(report, config.wallet, create=alone or is_guest)
    if keypair:
        in_use = "is in use by another miner with this hotkey; choose another --wallet.hotkey"
        await check_folder(report, config.run.dir, keypair.ss58_address, in_use)
        if config.chain.netuid:
            await _check_subnet(report, config.chain, Hotkey(keypair.ss58_address))
    port = None
    if config.validator and keypair:
        await _check_validators(report, config, Signer(keypair))
    elif not (config.validator or is_guest):
        port = await report.check("port", _listen(config), lambda port: f"{config.axon.host}:{port} is free")
    if device:
        await _check_speed(report, config, device, processes)
    if is_guest and not config.model.init:
        unchecked = "the run's model is not on this machine yet, so its memory and speed are unchecked"
        report.add("model", f"{unchecked}; ask the host for --model.init and --lora.rank, and add them", Severity.NOTE)
    if keypair and port and not is_loopback(config.axon.host) and not config.chain.netuid:
        axon = f"{keypair.ss58_address}@{host_and_port(reachable(config.axon.host), port)}"
        command = shell_command("fedgpt2 doctor validator", {"--axons": axon})
        report.add("connection", f"start the miner, then enter elsewhere: {command}")


async def _check_speed(
    report: Report, config: DoctorMinerSettings, device: torch.device, processes: Processes | None
) -> None:
    if not config.model.init and config.lora == Lora():
        await check_gradient(report, config, device, processes)
        return
    sizing = off_loop(sized, Model(init=config.model.init), config.lora)
    if model := await report.check("model", sizing, lambda model: model.title):
        run = resolve(ValidatorConfig(model=model, lora=config.lora, device=str(device), tokens=config.tokens))
        await check_pretrained(report, run, config.gradient, device)


def _settings(config: MinerConfig) -> str:
    """Check the settings that need no other machine. Raises UsageError."""
    lines_for(sys.stdout, config.log.format)
    check_network(config)
    check_consent(config.base)
    if config.own_data:
        check_site(config)
    called = validator_addresses(config.validator) if config.validator else []
    accepted = ", ".join([*(f"{each.hotkey}@{each}" for each in called), *config.axon.validators])  # without secrets
    others = (
        f"the validators of subnet {config.chain.netuid}" if config.chain.netuid else "every validator on this machine"
    )
    return f"accepts {accepted or others}"


async def _check_subnet(report: Report, chain: Chain, hotkey: Hotkey) -> None:
    neuron = await report.check("subnet", _look_up(chain, hotkey), "the hotkey is registered with uid {0.uid}".format)
    if neuron and neuron.burned:
        report.add("pay", f"this miner earns nothing: {BURNED}", Severity.NOTE)


async def _look_up(chain: Chain, hotkey: Hotkey) -> Neuron:
    """Return the miner's neuron. Raises ChainError, or UsageError for an unknown network."""
    subnet = await off_loop(open_subnet, chain)
    return own_neuron(await subnet.neurons() if subnet else (), hotkey)


async def _check_text(report: Report, config: DoctorMinerSettings, *, is_guest: bool) -> None:
    if own := config.own_data:
        if config.privacy.is_on:
            await report.check("text", off_loop(check_data, config), _describe_units)
        else:
            await report.check("text", off_loop(_read_own, own, config.model.init), _describe_own)
        report.add("sites", exposure(config.privacy, config.data), Severity.NOTE)
    elif is_guest and isinstance(config.data.source, Auto):
        report.add("text", "what the host sends")
    elif needs_own_text(config):
        await report.check("text", off_loop(_read_text, config), _describe_text)
    else:
        await _check_default_text(report, config)


async def _check_default_text(report: Report, config: MinerConfig) -> None:
    """Check the default text, without which this miner can start."""
    try:
        await report.until_stopped(off_loop(_read_text, config))
    except CorpusError as error:
        report.add("text", f"only a validator with --data.share can use this miner: {error}", Severity.NOTE)
    else:
        report.add("text", f"{config.data.source}, or what a validator with --data.share sends")


def _read_text(config: MinerConfig) -> PageSource | None:
    """Open the text and read a page of it. Raises CorpusError or UsageError."""
    source = check_source(config.data)
    if source:
        source.documents(Pool.ASSIGN, 0)
    return source


def _describe_text(source: PageSource | None) -> str:
    if source is None:
        return "conversations; for a model with a chat template of its own, the validator needs --data.share"
    return f"{source.name}, {source.pools[Pool.ASSIGN]:,} shards to train on"


def _read_own(own: DataSource, model: str) -> PageSource:
    """Read a site's files in the template of the run's `model`, if that is known. Raises CorpusError or UsageError."""
    return read_own(own, new_template(sized(Model(init=model)))) if model else read_own(own)


def _describe_own(source: PageSource) -> str:
    return "; ".join(notices(source)) or _describe_text(source)


def _describe_units(own: OwnSet | None) -> str:
    if own is None:
        return "is not needed, since this site has answered all rounds of its run"
    return f"{own.report.lines().get('format', 'sealed')}; {many(len(own.sealed.units), own.sealed.noun)}"


async def _check_validators(report: Report, config: MinerConfig, signer: Signer) -> None:
    with suppress(UsageError):  # reported with the settings
        for address in validator_addresses(config.validator):
            if config.own_data:
                await _check_terms(report, config, signer, address)
            else:
                await report.check("validator", _connect(signer, address), "{} accepts this miner".format)


async def _check_terms(report: Report, config: MinerConfig, signer: Signer, host: ValidatorAddress) -> None:
    """Show the terms of a run, and the site's records under them."""
    if config.terms.members:
        await report.check("members", off_loop(own_name, config, signer.hotkey), "this site is listed as {}".format)
    has_files = not any(each.check == "text" and each.severity is Severity.ERROR for each in report.findings)
    offered = await report.check("validator", fetch_offer(config, signer, host), lambda _: f"{host} accepts this miner")
    if offered is None:
        return
    offer, run = offered
    report.add("terms", _INDENT.join(offer_lines(offer, run)))
    if has_files:
        shown = await report.check("rows", off_loop(preview, config, run), _describe_preview)
        if shown and shown.misfit:
            report.add("rows", shown.misfit, Severity.ERROR)


def _describe_preview(shown: Preview) -> str:
    return _INDENT.join(shown.lines)


async def _connect(signer: Signer, address: ValidatorAddress) -> ValidatorAddress:
    """Connect once as a miner that the validator cannot reach. Raises OSError, or PeerError if refused."""
    (await open_connection(signer, address)).transport.close()
    return address


async def _listen(config: MinerConfig) -> int:
    """Open the ports and close them again; return the axon's. Raises PortInUseError or SetupError."""
    server = Server(web.Application(), config.axon.host, config.axon.port)
    await server.start()
    try:
        async with MinerMetrics().served(config.metrics):
            return server.port
    finally:
        await server.stop()
