"""Open a file that may be compressed. Its first bytes tell the method, whatever its name is."""

import bz2
import gzip
import lzma
import re
import sys
import zlib
from collections.abc import Callable
from pathlib import PurePosixPath
from types import ModuleType
from typing import IO, Any

ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error)  # of reading damaged data
_SUFFIXES = (".gz", ".gzip", ".zst", ".zstd", ".xz", ".bz2")


def zstd_module() -> ModuleType:
    """Return the library, which is imported only here, since few programs need it."""
    if sys.version_info >= (3, 14):
        from compression import zstd
    else:
        from backports import zstd
    return zstd


class _Zstd:
    """Reads zstd, also with the windows of `--long=31` that Reddit's dumps have. Damaged data raises OSError."""

    def __init__(self, raw: IO[bytes]) -> None:
        zstd = zstd_module()
        window = zstd.DecompressionParameter.window_log_max
        self._content = zstd.open(raw, options={window: window.bounds()[1]})
        self._error = zstd.ZstdError

    def read(self, size: int) -> bytes:
        try:
            return bytes(self._content.read(size))
        except self._error as error:
            raise OSError(str(error)) from error


_METHODS: dict[str, tuple[bytes, Callable[[IO[bytes]], Any]]] = {
    "gzip": (rb"\x1f\x8b", gzip.open),
    "zstd": (rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", _Zstd),  # pzstd begins with a skippable frame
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
