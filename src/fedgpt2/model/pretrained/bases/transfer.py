"""Read and write a shared base in pieces. An offset counts the bytes of all its files in their order."""

import os
from collections.abc import Sequence
from pathlib import Path

from fedgpt2.errors import (
    ProtocolError,
    Reason,
)
from fedgpt2.model.pretrained.weight_files import SINGLE
from fedgpt2.protocol.base_model import PIECE_BYTES, BaseRef
from fedgpt2.system.storage.bases import locate
from fedgpt2.system.storage.files import disk_errors


def file_names(count: int) -> list[str]:
    """Return the names that transformers gives to so many files with weights."""
    if count == 1:
        return [SINGLE]
    return [f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)]


def read_piece(base: BaseRef, offset: int) -> bytes:
    """Return the piece at `offset`. Blocking. Raises ProtocolError beyond the end, SetupError if the base is gone."""
    path, start, rest = _place(base, locate(base.digest), offset)
    with disk_errors(path), path.open("rb") as file:
        file.seek(start)
        return file.read(min(rest, PIECE_BYTES))


class PartialBase:
    """A base while it arrives. The sizes of its files are all its state, so it survives a restart of either side."""

    def __init__(self, base: BaseRef, folder: Path) -> None:
        self.folder = folder
        self.paths = [folder / name for name in file_names(len(base.files))]  # never the sender's names
        self._base = base

    def have(self) -> int:
        """Return the offset of the first missing byte. Raises RunDirectoryError."""
        offset = 0
        for path, file in zip(self.paths, self._base.files, strict=True):
            with disk_errors(path):
                size = path.stat().st_size if path.exists() else 0
            if size < file.length:
                return offset + size
            offset += file.length
        return offset

    def write(self, offset: int, piece: bytes) -> None:
        """Store a piece if it is the next one. Raises ProtocolError, DiskFullError or RunDirectoryError."""
        path, start, rest = _place(self._base, self.paths, offset)
        if not 0 < len(piece) <= rest:
            raise ProtocolError(f"a piece of {len(piece)} bytes, where a file lacks {rest}", Reason.WRONG_LENGTH)
        if offset != self.have():
            return
        with disk_errors(path):
            self.folder.mkdir(parents=True, exist_ok=True)
            # Not appended: another miner of this machine may be writing the same piece.
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.seek(start)
                file.write(piece)


def _place(base: BaseRef, paths: Sequence[Path], offset: int) -> tuple[Path, int, int]:
    """Return the file that has the byte `offset`, and its bytes before and from there. Raises ProtocolError."""
    for path, file in zip(paths, base.files, strict=True):
        if offset < file.length:
            return path, offset, file.length - offset
        offset -= file.length
    raise ProtocolError("the offset lies beyond the base model", Reason.WRONG_LENGTH)
