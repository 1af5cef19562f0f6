"""The safetensors layout of encoded weights and gradients, checked before memory is allocated.

A body (encoded tensors) has three parts: the header's length (8 bytes, little-endian), the JSON header, and the
data. Senders write the canonical header; receivers accept any that describes exactly the expected tensors,
and that the safetensors library accepts.
"""

import json
import re
import struct
from collections.abc import Mapping, Set
from dataclasses import dataclass
from functools import lru_cache
from math import prod

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.types import Schema

ITEM_BYTES: Mapping[str, int] = {"F32": 4, "BF16": 2, "U8": 1}  # dtype in safetensors -> bytes of a value
PREFIX = 8  # bytes before the JSON header; they hold its length
_SURROGATE = re.compile("[\ud800-\udfff]")  # JSON can escape half a character, which is no text
_ALIGNMENT = 64  # bytes; the data begins on a cache line, so that views of it are aligned

_Tensors = tuple[tuple[str, tuple[int, ...]], ...]  # the items of a `Schema`


@dataclass(frozen=True)
class Layout:
    """Where each tensor lies in the data part of a body."""

    dtype: str
    spans: Mapping[str, tuple[int, int]]  # name -> (first byte, end)
    data_bytes: int

    @property
    def canonical(self) -> bool:
        """Whether the tensors lie in ASCII name order, so that the data need not be reordered."""
        starts = [self.spans[name][0] for name in sorted(self.spans)]
        return starts == sorted(starts)


def data_bytes(schema: Schema, dtype: str) -> int:
    """Return the number of bytes of all tensors of `schema` in `dtype`."""
    return ITEM_BYTES[dtype] * sum(map(prod, schema.values()))


def write_header(schema: Schema, dtype: str) -> bytes:
    """Return the canonical header, preceded by its length (8 bytes). It lists the tensors in ASCII name order.

    Spaces at its end make the total a multiple of 64 bytes.
    """
    header, _ = _canonical(_hashable(schema), dtype)
    return header


def _hashable(schema: Schema) -> _Tensors:
    return tuple((name, tuple(shape)) for name, shape in schema.items())


@lru_cache(maxsize=16)  # each body of a run needs it several times, and for a small model that takes longer than a copy
def _canonical(tensors: _Tensors, dtype: str) -> tuple[bytes, Layout]:
    """Return the canonical header, preceded by its length, and the layout that it describes."""
    entries: dict[str, object] = {}
    spans: dict[str, tuple[int, int]] = {}
    start = 0
    for name, shape in sorted(tensors):
        end = start + ITEM_BYTES[dtype] * prod(shape)
        entries[name] = {"data_offsets": [start, end], "dtype": dtype, "shape": list(shape)}
        spans[name] = start, end
        start = end
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-(PREFIX + len(text)) % _ALIGNMENT)
    return struct.pack("<Q", len(text)) + text, Layout(dtype, spans, start)


def with_metadata(header: bytes, strings: Mapping[str, str]) -> bytes:
    """Put `strings` as `__metadata__` before the entries of a header with its length; the data stays aligned."""
    entry = b'"__metadata__":' + json.dumps(strings, separators=(",", ":")).encode()
    entry += b" " * (-(len(entry) + 1) % _ALIGNMENT) + b","
    text = header[PREFIX:].replace(b"{", b"{" + entry, 1)
    return struct.pack("<Q", len(text)) + text


def metadata(text: bytes) -> Mapping[str, str]:
    """Return the `__metadata__` of a JSON header, empty if it has none. Raises ProtocolError."""
    _, strings = _parse(text)
    return strings


def header_length(prefix: bytes, limit: int) -> int:
    """Read the header's length from the first 8 bytes of a body. Raises ProtocolError if it is < 2 or > `limit`."""
    (length,) = struct.unpack("<Q", prefix)
    if not 2 <= length <= limit:
        raise ProtocolError(f"header of {length} bytes, the limit is {limit}", Reason.TOO_LARGE)
    return int(length)


def names(text: bytes) -> frozenset[str]:
    """Return the names of the tensors in a JSON header. Raises ProtocolError if it is not a JSON object."""
    entries, _ = _parse(text)
    return frozenset(entries)


def read_header(text: bytes, schema: Schema, dtype: str) -> Layout:
    """Parse a JSON header, which must describe exactly the tensors of `schema` in `dtype`.

    Raises ProtocolError(bad_message | wrong_names | wrong_shape | wrong_dtype).
    """
    canonical, layout = _canonical(_hashable(schema), dtype)
    if text == canonical[PREFIX:]:
        return layout
    entries, _ = _parse(text)
    if entries.keys() != schema.keys():
        raise ProtocolError(_difference(entries.keys(), schema.keys()), Reason.WRONG_NAMES)
    spans = {name: _span(name, entry, schema[name], dtype) for name, entry in entries.items()}
    _check_tiling(spans)
    return Layout(dtype, spans, data_bytes(schema, dtype))


def _parse(text: bytes) -> tuple[dict[str, object], dict[str, str]]:
    """Return the tensors' entries and the metadata."""
    try:
        header = json.loads(text.decode(), object_pairs_hook=_object, parse_int=_integer)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"header is not JSON: {str(error)[:100]}") from error
    if not isinstance(header, dict):
        raise ProtocolError("header is not an object")
    strings = header.pop("__metadata__", None)
    if strings is not None and not (isinstance(strings, dict) and all(map(_is_text, (*strings, *strings.values())))):
        raise ProtocolError("__metadata__ is not an object of strings")
    return header, strings or {}


def _object(pairs: list[tuple[str, object]]) -> dict[str, object]:
    members = dict(pairs)
    if len(members) < len(pairs):
        raise ValueError("a key is repeated")
    return members


def _integer(digits: str) -> int | float:
    return -0.0 if digits == "-0" else int(digits)  # as the safetensors library reads it


def _is_text(value: object) -> bool:
    return isinstance(value, str) and (value.isascii() or not _SURROGATE.search(value))


def _difference(got: Set[str], wanted: Set[str]) -> str:
    missing, extra = sorted(wanted - got), sorted(got - wanted)
    example = f"{missing[0]} is missing" if missing else f"{extra[0][:80]!r} is unknown"
    return f"tensors: {example} ({len(missing)} missing, {len(extra)} unknown)"


def _span(name: str, entry: object, shape: tuple[int, ...], dtype: str) -> tuple[int, int]:
    if not isinstance(entry, dict) or entry.keys() != {"dtype", "shape", "data_offsets"}:
        raise ProtocolError(f"{name}: not a tensor entry")
    if entry["dtype"] != dtype:
        raise ProtocolError(f"{name}: dtype {str(entry['dtype'])[:20]}, not {dtype}", Reason.WRONG_DTYPE)
    if entry["shape"] != list(shape) or not all(type(size) is int for size in entry["shape"]):  # 2.0 == 2, true == 1
        raise ProtocolError(f"{name}: shape {str(entry['shape'])[:60]}, not {list(shape)}", Reason.WRONG_SHAPE)
    offsets = entry["data_offsets"]
    if not (isinstance(offsets, list) and len(offsets) == 2 and all(type(x) is int and x >= 0 for x in offsets)):
        raise ProtocolError(f"{name}: bad offsets")
    if offsets[1] - offsets[0] != ITEM_BYTES[dtype] * prod(shape):
        raise ProtocolError(f"{name}: offsets do not fit its shape")
    return offsets[0], offsets[1]


def _check_tiling(spans: Mapping[str, tuple[int, int]]) -> None:
    end = 0
    for start, stop in sorted(spans.values()):
        if start != end:
            raise ProtocolError("tensors overlap or leave gaps")
        end = stop
