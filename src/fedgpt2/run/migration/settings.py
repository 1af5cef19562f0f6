"""Convert the config.json of an earlier release.

It has the resolved value of each setting that its release knew, and a resumed run keeps these. So only two kinds need
work: settings that came later, whose defaults would change the training, and values that no longer exist.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from fedgpt2.data.manifest import Manifest, decode_manifest
from fedgpt2.errors import CorpusError, RunDirectoryError
from fedgpt2.run.ledger.tables import FORMAT
from fedgpt2.run.run_info import RunInfo
from fedgpt2.system.storage.files import disk_errors

SPARSE_CODECS = ("planned", "top", "sparse", "signs")  # how the names of the codecs begin that are gone

Groups = dict[str, Any]  # the settings as config.json has them: group -> name -> value

_LATER_SETTINGS: dict[str, dict[str, object]] = {
    "round": {"streaming": "off"},
    "codec": {"update": "none"},
    "data": {"trial_share": 0.0, "loss": "all"},
    "optimizer": {
        "decay": "cosine",
        "warmup_tokens": 0,
        "warmup_exchanges": 0,
        "first_batch": 0,
        "critical_batch": 0,
    },
}
"""The values with which a run goes on as it began, if its release lacked these settings."""

_OF_PERIODS = ("period", "proof", "discount", "no_log_discount")
_NO_RATE = 1e-30  # format 1 meant a learning rate of 0 literally; today that lets the run choose one


class ConvertedInfo(NamedTuple):
    """An earlier release's config.json in today's form."""

    as_trained: RunInfo  # for readers: its settings describe the stored rounds
    going_on: RunInfo  # with the settings of the next round
    changes: list[str]  # what differs between the two, as clauses for the user
    needs_optimizer: bool  # whether the checkpoints lack an optimizer's state, because the miners had it


def convert_info(directory: Path, info: RunInfo) -> ConvertedInfo:
    """Convert `info`, the config.json in `directory`. Raises RunDirectoryError if it or the manifest is damaged."""
    try:
        if not info.identity.text:
            info = _from_first_format(info, _manifest(directory / "manifest.json", info))
        settings: Groups = msgspec.json.decode(msgspec.json.encode(info.settings))  # a deep copy
        needs_optimizer = bool(settings["optimizer"].get("local_steps"))
        identity = replace(info.identity, optimizer=settings["optimizer"]["name"]) if needs_optimizer else info.identity
        _keep_schedule(settings, info)
        changes = [*_replace_algorithms(settings), *_replace_pay_rules(settings["ranking"])]
    except (KeyError, TypeError, AttributeError) as error:
        raise RunDirectoryError(f"{directory / 'config.json'} is damaged: its settings: {error}") from error
    as_trained = replace(info, format=FORMAT, identity=identity, reading_unconfirmed=True)
    return ConvertedInfo(as_trained, replace(as_trained, settings=settings), changes, needs_optimizer)


def _manifest(file: Path, info: RunInfo) -> Manifest:
    try:
        with disk_errors(file):
            manifest = decode_manifest(file.read_bytes())
    except (msgspec.DecodeError, UnicodeError, CorpusError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}") from error
    if manifest.digest() != info.manifest_digest:
        raise RunDirectoryError(f"{file} is damaged: it is not the manifest that config.json names")
    return manifest


def _from_first_format(info: RunInfo, manifest: Manifest) -> RunInfo:
    """Add what format 1 had only in the manifest, or under other names."""
    stored: Groups = info.settings
    optimizer = stored["optimizer"]
    peak = optimizer["lr"] or _NO_RATE
    momentum = optimizer["beta1"] if optimizer["name"] == "adamw" else 0.0  # sgd had none
    added = {
        "optimizer": {"lr": peak, "min_lr_factor": optimizer["min_lr"] / peak, "momentum": momentum},
        "ranking": first_ranking(stored["ranking"]),
    }
    return replace(
        info,
        identity=replace(info.identity, text=manifest.text_digest(), init=""),
        max_slots=manifest.max_slots,
        max_pages=manifest.max_pages,
        span=manifest.span,
        settings=stored | {group: stored[group] | values for group, values in added.items()},
    )


def _keep_schedule(settings: Groups, info: RunInfo) -> None:
    """Write out the values that the run's release implied, where today's defaults would give others."""
    optimizer = settings["optimizer"]
    if optimizer["lr"] == 0 and "batch" not in optimizer:  # the first releases stored their automatic rate as 0
        optimizer["lr"] = 1e-5 if info.identity.init else 2 / info.model.n_embd
    for group, values in _LATER_SETTINGS.items():
        settings[group] = values | settings[group]
    if info.model.lora:
        settings["lora"].setdefault("embeddings", "missing")


def _replace_algorithms(settings: Groups) -> list[str]:
    """Replace the algorithms and codecs that are gone; returns what changes."""
    changes = []
    if settings["optimizer"].pop("local_steps", 0):
        changes.append("miners send gradients in place of local steps, to a new optimizer")
    if settings["round"].pop("ahead", 0):
        changes.append("miners no longer compute gradients ahead")
    if settings["optimizer"].pop("outer_step", "constant") == "constant" and settings["round"]["streaming"] != "off":
        changes.append("streaming rounds have today's outer step")

    codec = settings["codec"]
    if codec.get("profile") == "wan":
        codec["profile"] = "lan"
    for name in ("gradient", "update"):
        if codec[name].startswith(SPARSE_CODECS):
            changes.append(f"--codec.{name} is int4 in place of {codec[name]}")
            codec[name] = "int4"  # without updates, the run would go on from the miners' rounded weights
    return changes


def _replace_pay_rules(ranking: dict[str, Any]) -> list[str]:
    """Replace the pay rules that are gone; returns what changes. A deleted setting gets today's default."""
    changes = []
    if ranking["rule"] == "contribution":
        ranking["rule"] = "verified"
        del ranking["audits"], ranking["tokens"]
        changes.append("pay follows verified tokens in place of ratings")
    elif ranking["rule"] == "verified" and not ranking.get("period"):
        changes.append("pay covers periods in place of the last rounds")
    if ranking.get("period"):
        ranking.setdefault("no_log_discount", 0.0)  # left out if it was 0
    else:
        for name in _OF_PERIODS:
            ranking.pop(name, None)
    return changes


def first_ranking(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the ranking settings of format 1 under the names that later formats gave them."""
    return {
        "rule": "contribution" if stored["tokens"] else "off",
        "audits": stored["sample"] if stored["audit"] else 0,
        "tokens": stored["tokens"],
        "memory": stored["memory"],
    }
