"""Bring the data of a migrated run to today's reading. All functions block.

The migration of a run's files has no data at hand, so it only sets `RunInfo.reading_unconfirmed`. The next start opens
the data by today's rules, or by its former rows (`migration.rows`), and compares the result with the stored manifest:

- If that has shuffled epochs over the same pages, the run goes on.
- If only a mended loss mask differs, it goes on with that (`adopt_reading`), and holds out the same rows.
- If the pages differ although no rule that has changed applies to them, the files were edited, and the run is refused.
- Otherwise it goes on with today's reading (`adopt_reading`). Unless that holds out the very same data, the run may
  have trained on it. Its manifest then has `trained_on_held_out`, and it reports no validation loss.
"""

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import pairwise
from pathlib import Path, PurePath
from typing import Any

import msgspec

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest, write_manifest
from fedgpt2.data.manifest_version_1 import FURTHER_RULES
from fedgpt2.data.page_source import CONVERSATIONS, PageSource
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_KIND, reading_of
from fedgpt2.model.chat.template import RULES_MARK
from fedgpt2.run.migration.recipe import deduced_recipe
from fedgpt2.run.migration.releases import is_before_records, is_earlier, release_of
from fedgpt2.run.recipe_file import stored_recipe, write_recipe
from fedgpt2.run.run_info import RunInfo, read_info, write_info
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.types import Digest

KeepBest = Callable[[Path], Path | None]
"""Exports the best weights of the run in a folder, and returns the export's folder; None if the run has none."""

_BUILT_IN = ("sample", "refinedweb")
_LAST_OTHER_MASK = (0, 8)
_BEST = "best.safetensors"


def rules_differ(info: RunInfo, stored: Manifest, source: PageSource) -> bool:
    """Whether the run may have read the files of `source` otherwise than today's rules have.

    `info`, `stored`: the run's config.json and manifest.
    """
    if not info.reading_unconfirmed:
        return False
    if stored.source in _BUILT_IN:  # only simulations with slots have cut the sample into other pages
        return stored.source == source.name and stored.page_documents != source.page_documents
    if stored.scheme < FURTHER_RULES:
        return True
    if source.name in (RENDERED, CONVERSATIONS) and not stored.packed:  # the run had no masks, or no conversations
        return not stored.shuffled or _data_settings(info).get("loss") != "assistant"
    if stored.template and not (stored.template.built_in or RULES_MARK in stored.template.tokens):
        return True
    # A manifest names these rules wherever they make a difference.
    reading = reading_of(source)
    return reading.split == SPLIT_BY_KIND != stored.split or (reading.free_header and not stored.free_header)


def replaced_manifest(config: ValidatorConfig, corpus: Corpus) -> Manifest | None:
    """Return the stored manifest of the run in `--run.dir` if it may give way to that of `corpus`; otherwise None."""
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        info = read_info(path)
    stored = read_manifest(path) if info and is_earlier(info) else None
    today = corpus.manifest
    if info is None or stored is None:
        return None
    if stored.text_digest() == today.text_digest():
        return None if stored.shuffled else stored
    if release_of(info.versions) <= _LAST_OTHER_MASK and _has_other_masks(config, stored, corpus):
        return stored
    if (stored.seed, stored.tokenizer) != (today.seed, today.tokenizer):
        return None
    if stored.seq_len != today.seq_len and stored.packed == today.packed:  # whole conversations may need longer ones
        return None
    # Today's rules may ask for a subset of the data, but another data set is no other reading.
    begun_with = PurePath(_place(_data_settings(info).get("source", ""))).name
    is_same_data = not begun_with or begun_with in PurePath(os.path.abspath(_place(config.data.source))).parts
    return stored if is_same_data and rules_differ(info, stored, corpus.source) else None


def manifest_to_check(config: ValidatorConfig, corpus: Corpus) -> Manifest:
    """Return the manifest that must be that of the run in `--run.dir`, before any `adopt_reading`."""
    stored = replaced_manifest(config, corpus)
    info = read_info(path_of("--run.dir", config.run.dir)) if stored else None
    is_half_adopted = info and info.identity.text == corpus.manifest.text_digest()
    return stored if stored and not is_half_adopted else corpus.manifest


def with_split(config: ValidatorConfig, corpus: Corpus) -> Corpus:
    """Return the data of a run, with a manifest that says whether the run may have trained on its held-out part."""
    stored = replaced_manifest(config, corpus)
    today = corpus.manifest
    if stored is None or today.split == NO_SPLIT or not has_checkpoint(path_of("--run.dir", config.run.dir)):
        return corpus
    if (stored.split != NO_SPLIT and has_same_held_out(stored, corpus.source)) or _has_other_masks(
        config, stored, corpus
    ):
        return corpus
    corpus.close()
    return Corpus(corpus.source, replace(today, trained_on_held_out=True), corpus.tokenizer, corpus.cache.store)


def adopt_reading(config: ValidatorConfig, today: Manifest, keep_best: KeepBest | None) -> str:
    """Let the run in `--run.dir` go on with the manifest `today`, and return a line on what changes.

    Call it only if the run has a `replaced_manifest`. That file is written last, so after a kill the next start
    repeats all steps. Without `keep_best`, the best weights stay only in the copy that the migration has made.
    Raises RunDirectoryError or DiskFullError, and what `keep_best` raises.
    """
    path = path_of("--run.dir", config.run.dir)
    with exclusive(path, "is in use by another validator; choose another --run.dir"), disk_errors(path):
        kept = keep_best(path) if keep_best else None
        for best in path.glob(f"checkpoints/round-*/{_BEST}"):
            _drop_best(best.parent)
        if today.template:
            recipe = stored_recipe(path) or deduced_recipe(path)
            write_recipe(path, msgspec.structs.replace(recipe, template=today.template))
        if info := read_info(path):
            identity = msgspec.structs.replace(info.identity, text=today.text_digest())
            write_info(path, msgspec.structs.replace(info, identity=identity))
        write_manifest(path, today)

    line = f"{path} goes on from its weights, with today's reading of its data in shuffled epochs"
    if today.trained_on_held_out:
        line += "; it may have trained on what is now held out, so it has no validation loss and no early stopping"
    elif config.run.patience:
        line += "; early stopping begins anew"
    return line + (f"; its best weights so far stay in {kept}" if kept else "")


def adopt_leaders_reading(config: ValidatorConfig, corpus: Corpus, run_id: str) -> str | None:
    """Let a follower's migrated run go on with `corpus`, the data of its leader's run `run_id`.

    Returns a line on what changes; None if nothing does, or if `--run.dir` holds another run.
    """
    if replaced_manifest(config, corpus) is None:
        return None
    info = read_info(path_of("--run.dir", config.run.dir))
    return adopt_reading(config, corpus.manifest, None) if info and info.run_id == run_id else None


def export_has_todays_split(facts: Mapping[str, Any]) -> bool:
    """Whether today's rules hold out of a data set what the run of an export did; `facts`: the export's run.json."""
    data = facts["settings"]["data"]
    if data.get("source") in _BUILT_IN or data.get("sites"):
        return True
    return not is_before_records(facts.get("versions") or {})  # nothing tells whether it has misread a row


def _has_other_masks(config: ValidatorConfig, stored: Manifest, corpus: Corpus) -> bool:
    """Whether `corpus` has the rows of the manifest `stored` on the same sides, and learns more of some answers.

    Up to 0.8, the mask could lack the first tokens of an answer that follows no question, but a tool's result.
    """

    def without_content(manifest: Manifest) -> Digest:
        files = tuple(file._replace(sha256="0" * 64) for file in manifest.files)
        return replace(manifest, files=files).text_digest()

    source = corpus.source
    if not (stored.must_be_sent and isinstance(source, PreparedSource)):
        return False
    if without_content(stored) != without_content(corpus.manifest) or stored.files == corpus.manifest.files:
        return False
    run = path_of("--run.dir", config.run.dir)
    sides = (stored_recipe(run) or deduced_recipe(run)).sides
    today = source.sides()
    if sides and (sides.held_out, sides.trained.keys) != (today.held_out, today.trained.keys):
        return False
    files = Files.of(config.data, lambda _share: None)
    chats = read_chats(files.by(replace(files.rules, template=stored.template)))
    pairs = (pair for chat in chats for pair in pairwise(chat.messages))
    return any(before.role != "user" and answer.role == "assistant" for before, answer in pairs)


def _drop_best(checkpoint: Path) -> None:
    """Remove the best weights from a checkpoint, which is valid at every moment."""
    listed = checkpoint / "manifest.json"
    try:
        files = json.loads(listed.read_bytes())
    except (FileNotFoundError, ValueError):  # it is damaged, which whoever loads it will report
        return
    files.pop(_BEST, None)
    write_durably(listed, json.dumps(files, indent=2, sort_keys=True).encode())
    (checkpoint / _BEST).unlink()


def _data_settings(info: RunInfo) -> Mapping[str, Any]:
    data = info.settings.get("data")
    return data if isinstance(data, dict) else {}


def _place(source: str) -> str:
    return source.removeprefix("text:").removeprefix("parquet:")
