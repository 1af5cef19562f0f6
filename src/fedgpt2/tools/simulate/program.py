"""Run `fedgpt2 simulate`: a validator with simulated miners in the same process.

On one CPU, the same `--run.seed` gives the same result to the last bit, except for times.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AbstractContextManager, AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from types import MappingProxyType

import msgspec

from fedgpt2.config import Axons, Checkpoint, Emulation, SimulationConfig, ValidatorConfig, path_of
from fedgpt2.config.defaults import with_simulation_defaults
from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import NoMinersError, UsageError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.device.selection import device_errors, prepare
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.initial_model import with_size
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.run.chat_template import run_template
from fedgpt2.run.directory import RunDirectory, open_run_directory
from fedgpt2.run.ledger.stored_end import read_outcome
from fedgpt2.run.migration.manifest import KeepBest
from fedgpt2.run.migration.releases import run_info
from fedgpt2.run.settings import change_notices, kept_settings, resolve_for_run
from fedgpt2.setting_fields import Auto, plain
from fedgpt2.system.storage.files import disk_errors, make_private
from fedgpt2.tools.simulate.attacks.base import Attack
from fedgpt2.tools.simulate.attacks.registry import ATTACKS, FLAG
from fedgpt2.tools.simulate.honest_miners import Behaviour
from fedgpt2.tools.simulate.miners import SimulatedMiners
from fedgpt2.tools.simulate.participants import draw_participants, seeded_bytes, validator_signer
from fedgpt2.tools.simulate.result import Result, summarise
from fedgpt2.training.gradient.registry import takes_masks
from fedgpt2.validator.ending import Recipients
from fedgpt2.validator.machine_requirements import check_model
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.ranking.table import ranks
from fedgpt2.validator.run_summary import run_start
from fedgpt2.validator.settings_check import check_names, check_sequence
from fedgpt2.validator.startup import LoadedRun, Start, open_run, open_text, prepare_run
from fedgpt2.validator.step.training_state import Training
from fedgpt2.validator.training_loop import run_rounds
from fedgpt2.validator.upgrade import needs_upgrade, upgrade_run

NONE, ABSENT = "none", "absent"  # --attack none: all miners are honest; absent: the hostile ones do not take part

_NEVER = 1 << 40  # a number of rounds that no run reaches
_AT_ONCE = 0.1  # seconds; a simulation without gradients gives up after this time
_AS_ASKED: Mapping[int, Behaviour] = MappingProxyType({})


def simulate(
    config: SimulationConfig,
    observer: Observer | None = None,
    *,
    behaviours: Mapping[int, Behaviour] = _AS_ASKED,
    attack: Callable[[], Attack] | None = None,
) -> Result:
    """Run a simulation to its end.

    `behaviours`: miner index -> function that replaces what this honest miner computes (`simulate.honest_miners`);
    ignored for hostile miners. `attack`: function that builds the attack, in place of `config.attack`.
    Raises a FedGPT2Error for invalid settings, if training diverges, and if it is called inside an event loop.
    """
    with suppress(RuntimeError):  # raised if no event loop is running
        asyncio.get_running_loop()
        raise UsageError("simulate() cannot run inside an event loop, such as a notebook's: await run_simulation(...)")
    return asyncio.run(run_simulation(config, None, observer, behaviours=behaviours, attack=attack))


async def run_simulation(
    config: SimulationConfig,
    stop: Stop | None = None,
    observer: Observer | None = None,
    *,
    behaviours: Mapping[int, Behaviour] = _AS_ASKED,
    attack: Callable[[], Attack] | None = None,
    keep_best: KeepBest | None = None,
) -> Result:
    """Do the same as `simulate` inside an event loop. If `stop` is set, return the result of the rounds done so far.

    `keep_best`: see `prepare_run`.
    """
    observer = observer or Observer()
    if config.run.dir:
        config = await off_loop(_resuming, config)
    typed = await off_loop(with_size, config)
    config = with_simulation_defaults(typed)
    _check(config)
    stop = stop or Stop()
    if attack is None and config.attack not in (NONE, ABSENT):
        attack = ATTACKS.get(config.attack, FLAG).build
    hostile = 0 if attack is None and config.attack == NONE else config.byzantine
    participants = draw_participants(config.miners, hostile, config.run.seed)
    with _folder(config) as folder:
        await off_loop(_upgrade, config, folder, observer.notice)
        settings = await off_loop(resolve_for_run, _settings(config, folder))
        optimizer = replace(settings.optimizer, batch=config.optimizer.batch)
        config = replace(config, model=settings.model, round=replace(config.round, streaming=settings.round.streaming))
        config = replace(config, codec=settings.codec, ranking=settings.ranking)
        config = plain(replace(config, optimizer=optimizer))
        check_names(settings)
        for line in await off_loop(change_notices, typed):
            observer.explain(line)
        device = prepare(config.device, config.run.threads)
        if settings.model.shape.architecture or settings.model.shape.lora:  # many have billions of parameters
            await off_loop(check_model, settings, device)
        try:
            async with _prepared(settings, typed, stop, observer, keep_best) as (settings, corpus):
                data = replace(config.data, seq_len=settings.data.seq_len)
                config = replace(config, model=settings.model, data=data)
                made = attack() if attack else None
                with device_errors(device):
                    miners = SimulatedMiners(config, participants, corpus, device, made, behaviours)
                    return await _train(settings, corpus, miners, stop, observer)
        except Stopped:
            return summarise(config, participants, RunStart(), (), {}, (), finished=False)


def _resuming(config: SimulationConfig) -> SimulationConfig:
    """Return `config` with the values of the run in `run.dir` in place of `auto`."""
    path = path_of("--run.dir", config.run.dir)
    found = run_info(path) if path.is_dir() else None
    if found is None:
        return config
    given = {key: value for key, value in values_of(config).items() if not isinstance(value, Auto)}
    return replace_values(config, kept_settings(path, found, given))


def _upgrade(config: SimulationConfig, folder: Path, say: Callable[[str], None]) -> None:
    """Migrate an earlier release's simulation. Any other run is refused later, and must stay as it is."""
    settings = _settings(config, folder)
    if _resumable(folder, config) and needs_upgrade(settings):
        upgrade_run(settings, say)


def _check(config: SimulationConfig) -> None:
    """Raise UsageError for an unknown attack or a wrong number of hostile miners, NoMinersError for too few miners."""
    known = (NONE, ABSENT, *ATTACKS.names)
    if config.attack not in known and ":" not in config.attack:
        raise UsageError(f"--attack {config.attack}: no such attack; one of {', '.join(known)}")
    if not (config.rounds or config.tokens or config.epochs):
        raise UsageError("--rounds 0: at least 1, unless --tokens or --epochs ends the simulation")
    if config.engine not in ("local", "ray"):
        raise UsageError(f"--engine {config.engine}: no such engine; one of local, ray")
    if not config.data.windows and not config.emulate.speed:
        raise UsageError(
            "--data.windows 0: simulated miners have no speed to plan by; give a number or --emulate.speed"
        )
    if not config.emulate.speed and config.emulate != Emulation():
        raise UsageError("an emulated link needs the miners' speed: add --emulate.speed")
    if config.byzantine >= config.miners:
        raise UsageError(f"--byzantine {config.byzantine}: at most {config.miners - 1}, one miner must be honest")
    if config.attack != NONE and not config.byzantine:
        raise UsageError(f"--attack {config.attack}: set --byzantine, the number of hostile miners, to at least 1")
    present = config.miners - (config.byzantine if config.attack == ABSENT else 0)
    if present < config.round.min_miners:
        raise NoMinersError(f"{present} miners take part, --round.min_miners is {config.round.min_miners}")


@asynccontextmanager
async def _prepared(
    settings: ValidatorConfig, typed: SimulationConfig, stop: Stop, observer: Observer, keep_best: KeepBest | None
) -> AsyncIterator[tuple[ValidatorConfig, Corpus]]:
    """Open the data set, and yield it with the final settings. Batch and validation keep their sizes on any data."""
    fixed = replace(settings, data=typed.data)
    corpus = await until_stopped(stop, off_loop(open_text, settings))
    try:
        if corpus.manifest.packed and not await off_loop(takes_masks, typed.gradient):
            raise UsageError(
                f"{typed.gradient.plugin or typed.gradient.strategy} does not support the loss masks of conversations: "
                "a gradient plugin needs @fedgpt2.batch.takes_batch"
            )
        yield await prepare_run(settings, fixed, corpus, stop=stop, observer=observer, keep_best=keep_best), corpus
    finally:
        await off_loop(corpus.close)


async def _train(
    settings: ValidatorConfig, corpus: Corpus, miners: SimulatedMiners, stop: Stop, observer: Observer
) -> Result:
    """Run all rounds, or until `stop` is set. Raises Stopped if that happens before the first round begins."""
    check_sequence(settings, corpus.manifest)
    config = miners.config
    shown = config.run.dir or "a temporary folder"
    signer = validator_signer(config.run.seed)
    opening = _SimulationStart(signer=signer, device=miners.device, stop=stop, observer=observer, miners=miners)
    async with open_run(settings, corpus, opening) as (ctx, done):
        ctx.workload.assume_pause(config.emulate.pause if config.emulate.speed else None)
        start = await off_loop(run_start, ctx, [miner.axon for miner in ctx.collector.miners], done)
        start = msgspec.structs.replace(start, run_dir=shown)
        observer.started(start)
        finished = await run_rounds(ctx, done, observer, recipients=Recipients(keeps_run=bool(config.run.dir))) is None
        if outcome := await off_loop(read_outcome, ctx.directory.ledger):
            observer.finished(msgspec.structs.replace(outcome, run_dir=shown))
        records = ctx.directory.ledger.records()
        ranking = ranks(ctx.ranking.table)
        return summarise(config, miners.participants, start, records, miners.cosines, ranking, finished=finished)


@dataclass(kw_only=True)
class _SimulationStart(Start):
    miners: SimulatedMiners
    timed: bool = False  # no miner is suspended or gets less text for being slow: all share this machine

    def directory(self, config: ValidatorConfig, data: DataSet) -> AbstractContextManager[RunDirectory]:
        return open_run_directory(config, data, seeded_bytes(config.run.seed), template=run_template(config))

    async def prepare(self, config: ValidatorConfig, directory: RunDirectory, stack: AsyncExitStack) -> None:
        hotkeys = self.miners.participants.hotkeys
        directory.ledger.lease_slots(hotkeys, 0, config.data.max_slots, config.data.lease)  # absent miners keep theirs

    def build(self, config: ValidatorConfig, directory: RunDirectory, weights: FlatState | None) -> Training:
        return _WatchedTraining(self.miners, config, weights)

    async def connect(self, run: LoadedRun, stack: AsyncExitStack) -> Collector:
        """The miners compute one after the other, so they have no deadlines."""
        outbox = run.directory.outbox
        collector = Collector(self.signer, outbox, self.miners.lease, self.observer.notice, deadlines=False)
        stack.push_async_callback(collector.close)
        for link in self.miners.links:
            collector.connect(link)
        return collector


class _WatchedTraining(Training):
    """The validator's `Training`, which also passes each aggregate, before clipping, to the simulated miners."""

    def __init__(self, miners: SimulatedMiners, config: ValidatorConfig, weights: FlatState | None) -> None:
        super().__init__(config, miners.device, weights)
        self._miners = miners

    def prepare(self) -> float:
        """Do the same as `Training.prepare`, and pass the aggregate to the simulated miners."""
        formed = self.aggregate.flat.to("cpu", copy=True)  # attacks compute on the CPU
        norm = super().prepare()
        self._miners.take_aggregate(formed)
        return norm


@contextmanager
def _folder(config: SimulationConfig) -> Iterator[Path]:
    """Yield the run directory: `--run.dir`, or a temporary one that is deleted at the end."""
    if not config.run.dir:
        with TemporaryDirectory(prefix="fedgpt2-simulate-") as name:
            yield Path(name)
        return
    folder = path_of("--run.dir", config.run.dir)
    with disk_errors(folder):
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())) and not _resumable(folder, config):
            raise UsageError(
                f"--run.dir {folder}: not empty, and no simulation of --run.seed {config.run.seed} to resume; "
                "choose a new folder"
            )
        make_private(folder)
    yield folder


def _resumable(folder: Path, config: SimulationConfig) -> bool:
    """Whether the folder holds a simulation of this seed.

    The run_id of a simulation derives from the seed; that of a real run is random.
    """
    draw = seeded_bytes(config.run.seed)
    _key, name = draw(32), draw(32).hex()  # drawn in the same order as in `open_run_directory`
    try:
        facts = json.loads((folder / "config.json").read_text())
    except (OSError, ValueError):
        return False
    return isinstance(facts, dict) and facts.get("run_id") == name


def _settings(config: SimulationConfig, folder: Path) -> ValidatorConfig:
    """Return the validator's settings: without trials a slot for every miner; no checkpoints in a temporary folder."""
    slots = config.data.max_slots if config.data.trial_share else max(config.data.max_slots, config.miners)
    shared = {field.name for field in fields(ValidatorConfig)} & {field.name for field in fields(SimulationConfig)}
    return replace(
        ValidatorConfig(**{name: getattr(config, name) for name in shared}),
        axons=Axons(wait_seconds=0),  # waiting is useless: no miner can join a simulation
        data=replace(config.data, max_slots=slots, windows=int(config.data.windows)),
        checkpoint=config.checkpoint if config.run.dir else Checkpoint(every=_NEVER),
        round=replace(config.round, overlap=False),  # the ranking reads the buffers in which miners compute
        run=replace(config.run, dir=str(folder), give_up_seconds=_AT_ONCE),
    )
