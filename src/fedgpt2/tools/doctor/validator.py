"""`fedgpt2 doctor validator`: check what a validator needs, connect to its miners, and train for a round or two."""

import sys
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

import torch

from fedgpt2 import event_loop
from fedgpt2.config import Chain, Gradient, MirrorStore, ValidatorConfig, path_of
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.defaults import with_profile
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.errors import FedGPT2Error, NoMinersError, Reason, SetupError
from fedgpt2.event_loop import Stop, off_loop
from fedgpt2.model.pretrained.download import find_model
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.network.chain.neurons import BURNED, Neuron, check_permit
from fedgpt2.network.chain.subnet import open_subnet
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.mirror import open_store
from fedgpt2.protocol.identity.signing import MAX_AGE, MAX_AHEAD, Signer
from fedgpt2.protocol.identity.trusted_keys import KeyBook
from fedgpt2.protocol.round_record import MinerRecord
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.experiment_trackers import check_library
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.run.directory import check_same_run
from fedgpt2.run.migration.manifest import manifest_to_check
from fedgpt2.run.settings import has_checkpoint, resolve_for_run
from fedgpt2.system.storage.file_systems import existing
from fedgpt2.tools.doctor.gradient import check_pretrained
from fedgpt2.tools.doctor.machine import check_device, check_folder, check_wallet
from fedgpt2.tools.doctor.report import Report, Severity, run_checks
from fedgpt2.tools.settings import DoctorValidatorSettings
from fedgpt2.training.privacy.assumption import least_rows
from fedgpt2.types import Hotkey
from fedgpt2.units import volume
from fedgpt2.validator.machine_requirements import check_machine
from fedgpt2.validator.miners.compatibility import differences, overlap, why_left_out
from fedgpt2.validator.miners.ports import addresses_of, open_listener
from fedgpt2.validator.role_choice import run_validator
from fedgpt2.validator.settings_check import check_names, check_sequence, most_miners
from fedgpt2.validator.settings_from_data import with_length
from fedgpt2.validator.sites.estimates import first_corpus
from fedgpt2.validator.sites.settings_check import check_kind
from fedgpt2.validator.sites.terms import check_protectable
from fedgpt2.validator.startup import open_text
from fedgpt2.validator.subnet.polling import miners_on, too_little_stake

_LEAST_DIFFERENCE = 1.0  # of two clocks, in seconds, that is reported


def run(settings: DoctorValidatorSettings, stored: str) -> int:
    """Print the findings; return the exit code: 0 if the validator can start, else 1.

    `stored`: the folder from which to read the run that would be resumed.
    """

    async def run_all(stop: Stop) -> int:
        checks = partial(_check, settings.config(), stored, stop, trial=settings.trial)
        return await run_checks(checks, stop, as_json=settings.json)

    return event_loop.run(run_all)


async def _check(config: ValidatorConfig, stored: str, stop: Stop, report: Report, *, trial: bool) -> None:
    device = await check_device(report, config.device, config.run.threads)
    addresses = await report.check("settings", off_loop(_settings, config), lambda found: many(len(found), "miner"))
    model = await report.check("model", off_loop(sized, config.model, config.lora), lambda model: model.title)
    manifest = None
    if model is not None:
        resumed = replace(config, model=model, run=replace(config.run, dir=stored))
        with suppress(FedGPT2Error):  # the checks of the text and of the folder report it
            resumed = await off_loop(resolve_for_run, resumed)
        manifest = await report.check("text", off_loop(_read_text, resumed), _describe_text)
        resumed = with_length(resumed, manifest) if manifest else resumed
        config = replace(resumed, run=replace(resumed.run, dir=config.run.dir))
    in_use = "is in use by another validator; choose another --run.dir"
    usable = await check_folder(report, config.run.dir, "", in_use)
    if device and addresses is not None and model and usable:
        await _check_machine(report, config, device)
    loopback = bool(addresses) and all(address.loopback for address in addresses or ()) and not config.chain.netuid
    keypair = await check_wallet(report, config.wallet, create=loopback)
    if config.chain.netuid and keypair and addresses is not None:
        looking_up = _look_up(report, config, Hotkey(keypair.ss58_address), addresses)
        listed = await report.check("subnet", looking_up, lambda found: f"lists {many(len(found), 'miner')}")
        # from here on, the checks and the trial use these addresses, but not the chain
        given = (*config.axons.addresses, *(f"{address.hotkey}@{address}" for address in listed or ()))
        config = replace(config, chain=Chain(), axons=replace(config.axons, addresses=given))
        addresses = [*addresses, *(listed or ())]
    if keypair and addresses:
        try:
            await _check_miners(report, config, Signer(keypair), addresses, manifest)
        except SetupError as error:  # --validator.port is in use
            report.add("port", str(error), Severity.ERROR)
    if trial and config.data.sites:
        report.add("round", "none is tried, because a site agrees to train for one run only", Severity.NOTE)
    elif trial and not report.errors:
        await _try_round(report, config, stop)


async def check_least_rows(report: Report, config: ValidatorConfig) -> None:
    """Say how many rows the sites of a protected run need."""
    if is_protected(config):
        needed = off_loop(least_rows, config.data.sites, config.privacy.limit, config.terms.most_hostile)
        await report.check("sites", needed, str)


async def _check_machine(report: Report, config: ValidatorConfig, device: torch.device) -> None:
    await check_least_rows(report, config)
    miners = config.data.sites or most_miners(config)
    fits = await report.check("memory and disk", off_loop(check_machine, config, device, miners), str)
    if fits and config.model.shape.lora:  # only the trial downloads the base
        await check_pretrained(report, config, Gradient(), device)
    elif fits and config.model.init:
        await report.check("weights", off_loop(find_model, config.model.init), lambda folder: f"in {folder}")


def _settings(config: ValidatorConfig) -> list[Address]:
    """Check the settings that need no other machine, and return the addresses of the miners. Raises UsageError."""
    check_names(with_profile(config))
    lines_for(sys.stdout, config.log.format)
    if config.run.scalars:
        check_library(config.run.scalars)
    if config.mirror.store:
        open_store(config.mirror, config.round.deadline)
    return addresses_of(config)


async def _look_up(report: Report, config: ValidatorConfig, hotkey: Hotkey, named: Sequence[Address]) -> list[Address]:
    """Return the addresses of the other miners on the subnet. Raises ChainError, UsageError or NoMinersError."""
    subnet = await off_loop(open_subnet, config.chain)
    neurons = await subnet.neurons() if subnet else ()
    check_permit(neurons, hotkey)
    if advice := too_little_stake(neurons, hotkey):
        report.add("stake", advice, Severity.NOTE)
    _check_pay(report, neurons)
    found = list(miners_on(neurons, hotkey, named))
    if not found and not named:
        raise NoMinersError(f"no miner has published its address on {subnet}; start miners first")
    return found


def _check_pay(report: Report, neurons: Sequence[Neuron]) -> None:
    if uids := [str(each.uid) for each in neurons if each.burned and each.axon and not each.permit]:
        report.add("pay", f"the miners with uid {', '.join(uids)} earn nothing: {BURNED}", Severity.NOTE)


def _read_text(config: ValidatorConfig) -> Manifest:
    """Open the text, and read a part of it as a miner will. Raises CorpusError, UsageError or RunDirectoryError."""
    if config.data.sites:
        manifest = first_corpus(config).manifest
        check_protectable(config)
        return manifest
    check_kind(config)
    corpus = open_text(config)
    try:
        check_sequence(config, corpus.manifest)
        started = has_checkpoint(path_of("--run.dir", config.run.dir))
        check_same_run(config, manifest_to_check(config, corpus), started=started)
        corpus.tokens(Pool.ASSIGN, 0)
        return corpus.manifest
    finally:
        corpus.close()


def _describe_text(manifest: Manifest) -> str:
    if manifest.has_sites:
        return "each site has its own"
    return f"{manifest.pools[Pool.ASSIGN]:,} shards to train on"


async def _check_miners(
    report: Report, config: ValidatorConfig, signer: Signer, addresses: Sequence[Address], manifest: Manifest | None
) -> None:
    """Connect to each of the `addresses`, and report whether its miner can take part."""
    reserved = {address.hotkey: str(address) for address in addresses if address.hotkey is not None}
    book = KeyBook({}, reserved)
    async with (
        open_listener(config, addresses, signer.hotkey) as listener,
        open_session(config.limits, listener) as session,
    ):
        for address in addresses:
            name, client = f"miner {address}", AxonClient(session, signer, address, config.limits)
            answers = await report.check(name, _connect(client, config, book, manifest), "answers as {}".format)
            if answers and not client.takes_tickets:
                _check_clock(report, name, client.clock_ahead)


async def _connect(client: AxonClient, config: ValidatorConfig, book: KeyBook, manifest: Manifest | None) -> str:
    """Connect to a miner, and describe it. Raises PeerError, and SetupError if the miner does not support the run."""
    info, address = await client.introduce(), client.address
    book.check(str(address), address.hotkey, Hotkey(info.hotkey), accept_new=True)
    if why := why_left_out(config, info, manifest):
        raise SetupError(why)
    remarks = differences(config.codec, info), overlap(info) if manifest and manifest.shuffled else None
    return f"{info.hotkey}, {'; '.join(filter(None, remarks)) or 'runs the same version'}"


def _check_clock(report: Report, name: str, ahead: float | None) -> None:
    if ahead is None or abs(ahead) < _LEAST_DIFFERENCE:
        return
    accepted = -MAX_AHEAD < ahead < MAX_AGE
    relation = f"its clock is at least {int(abs(ahead))} s {'ahead of' if ahead > 0 else 'behind'} this machine's"
    effect = "" if accepted else ", so it refuses all requests"
    remedy = "set both clocks, for example with: timedatectl set-ntp true"
    report.add(name, f"{relation}{effect}: {remedy}", Severity.NOTE if accepted else Severity.ERROR)


async def _try_round(report: Report, config: ValidatorConfig, stop: Stop) -> None:
    """Train with the miners in a temporary run directory; report how long a round takes, and each miner's part of it.

    If miners get updates instead of complete weights, the second round shows how long later rounds take.
    """
    rounds, board = 1 + config.codec.sends_updates, Board()
    path = path_of("--run.dir", config.run.dir)
    with tempfile.TemporaryDirectory(prefix=".doctor-", dir=existing(path)) as folder:
        run = replace(config.run, dir=folder, give_up_seconds=1.0)
        trial = replace(config, rounds=rounds, tokens=0, run=run, mirror=MirrorStore())  # it would stay in the store
        if config.model.shape.lora:  # a round would not wait for a miner that is still fetching the base
            everyone = min(len(config.axons.addresses), config.data.max_slots)
            trial = replace(trial, round=replace(trial.round, min_miners=max(everyone, trial.round.min_miners)))
        training = run_validator(trial, stop, board)
        done = await report.check("round", training, partial(_describe_round, board), handles_stop=True)
    if done is not None and board.last:
        for miner in board.last.miners:
            report.add(f"miner {miner.axon}", *_describe_miner(miner))


def _describe_round(board: Board, _exit_code: int) -> str:
    if board.last is None:
        return "stopped before its end"
    seconds = board.last.seconds.total
    return f"takes about {seconds:.1f} s, {board.last.tokens / seconds:,.0f} tokens/s"


def _describe_miner(miner: MinerRecord) -> tuple[str, Severity]:
    if miner.reason == Reason.CANCELLED:
        return "was not needed, because enough other miners had answered", Severity.OK
    if miner.reason is not None:
        meaning, remedy = EXPLANATIONS[Reason(miner.reason)]
        return f"{meaning}: {remedy} ({miner.reason}{f': {miner.detail}' if miner.detail else ''})", Severity.ERROR
    sent = miner.sent or 0.0
    committed = miner.committed or 0.0
    computing = "ahead" if 0.0 < committed < sent else f"in {committed - sent:.1f} s"
    times = (
        f"received {volume(miner.bytes_down)} in {sent:.1f} s",
        f"computed {miner.tokens:,} tokens {computing}",
        f"sent {volume(miner.bytes_up)} in {miner.seconds - committed:.1f} s",
    )
    return ", ".join(times), Severity.OK
