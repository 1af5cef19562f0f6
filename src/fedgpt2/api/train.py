"""Train on this machine: a validator in this process, the machine's devices as its miners, and an export."""

import asyncio
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fedgpt2.api.automatic_export import (
    current_export,
    export_at_end,
    has_current_export,
    last_export,
    with_exported_init,
)
from fedgpt2.api.background_loop import observing, run
from fedgpt2.api.exporting.multimodal_form import misreading
from fedgpt2.api.gpu_share import share_gpu
from fedgpt2.api.miner_thread import MinerThread
from fedgpt2.api.own_miner import LocalMachine
from fedgpt2.api.provenance import answers_advice
from fedgpt2.api.runs import OWN_WALLET, StoredRun, holds_run, open_run
from fedgpt2.api.settings import from_python
from fedgpt2.api.train_devices import Devices, choose_devices
from fedgpt2.api.validator import serve_validator, trained_run
from fedgpt2.config import (
    Axon,
    BaseConsent,
    MinerConfig,
    MinerRun,
    TrainConfig,
    ValidatorConfig,
    Wallet,
    path_of,
)
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.data import OFF, MinerSource
from fedgpt2.config.direct_rounds import one_step_flags, why_checked
from fedgpt2.config.flags import changed_flags
from fedgpt2.config.site_restrictions import with_sites
from fedgpt2.config.training import CHEAP
from fedgpt2.errors import NothingLearntError, SetupError
from fedgpt2.event_loop import Stop
from fedgpt2.miner.site.sealing import discard_answers
from fedgpt2.model.device.host_limits import usable_cores
from fedgpt2.model.device.selection import resolve
from fedgpt2.protocol.identity.wallet import has_hotkey, site_wallet
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.migration.releases import run_info
from fedgpt2.run.recipe_file import KEPT_ROWS
from fedgpt2.run.trained_rows import with_initial_records
from fedgpt2.setting_fields import Auto, part_of
from fedgpt2.system.free_ports import free_ports, is_free
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.system.storage.files import disk_errors, make_private
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.terminal import shell_command
from fedgpt2.validator.settings_from_data import longest_sequence, with_length
from fedgpt2.validator.startup import open_text, resolved
from fedgpt2.validator.step.device_memory import leaving
from fedgpt2.validator.upgrade import needs_upgrade, upgrade_run

_START_SECONDS = 300.0  # time limit for the start of the miners on a busy machine
_IN_USE = "is in use by another run; wait until that has ended, or choose another --run.dir"
_POLL_SECONDS = 0.2  # between two looks at the miners' processes


def train(
    config: TrainConfig | str | os.PathLike[str] | None = None,
    *,
    observer: Observer | None = None,
    handle_signals: bool = False,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> StoredRun:
    """Train on the devices of this machine, by default on all GPUs that can help, as `fedgpt2 train` does.

    While no other machine takes part, this is a plain training loop, unless a setting asks for checks (see `direct`).
    The run ends at `epochs`, `tokens` or `rounds`, or else when the validation loss stops falling. The best weights are
    exported to the folder `export` in `run.dir`. Miners in `axons` take part, too, and those that have the printed
    invitation. The wallets, receipts and logs of the local miners are in `run.dir`. If one of them ends, so does the
    run, with its error. With `data.sites`, this machine is one of so many sites, which each train on data of their own.
    """
    chosen = with_sites(from_python(TrainConfig(), config, settings))
    folder = path_of("--run.dir", chosen.run.dir)
    last = observer or lines_for(sys.stdout, chosen.log.format)
    chosen = with_exported_init(chosen, last.notice)
    devices, notices = devices_of(chosen)
    chosen = replace(chosen, device=devices[0])
    validator, miners = programs_of(chosen, devices)
    with disk_errors(folder):
        make_private(folder)
    with exclusive(folder / "logs", _IN_USE), ExitStack() as shares:
        if not _is_one_miner(chosen):
            if needs_upgrade(validator):  # the miners read its kept records as soon as they start
                upgrade_run(validator, last.notice)
            validator, miners = _sharing(validator, miners, shares, last)
        machine = None
        try:  # the export's line comes after the live display has ended, so that it is the last one
            with observing(observer, sys.stdout, chosen.log.format, chosen.run.scalars) as shown:
                for line in notices:
                    shown.notice(line)
                if chosen.validator.invite and _trains_on_all(chosen):
                    shown.notice("with --data.held_out off, a run invites friends only if it begins with --data.share")
                if not (chosen.run.patience or chosen.epochs or chosen.tokens or chosen.rounds or is_protected(chosen)):
                    shown.notice("this run goes on until Ctrl-C; --epochs gives it an end")
                if _is_one_miner(chosen):
                    machine = _train_as_one(
                        validator, miners[0], devices, shown, form=chosen.form, handle_signals=handle_signals
                    )
                else:
                    shown.notice(f"every round is checked, which is slower than direct training: {why_checked(chosen)}")
                    _train_checked(validator, miners, folder, shown, form=chosen.form, handle_signals=handle_signals)
        except (KeyboardInterrupt, SystemExit, NothingLearntError):
            if has_current_export(folder):  # a repeated Ctrl-C skips it
                _export(folder, chosen.form, last)
            raise
        _finish_compiling(machine, folder, last)
        _export(folder, chosen.form, last)
    stored = trained_run(chosen)
    for site in folder.glob("miners/*") if is_protected(chosen) and stored.finished else ():
        discard_answers(site, stored.facts["run_id"])
    return stored


def devices_of(config: TrainConfig) -> Devices:
    """Return the devices on which `train` computes. Raises DeviceError or UsageError. Blocking."""
    return choose_devices(config, lambda on_one: resolved(programs_of(on_one, [on_one.device])[0]))


def programs_of(config: TrainConfig, devices: Sequence[str]) -> tuple[ValidatorConfig, list[MinerConfig]]:
    """Return the settings of the validator and of the local miners that `train` runs on these `devices`."""
    miners = _miners(config, path_of("--run.dir", config.run.dir), devices)
    return _validator(config, miners), miners


def _train_as_one(
    validator: ValidatorConfig,
    miner: MinerConfig,
    devices: Sequence[str],
    shown: Observer,
    *,
    form: str,
    handle_signals: bool,
) -> LocalMachine:
    """Train with all `devices` as one miner: in direct rounds, or as one of the run's sites."""
    manner = "as a site" if validator.data.sites else "directly"
    shown.notice(f"training {manner} on {', '.join(devices)}")
    if not validator.data.sites and (flags := one_step_flags(validator)):
        shown.notice(f"because of {' and '.join(flags)}, each round has only one step, which is slower for short steps")
    elif not validator.data.sites:
        shown.notice("a round is the optimizer's steps of a few seconds, after which the run records its progress")
    if validator.device == "cpu":  # this process is one of those that share the cores
        validator = replace(validator, run=replace(validator.run, threads=miner.run.threads))
    logs = path_of("--run.dir", validator.run.dir) / "logs"
    at_home = shown.announce if is_protected(validator) else None
    machine = LocalMachine(miner, devices, logs, shown.notice, at_home, shown.example)
    run(lambda stop: _supervised(validator, form, machine.ended, stop, shown, machine), handle_signals=handle_signals)
    return machine


def _train_checked(
    validator: ValidatorConfig,
    miners: Sequence[MinerConfig],
    folder: Path,
    shown: Observer,
    *,
    form: str,
    handle_signals: bool,
) -> None:
    devices = ", ".join(dict.fromkeys(miner.device for miner in miners))
    shown.notice(f"the validator computes on {validator.device}, {many(len(miners), 'miner')} on {devices}")
    model = resolved(validator).model if validator.model.init else validator.model
    with ProcessGroup(folder / "logs", is_deaf=True) as processes, ExitStack() as threads:
        running: list[ProcessGroup | MinerThread] = [processes]
        for number, miner in enumerate(miners, 1):
            name = f"miner-{number}"
            if model.shape.lora and miner.device == validator.device:
                # those who share a base take turns, each with all cores
                beside = replace(miner, run=replace(miner.run, threads=validator.run.threads))
                running.append(threads.enter_context(closing(MinerThread(beside, processes.log(name)))))
            else:
                processes.start(name, "fedgpt2", ("miner", *changed_flags(miner)))

        def ended() -> list[str]:
            return [line for each in running for line in each.ended()]

        run(lambda stop: _supervised(validator, form, ended, stop, shown), handle_signals=handle_signals)


def _finish_compiling(machine: LocalMachine | None, folder: Path, shown: Observer) -> None:
    """Leave compiled layers for the next run, unless the user has stopped this one."""
    if machine and machine.is_compiling and open_run(folder).finished:
        machine.finish_trials(shown.notice)


def _export(folder: Path, form: str, shown: Observer) -> None:
    """If the run has weights, say where they are exported; write them if its end has not."""
    if not (holds_run(folder) and (stored := open_run(folder)).checkpoints):
        return
    out = current_export(folder, form)
    if last := last_export(folder, max(stored.checkpoints), form):
        shown.announce(
            f"the last weights, which have shown no lower validation loss, are in {last}; "
            "a new run with --run.patience 0 or --data.held_out off exports only those"
        )
    if advice := answers_advice(folder):
        shown.announce(advice)
    if stored.shape.lora:
        merged = folder / f"merged-{max(stored.checkpoints)}"  # a new folder whenever the run has gone on
        command = shell_command("fedgpt2 export", {"--run.dir": folder, "--out": merged})
        shown.announce(f"saved the adapter for peft in {out}; to merge it into its base, enter: {command}")
    else:
        shown.announce(f"saved the model for transformers in {out}{misreading(out)}")


def _sharing(
    validator: ValidatorConfig, miners: Sequence[MinerConfig], shares: ExitStack, shown: Observer
) -> tuple[ValidatorConfig, list[MinerConfig]]:
    """Fit the miners on the validator's GPU into their share, which it leaves them until `shares` is closed."""
    device = resolve(validator.device)
    if device.type == "cpu":
        return validator, list(miners)
    first = miners[0]
    config = resolved(validator)
    has_files = config.data.source not in ("sample", "refinedweb")
    if has_files and not config.data.seq_len and longest_sequence(config) > config.model.shape.window:
        shown.notice("reading the data set")  # long conversations need a larger share; the run finds them in the cache
        with closing(open_text(config)) as corpus:
            config = with_length(config, corpus.manifest)
    share = share_gpu(config, first.gradient, device, sum(miner.device == first.device for miner in miners))
    shares.enter_context(leaving(device, share.size))
    if share.validator != device:  # the miners still have a GPU, so the short sequences of a CPU are not needed
        data = replace(validator.data, seq_len=config.data.seq_len, longest=config.data.longest)
        validator = replace(validator, device="cpu", data=data)
    fitted = [replace(miner, gradient=share.gradient) if miner.device == first.device else miner for miner in miners]
    return validator, fitted


def _miners(config: TrainConfig, folder: Path, devices: Sequence[str]) -> list[MinerConfig]:
    """Return the settings of the local miners, which take the `devices` in turn; with direct rounds, one for all."""
    processes = config.miners or len(devices)
    threads = config.run.threads or max(1, usable_cores() // processes)
    count = 1 if _is_one_miner(config) else processes
    return [
        MinerConfig(
            wallet=_member_wallet(config) or Wallet("miners", f"M{i + 1}", str(folder / "wallets")),
            name="host" if count == 1 else f"host {i + 1}",
            axon=Axon(port, details=True),
            data=_miner_data(config),
            gradient=config.gradient,
            run=MinerRun(str(folder / "miners"), threads),
            device=devices[i % len(devices)],
            base=BaseConsent(allow=(str(folder),)),
            privacy=config.privacy,
        )
        for i, port in enumerate(_ports(config, folder, count))
    ]


def _member_wallet(config: TrainConfig) -> Wallet | None:
    """Return that of a site that shares its noise. The other owners must know its key before there is a run."""
    if config.terms.most_hostile is None:
        return None
    return site_wallet(replace(config.wallet, hotkey=Wallet().hotkey), config.data.source)


def _is_one_miner(config: TrainConfig) -> bool:
    return config.direct == "on" or bool(config.data.sites)


def _miner_data(config: TrainConfig) -> MinerSource:
    data = MinerSource.of(config.data)
    if config.data.sites:
        data = replace(data, source=MinerConfig().data.source, own=data.source)
    else:
        data = with_initial_records(config, data)
    return replace(data, kept_rows=data.kept_rows or str(path_of("--run.dir", config.run.dir) / KEPT_ROWS))


def _ports(config: TrainConfig, folder: Path, count: int) -> list[int]:
    """Return a port for each miner; in a resumed run its earlier one, because the records name a miner by address.

    A backup has only a site's key, and the validator would refuse a new key at an earlier address.
    """
    has_keys = (folder / "wallets" / "miners").exists() or _member_wallet(config)
    found = run_info(folder) if has_keys else None
    axons = found.settings.get("axons") if found else None
    earlier = axons.get("addresses", ()) if isinstance(axons, dict) else ()
    own = [int(axon) for axon in earlier if axon.isdecimal() and axon not in config.axons.addresses]
    return [own[i] if i < len(own) and is_free(own[i]) else new for i, new in enumerate(free_ports(count))]


def _trains_on_all(config: TrainConfig) -> bool:
    """Whether the user wants nothing held out, and offers the data to no friend; sites need none of it."""
    return config.data.held_out == OFF and not (config.data.share or config.data.sites)


def _validator(config: TrainConfig, miners: Sequence[MinerConfig]) -> ValidatorConfig:
    """Return the settings of a validator that waits for all local miners."""
    ports, axons = tuple(str(miner.axon.port) for miner in miners), config.axons
    axons = replace(axons, addresses=ports + axons.addresses, own=ports + axons.own)
    invites = config.validator.invite and bool(config.validator.port) and not config.chain.netuid
    invites = invites and not _trains_on_all(config)
    ranking = config.ranking
    if isinstance(ranking.proof, Auto) and not config.chain.netuid:  # invited friends need not upload their weights
        ranking = replace(ranking, proof=CHEAP)
    return replace(
        part_of(config, ValidatorConfig),
        wallet=_wallet(config),
        axons=replace(axons, wait_seconds=max(axons.wait_seconds, _START_SECONDS)),
        validator=replace(config.validator, invite=invites),
        round=replace(config.round, min_miners=max(config.round.min_miners, len(miners))),
        ranking=ranking,
    )


def _wallet(config: TrainConfig) -> Wallet:
    """Return the validator's wallet. A user who has none and needs none gets a key in the run's directory instead.

    Others know a validator by its hotkey from one run to the next, unless they come by a link.
    """
    is_known = config.axons.addresses or config.chain.netuid or config.data.sites or config.followers.port
    if config.wallet != Wallet() or is_known or config.follow or config.takeover.validators:
        return config.wallet
    folder = path_of("--run.dir", config.run.dir)
    place = folder / OWN_WALLET
    own = Wallet(place.name, path=str(place.parent))
    if holds_run(folder):  # its links name the key with which it has begun
        return own if has_hotkey(own) else config.wallet
    return config.wallet if has_hotkey(config.wallet) else own


async def _supervised(
    config: ValidatorConfig,
    form: str,
    ended: Callable[[], list[str]],
    stop: Stop,
    shown: Observer,
    machine: LocalMachine | None = None,
) -> None:
    """Run the validator. If a miner ends, stop it, and raise SetupError with the miner's last words."""
    export = partial(export_at_end, path_of("--run.dir", config.run.dir), form)
    validator = asyncio.ensure_future(serve_validator(config, stop, shown, machine, export))
    while not (validator.done() or stop.is_set() or ended()):
        await asyncio.wait([validator], timeout=_POLL_SECONDS)
    failed = [] if stop.is_set() else ended()
    stop.set()
    await validator
    if failed:
        raise SetupError(failed[0])
