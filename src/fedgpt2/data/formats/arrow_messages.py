"""Check the size of each batch of an Arrow stream before pyarrow decompresses it, which it can only do as a whole.

A message is a marker, the length of its metadata, the metadata as a FlatBuffer, and a body:
https://arrow.apache.org/docs/format/Columnar.html#encapsulated-message-format
"""

import resource
import struct
from collections.abc import Iterator
from typing import IO

import psutil

from fedgpt2.errors import UnreadableTextError
from fedgpt2.units import volume

MARKER = b"\xff\xff\xff\xff"
_BLOCK_BYTES = 1 << 20
_MEMORY_SHARE = 0.5  # for one batch; the rest is for the program and for the batch before it
# Numbers of fields and types, from Message.fbs
_HEADER_TYPE, _HEADER, _BODY_LENGTH = 1, 2, 3  # of a message
_DICTIONARY_BATCH, _RECORD_BATCH = 2, 3
_DATA = 1  # of a dictionary batch
_BUFFERS, _COMPRESSION = 2, 3  # of a record batch
_BUFFER = struct.Struct("<qq")  # its offset in the body, and its length
_LENGTH_BYTES = 8  # a compressed buffer begins with its length after decompression


def checked_messages(name: str, stream: IO[bytes]) -> Iterator[bytes]:
    """Yield the bytes of the stream of the file `name`, message by message.

    Raises UnreadableTextError before a batch that this machine has no memory for, and ValueError for damaged metadata.
    """
    limit = _MEMORY_SHARE * _memory()
    while True:
        prefix = stream.read(len(MARKER))
        prefix += stream.read(4) if prefix == MARKER else b""  # Arrow before 0.15 wrote no marker
        metadata = _read_message(stream, min(int.from_bytes(prefix[-4:], "little"), _BLOCK_BYTES * 256))
        if not metadata:
            yield prefix
            return
        try:
            length, compressed = _body(metadata)
        except struct.error as error:
            raise ValueError("the metadata of a message is cut") from error

        body = _read_message(stream, min(length, int(limit) + 1))
        lengths = (body[offset : offset + _LENGTH_BYTES] for offset in compressed)
        size = max(len(body), sum(max(0, int.from_bytes(each, "little", signed=True)) for each in lengths))
        if size > limit:
            raise UnreadableTextError(
                f"{name}: a batch of rows needs {volume(size)} of memory or more, and this machine's limit is "
                f"{volume(limit)}; write the file again with fewer rows in a batch (max_chunksize=1000)"
            )
        yield prefix + metadata
        yield from (bytes(body[start : start + _BLOCK_BYTES]) for start in range(0, len(body), _BLOCK_BYTES))


def _memory() -> int:
    total: int = psutil.virtual_memory().total
    allowed, _ = resource.getrlimit(resource.RLIMIT_AS)
    return total if allowed == resource.RLIM_INFINITY else min(total, allowed)


def _read_message(stream: IO[bytes], size: int) -> bytearray:
    """Read up to `size` bytes, but allocate only those that are there: the size may be damaged."""
    content = bytearray()
    while len(content) < size and (block := stream.read(min(_BLOCK_BYTES, size - len(content)))):
        content += block
    return content


def _body(metadata: bytearray) -> tuple[int, list[int]]:
    """Return the length of a message's body, and the offsets of its compressed buffers. Raises struct.error."""

    def number(form: str, place: int) -> int:
        value: int = struct.unpack_from(form, metadata, place)[0]
        return value

    def field(table: int, index: int) -> int:
        """Return where a field of a table is; 0 if it is left out."""
        offsets = table - number("<i", table)
        entry = 4 + 2 * index
        offset = number("<H", offsets + entry) if entry < number("<H", offsets) else 0
        return offset and table + offset

    def followed(place: int) -> int:
        return place + number("<I", place)

    message = followed(0)
    length = number("<q", place) if (place := field(message, _BODY_LENGTH)) else 0
    kind = number("B", place) if (place := field(message, _HEADER_TYPE)) else 0
    if kind not in (_DICTIONARY_BATCH, _RECORD_BATCH):
        return length, []
    batch = followed(field(message, _HEADER))
    if kind == _DICTIONARY_BATCH:
        batch = followed(field(batch, _DATA))
    if not field(batch, _COMPRESSION):
        return length, []
    vector = followed(field(batch, _BUFFERS))
    buffers = metadata[vector + 4 :][: number("<I", vector) * _BUFFER.size]
    return length, [offset for offset, size in _BUFFER.iter_unpack(buffers) if size >= _LENGTH_BYTES]
