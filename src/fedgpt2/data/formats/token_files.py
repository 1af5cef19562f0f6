"""Files of GPT-2's tokens, as nanoGPT and llm.c prepare them. They are decoded, so they suit any tokeniser."""

import codecs
import re
import struct
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from fedgpt2.data.formats.open_file import Batch, Format, OpenFile
from fedgpt2.data.formats.plain_text import between_separators
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.tokenizer.gpt2 import VOCAB_SIZE, load

_LLM_C = struct.Struct("<3I1012x")  # magic number, version, tokens
_LLM_C_TYPES = {20240520: "<u2", 20240801: "<u4"}  # by magic number: for GPT-2, and for Llama 3
_NUMPY = re.compile(rb"\x93NUMPY\x01\x00..\{'descr': '(<[ui][248])', 'fortran_order': False[^\n]*\n", re.DOTALL)
_CHECKED = (64, 8192)  # least and most tokens by which the tokeniser is recognised
_SAME = 0.98  # least share of them that their text must give again; ids of another tokeniser give 0.9 at most


class _Array(NamedTuple):
    """Where the tokens of a file are."""

    start: int  # bytes before them
    dtype: str
    tokens: int | None = None  # as a header states them


def _with_header(file: OpenFile) -> _Array | None:
    magic, _, tokens = _LLM_C.unpack(file.head[: _LLM_C.size].ljust(_LLM_C.size))
    if magic in _LLM_C_TYPES:
        return _Array(_LLM_C.size, _LLM_C_TYPES[magic], tokens)
    found = _NUMPY.match(file.head)
    return _Array(found.end(), found[1].decode()) if found else None


def _array(file: OpenFile) -> _Array | None:
    """Return where the file has GPT-2's tokens; None if it has none."""
    stated = _with_header(file)
    possible = [stated] if stated else [_Array(0, "<u4"), _Array(0, "<u2")]
    return next((array for array in possible if _are_gpt2(file.head[array.start :], array.dtype)), None)


def _are_gpt2(raw: bytes, dtype: str) -> bool:
    """Whether these are ids that GPT-2's tokeniser gives for some text. Nothing else in such a file names one."""
    ids = np.frombuffer(raw, dtype, min(len(raw) // np.dtype(dtype).itemsize, _CHECKED[1])).tolist()
    if len(ids) < _CHECKED[0] or min(ids) < 0 or max(ids) >= VOCAB_SIZE:
        return False
    again = load().encode(load().decode(ids), allowed_special="all")
    return (Counter(ids) & Counter(again)).total() >= _SAME * len(ids)


def _recognises(file: OpenFile) -> bool:
    return _with_header(file) is not None or (file.suffix == ".bin" and _array(file) is not None)


def _read(file: OpenFile) -> Iterator[Batch]:
    if (array := _array(file)) is None:
        raise _other_tokens(file)
    return between_separators(file, _text(file, array), space="")


def _text(file: OpenFile, array: _Array) -> Iterator[str]:
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a shard may begin and end within a character
    width, skipped, count, rest = np.dtype(array.dtype).itemsize, array.start, 0, b""
    for block in file.blocks():
        raw, skipped = rest + block[skipped:], 0
        ids = np.frombuffer(raw, array.dtype, len(raw) // width)
        if ids.min(initial=0) < 0 or ids.max(initial=0) >= VOCAB_SIZE:
            raise _other_tokens(file)
        count, rest = count + len(ids), raw[ids.nbytes :]
        yield decoder.decode(load().decode_bytes(ids.tolist()))
    if rest or array.tokens not in (None, count):
        raise UnreadableTextError(f"{file.name}: a file of tokens that is cut or damaged after {count:,} tokens")
    yield decoder.decode(b"", final=True)


def _other_tokens(file: OpenFile) -> UnreadableTextError:
    return UnreadableTextError(f"{file.name}: has numbers, but not GPT-2's tokens; name the text that it was made from")


FORMAT = Format("GPT-2's tokens", _recognises, _read, binary=True)
