"""Batches of records as bytes, as spec/records.md defines them. Each frame is compressed by itself."""

import json
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import msgspec

from fedgpt2.data.formats.compression import zstd_module
from fedgpt2.data.formats.open_file import Batch, Document, LongDocument, RecordText
from fedgpt2.model.chat.messages import Chat, Message, Use

_HEAD = struct.Struct("<cQ")  # the encoding, and the bytes that follow
_MESSAGE_PACK, _JSON = b"m", b"j"
_LEVEL = 1  # the fastest that codes entropy, at a hundredth of the time that reading takes
_USES = {Use.LEARNT: "learnt", Use.CONTEXT: "context", Use.UNWANTED: "unwanted"}
_USE_OF = {name: use for use, name in _USES.items()}


def frame(value: object) -> bytes:
    """Return the frame of a value that JSON has."""
    try:
        encoding, raw = _MESSAGE_PACK, msgspec.msgpack.encode(value)
    except (UnicodeEncodeError, OverflowError):  # half of a surrogate pair, or a number of over 64 bits
        encoding, raw = _JSON, json.dumps(value).encode()
    packed: bytes = zstd_module().compress(raw, _LEVEL)
    return _HEAD.pack(encoding, len(packed)) + packed


def values_in(read: Callable[[int, int], bytes], start: int, stop: int) -> Iterator[Any]:
    """Yield the values of the frames in bytes [start, stop), which must be intact. `read`: start, stop -> bytes."""
    while start < stop:
        encoding, size = _HEAD.unpack(read(start, start + _HEAD.size))
        start += _HEAD.size + size
        raw = zstd_module().decompress(read(start - size, start))
        yield msgspec.msgpack.decode(raw) if encoding == _MESSAGE_PACK else json.loads(raw)


def written(batches: Iterable[Batch], write: Callable[[bytes], object]) -> Iterator[Batch]:
    """Yield the batches, and write their frames meanwhile."""
    for batch in batches:
        if isinstance(batch, LongDocument):
            yield LongDocument(_written_parts(batch.parts, write))
        else:
            if batch:
                write(frame([_value_of(document) for document in batch]))
            yield batch


def batches_of(values: Iterator[Any]) -> Iterator[Batch]:
    """Yield the batches whose frames had these `values`."""
    for value in values:
        if isinstance(value, list):
            yield [_document_of(each) for each in value]
        else:
            yield LongDocument(_parts(value, values))


def _written_parts(parts: Iterable[str], write: Callable[[bytes], object]) -> Iterator[str]:
    for part in parts:
        write(frame(part))
        yield part
    write(frame(None))


def _parts(part: str | None, values: Iterator[Any]) -> Iterator[str]:
    while part is not None:
        yield part
        part = next(values)


def _value_of(document: Document) -> object:
    if isinstance(document, Chat):
        messages = [(each.role, each.content, each.further, _USES[each.use]) for each in document.messages]
        return document.place, document.others, document.side, messages, document.tools, document.variables
    if isinstance(document, RecordText):
        return document.place, document.others, document.side, str(document)
    return document


def _document_of(value: str | list[Any]) -> Document:
    if isinstance(value, str):
        return value
    place, others, side, content, *further = value
    if isinstance(content, str):
        return RecordText.of(content, place, others, side)
    messages = [Message(role, text, keys, _USE_OF[use]) for role, text, keys, use in content]
    tools, variables = further
    return Chat(messages, tools or (), variables, place, others=others, side=side)
