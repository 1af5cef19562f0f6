"""Convert config.json of format 1. Its settings keep their keys, and get those that today's validator reads."""

import dataclasses
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.data.manifest import Manifest
from fedgpt2.errors import CorpusError, RunDirectoryError
from fedgpt2.reporting.ledger.run_info import RunInfo
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.validator.run.migration.format1.records import ranking_settings
from fedgpt2.validator.run.migration.format1.rows import RowRule

__all__ = ["converted_info"]

_NO_RATE = 1e-30  # a learning rate of 0 was meant literally; today it lets the run choose one


def converted_info(directory: Path, info: RunInfo) -> RunInfo:
    """Return today's content for the config.json `info` in `directory`. Raises RunDirectoryError if it is damaged."""
    manifest = _manifest(directory / "manifest.json", info)
    try:
        settings = _settings(info.settings, manifest)
    except (KeyError, TypeError, msgspec.ValidationError) as error:
        raise RunDirectoryError(f"{directory / 'config.json'} is damaged: its settings: {error}") from error
    return msgspec.structs.replace(
        info,
        identity=msgspec.structs.replace(info.identity, text=manifest.text_digest(), init=""),
        max_slots=manifest.max_slots,
        max_pages=manifest.max_pages,
        span=manifest.span,
        settings=settings,
    )


def _manifest(file: Path, info: RunInfo) -> Manifest:
    try:
        with disk_errors(file):
            manifest = msgspec.json.decode(file.read_bytes(), type=Manifest)
    except (msgspec.DecodeError, UnicodeError, CorpusError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}") from error
    if manifest.digest() != info.manifest_digest:
        raise RunDirectoryError(f"{file} is damaged: it is not the manifest that config.json names")
    return manifest


def _settings(old: dict[str, Any], manifest: Manifest) -> dict[str, Any]:
    optimizer = old["optimizer"]
    peak = optimizer["lr"] or _NO_RATE
    momentum = optimizer["beta1"] if optimizer["name"] == "adamw" else 0.0  # sgd had none
    added: dict[str, dict[str, object]] = {
        "optimizer": {"lr": peak, "min_lr_factor": optimizer["min_lr"] / peak, "momentum": momentum},
        "ranking": dataclasses.asdict(ranking_settings(msgspec.convert(old["ranking"], RowRule))),
        "data": {"span": manifest.span},  # today's rule for 0 may choose another span, and so other text
        "codec": {"update": "none"},
    }
    return old | {group: old[group] | values for group, values in added.items()}
