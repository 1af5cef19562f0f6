"""Open a file that may be compressed. Its first bytes tell the method, whatever its name is."""

import bz2
import gzip
import lzma
import re
import zlib
from collections.abc import Callable
from pathlib import PurePosixPath
from typing import IO, Any

__all__ = ["ERRORS", "decompressed", "without_compression"]

ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error)  # of reading damaged data
_SUFFIXES = (".gz", ".gzip", ".zst", ".zstd", ".xz", ".bz2")


def _open_zstd(raw: IO[bytes]) -> Any:  # noqa: ANN401
    import pyarrow  # imported here, since that takes 0.5 s

    return pyarrow.CompressedInputStream(raw, "zstd")


_METHODS: dict[str, tuple[bytes, Callable[[IO[bytes]], Any]]] = {
    "gzip": (rb"\x1f\x8b", gzip.open),
    "zstd": (rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", _open_zstd),  # pzstd begins with a skippable frame
    "xz": (rb"\xfd7zXZ\x00", lzma.open),
    "bzip2": (rb"BZh[1-9]1AY&SY", bz2.open),
}


def decompressed(raw: IO[bytes]) -> tuple[str, IO[bytes]]:
    """Return the method of compression of a seekable file ("" for none), and a stream of its content."""
    start = raw.read(10)
    raw.seek(0)
    for name, (magic, opened) in _METHODS.items():
        if re.match(magic, start):
            return name, opened(raw)
    return "", raw


def without_compression(path: str) -> str:
    """Return a path without a suffix such as `.gz`."""
    suffix = PurePosixPath(path).suffix
    return path.removesuffix(suffix) if suffix.lower() in _SUFFIXES else path
