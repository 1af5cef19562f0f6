"""Receive a run's final model, and write its folder without losing an earlier model.

The miner writes the model's folder itself, and takes only settings and files with known names; so nothing that could
name code comes from the validator. The miner stores the chat template, but does not run it.
"""

import hashlib
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import msgspec

from fedgpt2.config import Model, path_of
from fedgpt2.config.model import preset_of
from fedgpt2.data.reading_rules import Reading
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.families.description import harmless
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.bases.origin import describe
from fedgpt2.model.pretrained.bases.safekeeping import KEPT, copy_model, keep_beside
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.pretrained.extras import Usage
from fedgpt2.model.pretrained.generation_config import known_settings
from fedgpt2.model.pretrained.json_files import to_json
from fedgpt2.model.pretrained.published_form import is_wrapper
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Lack
from fedgpt2.protocol.news import FinalModel, News
from fedgpt2.system.storage.file_systems import existing
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.system.storage.locks import in_turn
from fedgpt2.terminal import shell_command
from fedgpt2.types import ModelShape
from fedgpt2.units import volume


class ModelDownload:
    """A model while it arrives. Memory for its weights is allocated only when its shape is known and checked."""

    def __init__(self, news: News, model: FinalModel) -> None:
        """Expect the tokeniser and the further files of `model`. Raises Refused(wrong_state) if they are too large."""
        if any(ref and ref.length > MOST_BYTES for ref in (model.tokenizer, model.usage)):
            raise Refused(Reason.WRONG_STATE, f"the final model's further files have more than {MOST_BYTES:,} bytes")
        self.news = news
        self.model = model
        self.shape: ModelShape | None = None
        self._file = bytearray(model.tokenizer.length if model.tokenizer else 0)
        self._usage_json = bytearray(model.usage.length if model.usage else 0)
        buffers = [(model.tokenizer, self._file), (model.usage, self._usage_json)]
        self.blobs = {ref.digest: _receiving(ref, memoryview(buffer)) for ref, buffer in buffers if ref}

    def stated_shape(self) -> ModelShape:
        """Return the unchecked shape in the complete blob `usage`. Raises Refused(wrong_state) if it has none."""
        try:
            shape = msgspec.json.decode(self._usage_json or b"{}", type=_Stated).shape
        except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
            raise Refused(Reason.WRONG_STATE, f"the model's shape is malformed: {error}") from error
        if shape is None:
            raise Refused(Reason.WRONG_STATE, "the host has not stated the model's shape")
        return shape

    def expect_weights(self, shape: ModelShape) -> None:
        """Allocate weights of a checked `shape`. Blocking. Raises Refused(wrong_state) if the model has another."""
        model = self.model
        weights = FlatState(shape.schema())
        strange = any(not 0 <= token.id < shape.vocab_size for token in model.added_tokens)
        if strange or model.weights.length != weights.memory().nbytes:
            raise Refused(Reason.WRONG_STATE, "the final model does not have the shape of the run's model")
        self._weights = weights
        self._settings = Model(preset_of(shape), token_roles=model.token_roles)
        self.blobs[model.weights.digest] = _receiving(model.weights, weights.memory())
        self.shape = shape

    @property
    def lacks(self) -> tuple[Lack, ...]:
        """The blobs that are not complete."""
        missing = (each for each in self.blobs.values() if not each.verified.is_set())
        return tuple(Lack(digest=each.ref.digest, have=each.have) for each in missing)

    def write(self, folder: Path, own_reading: Reading | None) -> list[str]:
        """Write the model for transformers, or an adapter for peft; returns lines on how to use it. Blocking."""
        usage = self._usage()
        if own_reading and own_reading.template:  # the host knows neither
            system = usage.extras.system or own_reading.system  # that of the run's terms comes first
            extras = msgspec.structs.replace(usage.extras, system=system, variables=own_reading.variables)
            papers = usage.papers
            if papers and (system != usage.extras.system or own_reading.variables):
                papers = papers.with_own_text()
            usage = msgspec.structs.replace(usage, extras=extras, papers=papers)
        # miners that share a computer get the model at the same time
        with in_turn(folder.parent), keeping_earlier_model(folder) as kept:
            lines = self._write(folder, usage)
        return [*kept, *lines]

    def _write(self, folder: Path, usage: Usage) -> list[str]:
        lora = self._settings.shape.lora
        if lora and not describe(lora.base).repository:  # peft gets that from the hub again
            is_new = not (folder / KEPT).exists()
            keep_beside(lora.base, folder)
            if is_new and (folder / KEPT).exists() and is_wrapper(self._settings.shape, usage.extras.config):
                # Orders describe only the text model, whose class would not find the tensors in these files.
                write_durably(folder / KEPT / "config.json", to_json(harmless(usage.extras.config)).encode())
        write_model(
            folder, self._settings, self._tokenizer(), self._weights, usage, adapter=bool(lora), base=folder / KEPT
        )
        if usage.papers:
            write_durably(folder / "README.md", usage.papers.card.encode())
            write_durably(folder / "run.json", usage.papers.facts.encode())
        saved = "the adapter for peft" if lora else "the model for transformers"
        command = shell_command("fedgpt2 sample", {"--model": folder, "--chat": bool(usage.learnt_template)})
        return [f"saved {saved} in {folder}", f"try it with: {command}"]

    def _usage(self) -> Usage:
        usage = msgspec.json.decode(self._usage_json or b"{}", type=Usage)
        generation = msgspec.to_builtins(known_settings(usage.extras.generation))
        return msgspec.structs.replace(usage, extras=msgspec.structs.replace(usage.extras, generation=generation))

    def _tokenizer(self) -> Tokenizer:
        if self.model.tokenizer is None:
            return GPT2Tokenizer(self.model.added_tokens)
        return CustomTokenizer(bytes(self._file), self.model.end_of_text)


class _Stated(msgspec.Struct):
    """The part of the blob `FinalModel.usage` that a miner needs only if it has had no order."""

    shape: ModelShape | None = None


def _receiving(ref: BlobRef, buffer: memoryview) -> Incoming:
    headless = BlobRef(digest=ref.digest, length=ref.length, codec=MANIFEST_CODEC)
    return Incoming(headless, header_limit=0, open_data=lambda _header: buffer)


_VALUE_BYTES = 4


def check_kept(keep: str) -> None:
    """Raise UsageError unless the folder `--keep` can be written, or is not wanted. It leaves no file. Blocking."""
    if not keep:
        return
    folder = path_of("--keep", keep)
    try:
        with tempfile.TemporaryFile(dir=existing(folder)):
            return
    except OSError as error:
        raise UsageError(
            f"the final model cannot be kept in {folder} ({error.strerror}); name another folder with --keep"
        ) from error


def lack_of_space(folder: Path, parameters: int) -> str | None:
    """Return a warning if `folder` has no room for a model of so many `parameters`. Blocking."""
    needed = _VALUE_BYTES * parameters
    free = shutil.disk_usage(existing(folder)).free
    if free >= needed:
        return None
    return (
        f"the final model needs up to {volume(needed)}, and {folder} has {volume(free)} free; "
        "make room before the run ends, or start again with another --keep"
    )


@contextmanager
def keeping_earlier_model(folder: Path) -> Iterator[list[str]]:
    """Keep the model in `folder` in the folder `earlier` beside it, if the `with` block gives it other weights.

    It yields a list, which after the block has a line that says so. Raises SetupError.
    """
    lines: list[str] = []
    weights = [file.name for file in folder.glob("*.safetensors")]
    if not weights:
        yield lines
        return
    places = (folder.parent / "earlier" / f"{folder.name}-{number}" for number in count(1))
    kept = next(place for place in places if not place.exists())
    copy_model(folder, kept)
    try:
        yield lines
    finally:
        with disk_errors(kept):
            if all(_values_digest(folder / name) == _values_digest(kept / name) for name in weights):
                shutil.rmtree(kept)
                if not any(kept.parent.iterdir()):
                    kept.parent.rmdir()
            else:
                lines.append(f"these weights replace those that were in {folder}, which are now in {kept}")


def _values_digest(file: Path) -> bytes | None:
    """Hash a safetensors file, if it exists, without its header, whose notes stand in a random order."""
    if not file.exists():
        return None
    with file.open("rb") as opened:
        header = int.from_bytes(opened.read(8), "little")
        opened.seek(8 + header if header < file.stat().st_size else 0)  # a damaged file counts whole
        return hashlib.file_digest(opened, "sha256").digest()
