"""Read a task's examples from a local file, in the forms in which tasks are published: JSON (Lines) or parquet."""

import gzip
import json
import re
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from datasets import Dataset

from fedgpt2.errors import CorpusError

__all__ = ["read_examples"]

_SPACE = re.compile(r"[\s\ufeff]*")  # joined files have a BOM in the middle


def read_examples(file: Path) -> Dataset:
    """Read all examples; the format is recognised from the content, also under gzip. Raises CorpusError."""
    try:
        raw = file.read_bytes()
        raw = gzip.decompress(raw) if raw.startswith(b"\x1f\x8b") else raw
        rows = pq.read_table(pa.BufferReader(raw)).to_pylist() if raw.startswith(b"PAR1") else list(_json_rows(raw))
        if not rows or not all(isinstance(row, dict) for row in rows):
            raise ValueError("it is no list of objects" if rows else "it is empty")
        fields = dict.fromkeys(field for row in rows for field in row)
        return Dataset.from_dict({field: [row.get(field) for row in rows] for field in fields})
    except (OSError, ValueError, EOFError, RecursionError, OverflowError, zlib.error, pa.ArrowException) as error:
        raise CorpusError(f"{file}: no examples in JSON Lines, a JSON list or parquet: {error}") from error


def _json_rows(raw: bytes) -> Iterator[Any]:
    """Yield the JSON values that follow each other in UTF-8, -16 or -32; of a list, its items."""
    text, decoder, place = raw.decode(json.detect_encoding(raw)), json.JSONDecoder(), 0
    while (place := next(_SPACE.finditer(text, place)).end()) < len(text):
        value, place = decoder.raw_decode(text, place)
        yield from value if isinstance(value, list) else [value]
