"""samples.jsonl: the texts that the model wrote after some rounds. Blocking.

A sample quotes a held-out question, and may repeat trained text. Miners get the ledger to check their receipts, so
the samples lie beside it.
"""

from contextlib import suppress
from functools import cached_property
from pathlib import Path

import msgspec
from msgspec import Struct

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.system.storage.files import append_line, disk_errors
from fedgpt2.types import Digest

SAMPLES_FILE = "samples.jsonl"


class _Line(Struct, frozen=True):
    round: int
    model: Digest  # a round that was discarded and played again may have other weights
    sample: str


class Samples:
    """The samples of the run in a folder. The methods raise DiskFullError or RunDirectoryError."""

    def __init__(self, folder: Path) -> None:
        self._file = folder / SAMPLES_FILE

    def add(self, record: RoundRecord) -> None:
        """Store the sample of a round, if it has one."""
        if record.sample is None:
            return
        self._texts[record.round, record.model] = record.sample
        line = msgspec.json.encode(_Line(record.round, record.model, record.sample))
        with disk_errors(self._file):
            append_line(self._file, line + b"\n", 0o600, durable=False)

    def after(self, number: int, model: Digest) -> str | None:
        """Return what the weights `model` wrote after round `number`; None if there is no such sample."""
        return self._texts.get((number, model))

    @cached_property
    def _texts(self) -> dict[tuple[int, Digest], str]:
        with disk_errors(self._file):
            lines = self._file.read_bytes().splitlines() if self._file.exists() else []
        texts = {}
        for raw in lines:
            with suppress(msgspec.DecodeError, UnicodeError):  # a power cut can tear a line; no result rests on it
                line = msgspec.json.decode(raw, type=_Line)
                texts[line.round, line.model] = line.sample
        return texts
