"""The run directory: create it for a new run, or resume the run that it holds.

A run is resumed only with the same model, text, seed, optimizer and state codec; otherwise the directory is refused.
A start that finished no round binds the next one to nothing: one of its settings may be why it failed.
"""

import contextlib
import hashlib
import json
import re
import secrets
import shutil
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Protocol

import msgspec

from fedgpt2.config import Model, ValidatorConfig, path_of
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.config.model import preset_of
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.held_out_windows import key_digest
from fedgpt2.data.manifest import Manifest, read_manifest, write_manifest
from fedgpt2.data.reading_rules import Reading, reading_of
from fedgpt2.data.records.kept import RECORDS
from fedgpt2.data.records.matching import IN_MEMORY
from fedgpt2.data.sources import keep_records
from fedgpt2.errors import CheckpointError, DiskFullError, OtherOptimizerError, RunDirectoryError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.pretrained.bases.origin import describe, read_origin, write_origin
from fedgpt2.model.pretrained.bases.safekeeping import keep_in_run, keep_initial
from fedgpt2.model.pretrained.published_form import untrained_digest
from fedgpt2.protocol.base_model import BaseRef
from fedgpt2.protocol.messages import ROUNDED_CODEC, Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run import checkpoints
from fedgpt2.run.checkpoint_state import read_state
from fedgpt2.run.checkpoints import Checkpoint
from fedgpt2.run.input_paths import calling_folder
from fedgpt2.run.ledger.hash_chain import next_head
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.run.ledger.tables import FORMAT
from fedgpt2.run.recipe import full_path, new_recipe, read_recipe, with_place
from fedgpt2.run.recipe_file import KEPT_ROWS, write_recipe
from fedgpt2.run.rounds_file import append_round, mend_lines
from fedgpt2.run.run_info import Identity, RunInfo, package_versions, read_info, write_info
from fedgpt2.run.settings import (
    begun_run,
    earlier_schedule,
    former_values,
    has_checkpoint,
    new_run_advice,
    settings_json,
    with_former_training,
)
from fedgpt2.run.tokenizer import store_tokenizer
from fedgpt2.run.write_budget import WriteBudget
from fedgpt2.setting_fields import plain
from fedgpt2.system.storage.bases import folder_digest
from fedgpt2.system.storage.buffer_pools import BufferPool
from fedgpt2.system.storage.file_systems import file_system
from fedgpt2.system.storage.files import disk_errors, make_private, write_durably
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.training import codec
from fedgpt2.training.weights.saved_blobs import read_blobs, remove_blobs, save_blobs
from fedgpt2.training.weights.versions import StateBlob, WeightVersions
from fedgpt2.types import Hotkey, Schema, WorkId

_KEY = re.compile(rb"[0-9a-f]{64}")


class Checkpointed(Protocol):
    """The weights and the optimizer, as far as their checkpoints are concerned."""

    @property
    def versions(self) -> WeightVersions:
        """The weights as miners get them."""

    def schemas(self) -> tuple[Schema, Schema]:
        """Return the names and shapes of a checkpoint's tensors: those of the model, and those of the optimizer."""

    def checkpoint_bytes(self) -> int:
        """Return the size of a checkpoint."""

    def capture(self, run_id: str, number: int, attempt: int) -> Checkpoint:
        """Return the checkpoint after round `number`."""

    def restore(self, checkpoint: Checkpoint, kept: Sequence[StateBlob]) -> None:
        """Load a checkpoint, and the blobs that were `kept` with it. Raises CheckpointError."""


class Companion(Protocol):
    """State with files of its own, which must be those of the newest checkpoint, because a restart returns to that."""

    def save(self) -> None:
        """Write the files for a new checkpoint."""

    def prune(self) -> None:
        """Remove the files that only earlier checkpoints needed."""


class RunDirectory:
    """An open run directory; only one validator may use it at a time. Every method blocks on the disk."""

    def __init__(
        self, path: Path, config: ValidatorConfig, manifest: Manifest, ledger: Ledger, key: bytes, found: RunInfo | None
    ) -> None:
        """`key`: secret evaluation key, which selects held-out text; `found`: the old config.json, if there is one."""
        self.path = path
        self.ledger = ledger
        self.key = key
        self.run_id = ledger.meta("run_id") or ""
        begun = found.identity.init if found else None
        self.init = config.model.init if begun is None else begun
        if begun and config.model.init:  # it may have moved
            self.init = config.model.init
        self._init_digest = found.identity.init_digest if found else read_recipe(path).init_digest or msgspec.UNSET
        self.buffers = BufferPool(scratch_folder(config))
        self.outbox = Outbox(ledger.waiting_receipts())
        self.companion: Companion | None = None  # the validator's open checks
        self.manifest = manifest
        self.base: BaseRef | None = None  # where the frozen weights below its adapters come from
        self._blobs: set[str] | None = None  # digests of the blobs saved with the last checkpoint; None until `save`
        self.locked = True  # whether a file lock keeps other validators out
        self.direct = False  # see `RunInfo.direct`
        self._found = found
        self._unused: ValidatorConfig | None = None  # the settings of this start, until a round has used them
        self._budget = WriteBudget(time.monotonic())

    @property
    def checkpoints(self) -> Path:
        """Folder of the checkpoints."""
        return self.path / "checkpoints"

    def resume(self, config: ValidatorConfig, training: Checkpointed, notice: Callable[[str], None]) -> int:
        """Load the newest checkpoint into `training`; returns the number of its round, 0 if there is none.

        Rounds after that checkpoint are discarded and run again. Their attempt number is one higher, so that miners can
        tell the new orders from those they have answered. Raises CheckpointError if the checkpoint is damaged or of
        another run, or if every checkpoint named in the ledger is missing.
        """
        if not self.locked:
            notice(f"{self.path} is on {file_system(self.path)} without file locks: start no other validator on it")
        number = self.restore(training, notice)
        if not number:
            self._note_untrained(config.model)
        if unreadable := self.ledger.unreadable_receipts():
            notice(f"{unreadable} undelivered receipts were written by another version; this one cannot send them")
        orders = _order_settings(config, self.manifest)
        changed = self.ledger.meta("orders") not in (None, orders)
        last = self.ledger.last_round()
        if number < last:
            notice(_taken_back(number, last))
        if number < last or changed or self.ledger.admitted():
            self._prune(config.checkpoint.keep)  # first: else, after a crash, `_open_ledger` would refuse the ledger
            self.ledger.commit_resume(number, self.ledger.attempt() + 1)
        if changed:
            self.ledger.drop_plans()
        self.ledger.set_meta({"orders": orders})
        self._unused = config if number else None
        self.write_info(config)
        mend_lines(self.path / "rounds.jsonl", self.ledger)
        return number

    def _note_untrained(self, model: Model) -> None:
        """Note by what exports recognise the untrained parts of the initial model, whose weights are here by now."""
        recipe = read_recipe(self.path)
        if recipe.extras and (digest := untrained_digest(model)):
            extras = msgspec.structs.replace(recipe.extras, untrained=digest)
            write_recipe(self.path, msgspec.structs.replace(recipe, extras=extras))

    def adopt(self, config: ValidatorConfig, manifest: Manifest) -> None:
        """After `resume`, take the settings and the manifest that follow from what the run's sites have declared."""
        self.manifest = manifest
        write_manifest(self.path, manifest)
        self._unused = config if self._unused else None
        self.write_info(config)

    def rewind(self, number: int, config: ValidatorConfig) -> None:
        """Prepare to follow a leader that shares the rounds up to `number`: discard later ones, plans and receipts."""
        if number < self.ledger.last_round():
            earlier = [name for at, name in self.ledger.checkpoints(None, self._there()) if at <= number]
            checkpoints.prune(self.checkpoints, earlier)  # first, as in `resume`
            self.ledger.commit_resume(number, self.ledger.attempt() + 1)
        self.ledger.set_meta({"attempt": str(self.ledger.attempt())})
        self.ledger.drop_plans()
        self.ledger.settle([WorkId(receipt.work_id) for receipt in self.ledger.waiting_receipts()])
        self._unused = None
        self.write_info(config)
        mend_lines(self.path / "rounds.jsonl", self.ledger)

    def earlier_settings(self, config: ValidatorConfig) -> ValidatorConfig | None:
        """Return `config` with the optimizer and the end that the run had before this start; None for a new run."""
        return None if self._found is None else earlier_schedule(config, self._found)

    def former_values(self, config: ValidatorConfig) -> dict[str, Any]:
        """Return the stored value of each training setting that `config` changes, by `Flag.key`."""
        return {} if self._found is None else former_values(config, self._found, self.path)

    def write_info(self, config: ValidatorConfig) -> None:
        """Write config.json: settings, and digests of evaluation key and manifest, as used from the next round on.

        After `resume`, the file keeps the former training settings until `commit`, so they describe the weights.
        """
        last = self.ledger.last_round()
        found = self._found
        sha256 = key_digest(self.key)
        digest = self.manifest.digest()
        info = RunInfo(
            format=FORMAT,
            run_id=self.run_id,
            identity=msgspec.structs.replace(
                _identity(config, self.manifest), init=full_path(self.init), init_digest=self._init_digest
            ),
            seed=config.run.seed,
            manifest_digest=digest,
            max_slots=self.manifest.max_slots,
            max_pages=self.manifest.max_pages,
            span=self.manifest.span,
            evaluation_key_sha256=sha256,
            settings=settings_json(config),
            direct=self.direct or msgspec.UNSET,
            called_from=calling_folder(config.data, self.path) or msgspec.UNSET,
            model=config.model.shape,
            tokenizer=self.manifest.own_tokenizer or msgspec.UNSET,
            versions=package_versions(),
            earlier_keys=found.keys_before(sha256, last) if found else (),
            earlier_manifests=found.manifests_before(digest, last) if found else (),
        )
        if found and self._unused:
            identity = msgspec.structs.replace(info.identity, state_codec=found.identity.state_codec)
            settings = with_former_training(info.settings, found.settings)
            info = msgspec.structs.replace(info, identity=identity, settings=settings, direct=found.direct)
        write_info(self.path, info)

    def reveal_key(self) -> None:
        """Publish the evaluation key in config.json, so that anyone can recompute the scores."""
        if (info := read_info(self.path)) is not None:
            write_info(self.path, msgspec.structs.replace(info, evaluation_key=self.key.hex()))

    def restore(self, training: Checkpointed, notice: Callable[[str], None]) -> int:
        """Load the newest checkpoint, and return its round; 0 if there is none. Raises CheckpointError."""
        newest = self.ledger.checkpoints(1)
        if not newest:
            return 0
        ((last, lost),) = newest
        there = self.ledger.checkpoints(1, self._there())
        if not there:
            raise CheckpointError(
                f"{self.checkpoints / lost} is gone, and so is every checkpoint before it; "
                "put one back or choose another --run.dir"
            )
        ((number, name),) = there
        if number < last:
            notice(f"checkpoint {lost} is gone; going on from {name}")
        checkpoint = self._read(number, name, training)
        training.restore(checkpoint, read_blobs(self.path / "updates", read_state(checkpoint.state).updates))
        return number

    def _there(self) -> set[str]:
        """Names of the checkpoints on disk; somebody may have removed a damaged one."""
        return {path.name for path in self.checkpoints.iterdir()}

    def _read(self, number: int, name: str, training: Checkpointed) -> Checkpoint:
        """Load and check the checkpoint after round `number`. Raises CheckpointError, which says what to do."""
        path = self.checkpoints / name
        try:
            checkpoint = checkpoints.load(self.checkpoints, name, *training.schemas())
            state = read_state(checkpoint.state)
            if (state.run_id, state.round) != (self.run_id, number):
                raise CheckpointError(f"{path} is of another run or round")
            if state.model != self.ledger.model_after(number):
                raise CheckpointError(f"{path} is not the ledger's model")
        except CheckpointError as error:
            way_on = f"remove {path} to go on from the checkpoint before it"
            if not self.ledger.checkpoints(1, self._there() - {name}):
                way_on = f"there is no earlier one, so restore {path} from a backup, or choose another --run.dir"
            if isinstance(error, OtherOptimizerError):
                way_on = f"use the --optimizer settings that {self.path / 'config.json'} lists"
            raise CheckpointError(f"{error}; {way_on}") from error
        return checkpoint

    def checkpoint_due(self, number: int, every: int, training: Checkpointed) -> bool:
        """Whether round `number` gets a checkpoint: every `every` rounds or, if that is 0, when the time allows it."""
        return number % every == 0 if every else self._budget.due(time.monotonic(), training.checkpoint_bytes())

    def save(self, number: int, attempt: int, training: Checkpointed, copy: Checkpoint | None = None) -> str:
        """Write a checkpoint after round `number`; returns its name, which the caller commits to the ledger.

        `copy`: of `training` after that round, if it has taken direct steps since.
        """
        began, blobs = time.monotonic(), training.versions.kept
        save_blobs(self.path / "updates", blobs)
        if self.companion:
            self.companion.save()
        self._blobs = {blob.ref.digest for blob in blobs}
        name = checkpoints.save(self.checkpoints, number, copy or training.capture(self.run_id, number, attempt))
        self._budget.add(time.monotonic() - began, training.checkpoint_bytes())
        return name

    def commit(
        self,
        record: RoundRecord,
        checkpoint: str | None,
        *,
        keep: int,
        sender: Hotkey | None,
        ranking: str,
        summary: str | None,
        delivered: tuple[WorkId, ...],
        signed: Signed | None = None,
    ) -> list[Receipt]:
        """Commit a round and its receipts to the ledger, and append it to rounds.jsonl. Returns the receipts."""
        if config := self._unused:
            self._unused = None
            self.write_info(config)
        receipts = self.ledger.commit_round(
            record,
            sender=sender,
            checkpoint=checkpoint,
            ranking=ranking,
            summary=summary,
            delivered=delivered,
            signed=signed,
        )
        append_round(self.path / "rounds.jsonl", record)
        if checkpoint is not None:
            self._prune(keep)
        return receipts

    def save_last(self, training: Checkpointed, keep: int, *, again: bool = False) -> None:
        """Write a checkpoint of the last committed round, unless it has one; with `again`, replace that one.

        Nothing is written if no round is committed, or if the weights are already those of the next one.
        """
        number, attempt = self.ledger.last_round(), self.ledger.attempt()
        saved = any(at == number for at, _ in self.ledger.checkpoints(1, self._there()))
        if number and (again or not saved) and training.versions.digest() == self.ledger.model_after(number):
            self.ledger.commit_checkpoint(number, attempt, self.save(number, attempt, training))
            self._prune(keep)

    def _prune(self, keep: int) -> None:
        kept = self.ledger.checkpoints(max(1, keep), self._there())
        checkpoints.prune(self.checkpoints, [name for _, name in kept])
        if kept:
            oldest, _ = kept[-1]
            self.ledger.drop_plans(last=oldest)
            self.ledger.prune_summaries(oldest)
        if self._blobs is not None:
            remove_blobs(self.path / "updates", self._blobs)
            if self.companion:
                self.companion.prune()


@contextlib.contextmanager
def open_run_directory(
    config: ValidatorConfig,
    data: DataSet,
    draw: Callable[[int], bytes] = secrets.token_bytes,
    *,
    followed: str | None = None,
    template: ChatTemplate | None = None,
    base: BaseRef | None = None,
) -> Iterator[RunDirectory]:
    """Create or open `--run.dir`. Raises RunDirectoryError if it holds another run or is in use.

    `draw` (size -> random bytes) gives a new run its id and evaluation key; only simulations use predictable bytes.
    `followed`: for a follower, the id of the leader's run.
    `template`: the chat template to keep, unless the run has begun; a follower has none.
    `base`: for a follower, the leader's description of the base model.
    """
    path = path_of("--run.dir", config.run.dir)
    manifest = data.manifest
    reading = reading_of(data.source)
    if manifest.has_sites:  # the stored template says whether they have conversations, and only the terms say more
        manifest = replace(manifest, template=(begun_manifest(config) or manifest).template)
        reading = Reading(template=template, system=config.terms.system)
    with disk_errors(path):
        make_private(path)  # samples, logs and weights can all show the data
        (path / "checkpoints").mkdir(exist_ok=True)
    with exclusive(path, "is in use by another validator; choose another --run.dir") as locked:
        found = read_info(path)
        with contextlib.closing(_open_ledger(path, found)) as ledger:
            if followed:
                _join_run(path, ledger, followed)
            # A first checkpoint counts even without its round: the settings then lack --model.init, which `found` has.
            is_started = ledger.last_round() > 0 or (has_checkpoint(path) and not followed)
            check_same_run(config, manifest, started=is_started)
            key = _evaluation_key(path, draw, revealed=found is not None and found.finished)
            found = found if is_started else None
            ledger.create(draw(32).hex() if ledger.meta("run_id") is None else "")
            store_tokenizer(path, data.tokenizer)
            recipe = read_recipe(path) if has_checkpoint(path) else new_recipe(config, data, template, reading)
            recipe = msgspec.structs.replace(recipe, init=full_path(config.model.init) or recipe.init)  # it may move
            write_recipe(path, with_place(recipe, config.data, path))
            if template and not has_checkpoint(path):
                keep_initial(config.model.init, path, has_adapters=bool(config.model.shape.lora))
            if not (manifest.has_sites and has_checkpoint(path)):  # a host keeps its own once the run has taken them
                keep_records(data.source, path / KEPT_ROWS)
            write_manifest(path, manifest)
            directory = RunDirectory(path, config, manifest, ledger, key, found)
            directory.locked = locked
            if adapters := config.model.shape.lora:
                directory.base = base or (found and read_origin(path, adapters.base)) or describe(adapters.base)
                write_origin(path, directory.base)
                keep_in_run(adapters.base, path, again=not has_checkpoint(path))
            if found is None:  # `resume` rewrites an existing config.json
                directory.write_info(config)
            yield directory
            with contextlib.suppress(DiskFullError):  # harmless: the next start then sends these receipts once more
                ledger.settle(directory.outbox.delivered())
            _remove_passed_data(config, path)


def _remove_passed_data(config: ValidatorConfig, path: Path) -> None:
    """Remove the files through which data from memory has passed, if the run keeps their records."""
    passed = (path / IN_MEMORY).resolve()
    places = {
        Path(each).resolve() for each in (config.data.source, config.data.held_out) if each not in ("", NO_FILES, OFF)
    }
    is_kept = (path / KEPT_ROWS / RECORDS).is_file() and has_checkpoint(path)
    if not (is_kept and all(place.parent == passed for place in places)):  # a changed file beside them needs them again
        return
    with disk_errors(passed):
        for place in filter(Path.is_dir, places):
            shutil.rmtree(place)
        if passed.is_dir() and not any(passed.iterdir()):
            passed.rmdir()


def _join_run(path: Path, ledger: Ledger, run_id: str) -> None:
    """Give a ledger without entries the id of the run to follow. Raises RunDirectoryError if it holds another run."""
    if (own := ledger.meta("run_id")) not in (None, run_id) and ledger.head != next_head(own or ""):
        raise RunDirectoryError(f"{path} holds another run than the leader's; choose another --run.dir")
    ledger.create(run_id)
    ledger.set_meta({"run_id": run_id})


def check_same_run(config: ValidatorConfig, manifest: Manifest, *, started: bool) -> None:
    """Raise RunDirectoryError if `--run.dir` holds a run that differs in settings that cannot change.

    `started`: whether it has finished a round. If not, all settings may change.
    """
    path = path_of("--run.dir", config.run.dir)
    found = read_info(path)
    begun = found.identity if found and started else None
    if begun and begun.state_codec == ROUNDED_CODEC and codec.traits(config.codec.state).raw:  # as updates need it
        begun = msgspec.structs.replace(begun, state_codec=config.codec.state)  # it goes on from the rounded weights
    if begun is None:
        return
    asked = _identity(config, manifest)
    if begun.init_digest and asked.init != begun.init:
        asked = msgspec.structs.replace(asked, init_digest=_folder_digest(config.model.init))
    if difference := begun.difference(asked):
        has_other_data = not begun.difference(msgspec.structs.replace(asked, text=begun.text))
        advice = new_run_advice(config) if has_other_data and has_checkpoint(path) else "choose another --run.dir"
        if not begun.difference(msgspec.structs.replace(asked, init="")):
            advice = f"leave out --model.init to go on with it, or {advice}"
        raise RunDirectoryError(f"{path} holds a run {difference}; {advice}")


def begun_manifest(config: ValidatorConfig) -> Manifest | None:
    """Return the last manifest of the run in `--run.dir`; None if the run begins anew, or has lost the file."""
    path = begun_run(config)
    return read_manifest(path) if path else None


def scratch_folder(config: ValidatorConfig) -> Path:
    """Return the folder of the files into which contributions are received."""
    if config.run.scratch:
        return path_of("--run.scratch", config.run.scratch)
    return path_of("--run.dir", config.run.dir) / "contributions"


def _open_ledger(path: Path, found: RunInfo | None) -> Ledger:
    """Open or create the ledger. Raises RunDirectoryError if config.json or a part of the ledger was lost."""
    file, begun = path / "ledger.sqlite", found is not None or checkpoints.newest(path / "checkpoints") > 0
    way_out = "restore it, or choose another --run.dir to begin a new run"
    if begun and not (file.exists() and file.stat().st_size):  # checked first: opening it would delete its -wal file
        raise RunDirectoryError(f"{file} is {'empty' if file.exists() else 'missing'}; {way_out}")
    if begun and found is None:
        raise RunDirectoryError(f"{path / 'config.json'} is missing beside a ledger; {way_out}")
    ledger = Ledger(file)
    last = checkpoints.newest(path / "checkpoints")  # it is written before its round is committed, hence the + 1 below
    if begun and (ledger.meta("run_id") is None or last > ledger.last_round() + 1):
        ledger.close()
        raise RunDirectoryError(f"{file} lacks rounds up to {last}, as without its -wal file; {way_out}")
    return ledger


def _identity(config: ValidatorConfig, manifest: Manifest) -> Identity:
    return Identity(
        preset=preset_of(config.model.shape) if config.model.vocabulary else config.model.preset,
        seed=config.run.seed,  # also part of `text`; named here for a clearer error message
        state_codec=plain(config.codec.state),
        optimizer=plain(config.optimizer.name),
        text=manifest.text_digest(),
        init=full_path(config.model.init),
    )


def _folder_digest(model: str) -> str | msgspec.UnsetType:
    """Return a digest of the weights in the folder `model`; UNSET if it is no folder."""
    digest = folder_digest(Path(model).expanduser()) if model else ""
    return digest or msgspec.UNSET


def _evaluation_key(path: Path, draw: Callable[[int], bytes], *, revealed: bool) -> bytes:
    """Return the secret evaluation key; draws a new one if there is none or if it was `revealed`."""
    file = path / "evaluation.key"
    if file.exists() and not revealed:
        text = file.read_bytes().strip()
        if not _KEY.fullmatch(text):
            raise RunDirectoryError(f"{file} is damaged: not 64 hex characters; remove it to go on with a new key")
        return bytes.fromhex(text.decode())
    key = draw(32)
    write_durably(file, key.hex().encode(), mode=0o600)
    return key


def _taken_back(number: int, last: int) -> str:
    """Return the notice that the rounds after `number`, up to `last`, are run again."""
    rounds = f"rounds {number + 1} to {last} have" if last > number + 1 else f"round {last} has"
    return f"{rounds} no checkpoint: " + (f"resuming after round {number}" if number else "starting from the beginning")


def _order_settings(config: ValidatorConfig, manifest: Manifest) -> str:
    """Digest of the settings that are part of every order; if they change, orders need a new attempt number."""
    codecs = (config.codec.update, config.codec.gradient)
    carried = [config.round.deadline, config.data.windows, *codecs, config.limits.header_bytes]
    if not config.data.windows:  # the plans depend on these
        carried += [config.optimizer.batch, config.aggregation.rule, config.tokens]
    return hashlib.sha256(json.dumps([*carried, manifest.digest()]).encode()).hexdigest()
