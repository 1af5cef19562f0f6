"""The settings in config.json: how they are written, and which of them a resumed run keeps.

A resumed run keeps its resolved settings, so a new automatic setting needs a value in `migration.settings`.
After a restart with other training settings, config.json has the former ones until a round is committed.
"""

from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.config import Model, Optimizer, Ranking, Run, SimulationConfig, ValidatorConfig, path_of
from fedgpt2.config.changed_defaults import changed_defaults, describe_changes
from fedgpt2.config.conditions import has_remote
from fedgpt2.config.defaults import MUONS, PROFILES, resolve, with_profile
from fedgpt2.config.flags import flags_of, values_of
from fedgpt2.config.model import preset_of
from fedgpt2.config.training import NO_UPDATES
from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.run.input_paths import DATA_PATHS, located_data, without_origin
from fedgpt2.run.run_info import RunInfo, read_info
from fedgpt2.setting_fields import Auto, part_of, plain
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.terminal import shell_command, shell_flags, shell_word
from fedgpt2.types import ModelShape

# The settings of the training. The others are those of the machine, such as device, wallet, miners and folders.
_KEPT = (
    *("model.preset", "model.vocabulary", "lora."),
    *("data.", "codec.", "optimizer.", "aggregation.", "ranking.", "checkpoint."),
    *("round.deadline", "round.quorum", "round.streaming"),
    *("run.seed", "run.eval_", "run.score_windows", "run.patience", "run.full_length", "run.check_budget"),
    *("limits.gradient_norm", "privacy.", "terms.hostile"),
)
_NOT_KEPT = (
    *("data.cache", "data.cache_gb", "data.kept_rows", "data.without", "data.accept"),
    *("privacy.same_as", "privacy.apart_from"),  # which the account remembers
)
_END = ("rounds", "tokens", "epochs")
# Other lines speak of these, or they cannot change.
_UNREPORTED = (
    *(*_END, *DATA_PATHS, "run.full_length", "model.", "lora."),
    *("data.seq_len", "data.longest", "data.loss", "data.sites"),
)
# if the user gives one of a pair, the kept value of the other might take its effect away
_PAIRS = (_END, ("optimizer.warmup", "optimizer.warmup_tokens"))
_OF_ADAMW = ("optimizer.lr", "optimizer.beta2", "optimizer.eps")
_OF_PERIODS = ("ranking.period", "ranking.proof", "ranking.discount", "ranking.no_log_discount")
_FOLLOWING = {  # if the user gives one of these, the others get their defaults again
    "data.column": ("data.question", "data.answer"),
    "data.question": ("data.column",),
    "data.answer": ("data.column",),
    "followers.port": ("optimizer.decay",),
    "optimizer.batch": ("optimizer.critical_batch",),
    "optimizer.first_batch": ("optimizer.critical_batch",),
    "ranking.discount": ("ranking.no_log_discount",),
    "ranking.rule": _OF_PERIODS,
}


class _Schedule(msgspec.Struct):
    """The settings in config.json that decide the learning rate."""

    optimizer: Optimizer
    rounds: int
    tokens: int = 0


def settings_json(config: ValidatorConfig) -> dict[str, Any]:
    """Return resolved settings as JSON values."""
    return asdict(plain(config))


def kept_settings(path: Path, found: RunInfo, given: Mapping[str, Any]) -> dict[str, Any]:
    """Return the training settings (`Flag.key` -> value) that the run in `path` keeps, as `given` does not name them.

    `found`: its config.json. The result also undoes a given initial model that the run no longer needs.
    Raises RunDirectoryError if config.json is damaged.
    """
    if not has_checkpoint(path):  # it may have failed because of a setting
        return {}
    stored, changed = _stored(found, path), {*given}
    _check_optimizer(path, found, stored, given)
    changed.update(*(keys for keys in _PAIRS if given.keys() & keys))
    if given.get("codec.profile", stored.get("codec.profile")) != stored.get("codec.profile"):
        changed.update(PROFILES.get(given["codec.profile"], ()), ("codec.state", "codec.update", "codec.gradient"))
    if any(key.startswith("codec.") and stored.get(key) != value for key, value in given.items()):
        changed.add("round.streaming")
    changed.update(*(_FOLLOWING[key] for key in given.keys() & _FOLLOWING))
    if "optimizer.warmup" in changed:
        changed.add("optimizer.warmup_exchanges")
    if given.get("codec.update", NO_UPDATES) != NO_UPDATES:
        changed.add("codec.state")  # updates need fp32
    if not stored.get("ranking.discount") and _gets_strangers(found, given):
        changed.update(("ranking.discount", "ranking.no_log_discount"))
    stored |= located_data(stored, found.called_from or "", path)
    if not stored.get("data.sites"):  # kept, it would count as typed, and ask for sites
        changed.add("privacy.epsilon")
    kept = {key: value for key, value in stored.items() if key not in changed}
    return kept | without_origin(found, given)


def _gets_strangers(found: RunInfo, given: Mapping[str, Any]) -> bool:
    """Whether a run that had only its own miners and invited friends now names a miner on another machine."""
    match found.settings:
        case {"chain": {"netuid": int(netuid)}} if netuid:
            return False
        case {"axons": {"addresses": [*before]}}:
            return has_remote(given.get("axons.addresses", ())) and not has_remote(before)
    return False


def _check_optimizer(path: Path, found: RunInfo, stored: Mapping[str, Any], given: Mapping[str, Any]) -> None:
    """Raise UsageError for a setting that a new run on adapters would give to AdamW, and this one to Muon."""
    keys = [key for key in _OF_ADAMW if key in given and given[key] != stored.get(key)]
    name = found.identity.optimizer
    if keys and found.model.lora and name in MUONS and "optimizer.name" not in given:
        flags = shell_flags({"--model.init": path, "--lora.rank": found.model.lora.rank})
        raise UsageError(
            f"--{keys[0]} is meant for AdamW, but {path} trains with Muon, whose --{keys[0]} is {stored.get(keys[0])}; "
            f"add --optimizer.name {name} to change that, or for AdamW choose another --run.dir, with {flags}"
        )


def former_values(config: ValidatorConfig, found: RunInfo, path: Path) -> dict[str, Any]:
    """Return the stored value of each training setting that the resolved `config` changes, by `Flag.key`.

    The end of the run and the place of its data are left out. Raises RunDirectoryError if config.json is damaged.
    `found`: the config.json of the run in `path`.
    """
    values = values_of(config)
    # config.json has some automatic values as the numbers that they stand for
    as_written = _stored(msgspec.structs.replace(found, settings=settings_json(config)), path)
    stored = {key: value for key, value in _stored(found, path).items() if not key.startswith(_UNREPORTED)}
    return {key: value for key, value in stored.items() if value not in (values[key], as_written.get(key))}


def with_former_training(settings: Mapping[str, Any], former: Mapping[str, Any], group: str = "") -> dict[str, Any]:
    """Return `settings` with the training settings of `former`; both are as `settings_json` gives them.

    The settings of the machine and the place of the data stay, because they hold from the start.
    """
    merged = {}
    for name in settings.keys() | former.keys():
        key = group + name
        source = former if is_kept(key) and key not in DATA_PATHS else settings
        if not group and isinstance(settings.get(name), dict):
            merged[name] = with_former_training(settings[name], former.get(name, {}), f"{name}.")
        elif name in source:
            merged[name] = source[name]
    return merged


def kept_notice(config: ValidatorConfig) -> str | None:
    """Return a line with the settings that `config` shares with its run and a new run would not have; None if none.

    Blocking. Raises RunDirectoryError if config.json is damaged.
    """
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        found = read_info(path) if has_checkpoint(path) else None
    if found is None:
        return None
    stored, model = _stored(found, path), Model(found.identity.preset, found.identity.init or "")
    run = config.run  # `train` has defaults of its own, and the data decides the validation sequences
    run = Run(eval_windows=run.eval_windows, patience=run.patience, full_length=run.full_length)
    ranking = Ranking(proof=config.ranking.proof)
    usual = flags_of(resolve(ValidatorConfig(model=model, run=run, ranking=ranking, device=config.device)))
    own = [flag for flag, other in zip(flags_of(part_of(config, ValidatorConfig)), usual, strict=True) if flag != other]
    kept = (flag for flag in own if stored.get(flag.key) == flag.default)
    flags = [f"{flag.name} {flag.shown_default if flag.many else shell_word(flag.shown_default)}" for flag in kept]
    return f"{path} keeps its settings: {' '.join(flags)}" if flags else None


def change_notices(config: ValidatorConfig | SimulationConfig) -> list[str]:
    """Return lines with the defaults that the typed settings change; none for a resumed run, which keeps its values.

    Blocking. `config` must not be resolved, and its model must name the size.
    """
    if config.run.dir and has_checkpoint(path_of("--run.dir", config.run.dir)):
        return []
    return describe_changes(changed_defaults(config))


def new_run_advice(config: ValidatorConfig) -> str:
    """Say how to go on from the run in `--run.dir` with settings that it cannot take."""
    adapters = config.model.shape.lora
    flags = shell_flags({"--model.init": config.run.dir, "--lora.rank": adapters.rank if adapters else None})
    return f"choose another --run.dir, with {flags} to keep what was learnt"


def is_kept(key: str) -> bool:
    """Whether the setting with this `Flag.key` is one of the training, and not of the machine."""
    return key.startswith((*_KEPT, *_END)) and key not in _NOT_KEPT


def _stored(found: RunInfo, path: Path) -> dict[str, Any]:
    """Return the training settings that config.json has, by `Flag.key`."""
    values: dict[str, Any] = {}
    for flag in flags_of(ValidatorConfig()):
        group = found.settings.get(flag.group) if flag.group else found.settings
        name = flag.key.rpartition(".")[2]
        if is_kept(flag.key) and isinstance(group, dict) and name in group:
            try:
                values[flag.key] = msgspec.convert(group[name], flag.kind)
            except msgspec.ValidationError as error:
                raise RunDirectoryError(f"{path / 'config.json'} is damaged: {flag.key}: {error}") from error
    return values


def resolve_for_run(config: ValidatorConfig) -> ValidatorConfig:
    """Give the settings that were left to the run their values; a run in `--run.dir` keeps those that it began with.

    Blocking. Raises RunDirectoryError if its config.json is damaged.
    """
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        found = read_info(path) if has_checkpoint(path) else None
    if found is None:
        return resolve(config)
    _check_adapters(config, found.model, _stored(found, path).get("lora.embeddings"))
    if found.identity.init:  # the run has its own vocabulary, whatever its initial model has by now
        preset = found.identity.preset if config.model.init else config.model.preset
        own = replace(stored_model(found.settings, found.model), preset=preset, init=config.model.init)
        config = replace(config, model=own)
    elif (begun := stored_model(found.settings, found.model)).config and not config.model.origin:
        config = replace(config, model=replace(begun, preset=config.model.preset))  # with its tokens' roles
    model = replace(config.model, init=found.identity.init or config.model.init)
    codec, optimizer = config.codec, config.optimizer
    automatic = (*MUONS, "adamw") if found.model.lora else MUONS  # the optimizers that other settings may have chosen
    if isinstance(optimizer.name, Auto) and found.identity.optimizer in automatic:
        optimizer = replace(optimizer, name=found.identity.optimizer)
    if isinstance(codec.state, Auto) and not with_profile(config).codec.sends_updates:
        codec = replace(codec, state=found.identity.state_codec)
    resolved = resolve(replace(config, model=model, codec=codec, optimizer=optimizer))
    return replace(resolved, model=config.model)


def _check_adapters(config: ValidatorConfig, begun: ModelShape, embeddings: str | None) -> None:
    """Raise UsageError if the `--lora` flags contradict the model or the `embeddings` with which a run began."""
    asked = config.lora
    own = begun.lora
    if asked.rank and not (own and own.rank == asked.rank and (isinstance(asked.bits, Auto) or own.bits == asked.bits)):
        how = f"with --lora.rank {own.rank} --lora.bits {own.bits}" if own else "without adapters"
        raise UsageError(f"{config.run.dir} holds a run {how}: leave out the --lora flags, or name another --run.dir")
    if own and embeddings and not isinstance(asked.embeddings, Auto) and asked.embeddings != embeddings:
        export = shell_command("fedgpt2 export", {"--run.dir": config.run.dir, "--out": "FOLDER"})
        raise UsageError(
            f"{config.run.dir} holds a run with --lora.embeddings {embeddings}, which cannot change: leave the flag "
            f"out, or name another --run.dir; `{export}` gives a merged model for programs that refuse its adapter"
        )


def stored_model(settings: Mapping[str, Any], shape: ModelShape) -> Model:
    """Return a run's model, with its added tokens, from its config.json. Raises RunDirectoryError if it is damaged."""
    try:
        return replace(msgspec.convert(settings.get("model", {}), Model), preset=preset_of(shape))
    except msgspec.ValidationError as error:
        raise RunDirectoryError(f"the run's config.json is damaged: model: {error}") from error


def has_checkpoint(path: Path) -> bool:
    """Whether a run directory has a checkpoint; without one, its run begins anew."""
    return any(path.glob("checkpoints/round-*"))


def earlier_schedule(config: ValidatorConfig, found: RunInfo) -> ValidatorConfig:
    """Return `config` with the optimizer and the end that `found` states. Raises RunDirectoryError if it is damaged."""
    try:
        stored = msgspec.convert(found.settings, _Schedule)
    except msgspec.ValidationError as error:
        raise RunDirectoryError(f"config.json of {config.run.dir} had damaged settings: {error}") from error
    earlier = replace(config, optimizer=stored.optimizer, rounds=stored.rounds, tokens=stored.tokens)
    return resolve(earlier)


def begun_run(config: ValidatorConfig) -> Path | None:
    """Return `--run.dir` if it has a checkpoint; otherwise the run begins anew."""
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        return path if has_checkpoint(path) else None
