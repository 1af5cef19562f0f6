"""Refuse the kinds of files that people take for text, such as PDF, by their first bytes. No I/O."""

import re

from fedgpt2.errors import UnreadableTextError

_KINDS = {
    rb"%PDF-\d": "a PDF file; extract its text first",
    rb"\{\\rtf\d": "an RTF file; save it as plain text",
    rb"PK\x03\x04": "a zip archive or an Office file; unpack it, or save it as plain text or CSV",
    rb"\xd0\xcf\x11\xe0\xa1\xb1": "an Office file; save it as plain text or CSV",
    rb"(?s:.{257})ustar[ \x00]": "a tar archive; unpack it",
    rb"7z\xbc\xaf\x27\x1c|Rar!\x1a\x07|\x04\x22\x4d\x18": "a 7z, RAR or LZ4 archive; unpack it",
    rb"version https://git-lfs\.": "a pointer of Git LFS; fetch the file with git lfs pull",
    rb"SQLite format 3\x00": "an SQLite database; export its table as CSV",
    rb"\x89HDF\r\n": "an HDF5 file; export its text as JSON Lines",
    rb"\x80[\x04\x05]\x95": "a file of Python objects, which could run code; export its text as JSON Lines",
    rb"\x89PNG\r\n|\xff\xd8\xff[\xdb\xe0-\xef]|GIF8[79]a(?s:.{0,6})\x00": "an image",
    rb"GGUF[\x01-\x09]\x00|(?s:.{4})\x00{4}\{\"": "a model's weights",
    rb"MMIDIDX\x00": "an index of Megatron's tokens",
}


def refuse_other_file(name: str, head: bytes) -> None:
    """Raise UnreadableTextError if the file `name`, which begins with `head`, is of a known kind that has no text."""
    for magic, what in _KINDS.items():
        if re.match(magic, head):
            raise UnreadableTextError(f"{name}: not text, but {what}")
