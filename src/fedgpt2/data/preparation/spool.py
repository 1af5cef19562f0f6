"""Write the records of a data set as documents, one after another, into a file, with an index in another.

Nothing is tokenised, and only a batch of documents is in memory at a time.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import cached_property
from typing import IO

import blake3
import msgspec
import numpy as np
from numpy.typing import NDArray

from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.formats.encodings import with_line_feeds
from fedgpt2.data.formats.open_file import LONGEST, SEPARATOR, LongDocument, is_marked_held_out
from fedgpt2.data.formats.plain_text import separated
from fedgpt2.data.formats.running_text import DOCUMENT_BYTES
from fedgpt2.data.held_out_rows import Keys, SplitRule, text_key
from fedgpt2.data.page_source import SourceFile
from fedgpt2.data.preparation.relatives import Relatives
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.data.preparation.rendering import Renderer
from fedgpt2.data.reading_report import REJECTED
from fedgpt2.data.reading_rules import NO_SPLIT, SPLIT_BY_KIND
from fedgpt2.data.records.tables import Heading, Records, Table
from fedgpt2.model.chat.render import Worker
from fedgpt2.model.chat.template import VariableCount

START = b"\xff"  # stands before each document; UTF-8 has no such byte
SPANS = b"\xfe"  # nor this one; a conversation begins with its spans, as JSON between two
_UNANSWERED = SPANS + b"[[],"  # how a conversation without a learnt span begins
# `size`: bytes in the spool, 0 for a document without text; `hash`: of the text without white space at its ends
# `answered`: 1 for a conversation with an answer to learn, -1 for another one, 0 for plain text
# `keys`: see `Keys`
ENTRY = np.dtype(
    [("offset", "<i8"), ("size", "<i8"), ("hash", "<u8"), ("split", "u1"), ("answered", "i1"), ("keys", "<u8", 2)]
)
_ENTRIES = 1 << 17  # of the index that are read at a time
_MARKED = "that are marked as test or validation data"
_ALL_MARKED = "rows that are marked as test or validation data count as data for training, since there is no other"

_Spans = tuple[tuple[int, int], ...]
_DECODER = msgspec.json.Decoder(tuple[_Spans, _Spans, tuple[int, ...]])

Entries = NDArray[np.void]
Progress = Callable[[float], None]  # gets the share of the work that is done, 0 to 1


@dataclass(frozen=True)
class _Marked:
    """The documents of a file for training that its own columns mark as held out."""

    file: str
    columns: Sequence[str]
    documents: range  # all of the file, in the index
    count: int
    systems: set[str]


@dataclass
class Spool:
    """The documents of a text, in the order of the files. All methods may raise OSError."""

    text: IO[bytes]
    index: IO[bytes]
    size: int = 0  # bytes of `text`
    documents: int = 0  # entries of `index`
    copied: int = 0  # documents of files that repeat another; they are not in the index
    left_out: Counter[str] = field(default_factory=Counter)  # conversations, by reason; nor are they
    rendered: bool = False  # whether it has conversations
    further_rules: bool = False  # see `Reading`
    suits_slots: bool = True  # see `Reading`
    split: str = ""  # see `Manifest.split`
    rule: SplitRule = SplitRule.QUESTION
    has_own_validation: bool = False  # see `Listing.validation`
    relatives: Relatives = field(default_factory=Relatives)
    cleaned: bool = False  # whether a record had a separator or other line ends
    readings: dict[str, set[str]] = field(default_factory=dict)  # see `Account`, but with the paths of the files
    sheets: list[str] = field(default_factory=list)
    unread: Counter[str] = field(default_factory=Counter)
    changes: Counter[str] = field(default_factory=Counter)
    titles: list[str] = field(default_factory=list)
    held_out_files: list[str] = field(default_factory=list)
    left_out_files: list[str] = field(default_factory=list)
    starts: dict[str, int] = field(default_factory=dict)  # path of each file that is used -> offset of its text
    clean_forms: list[tuple[SourceFile, ...]] = field(default_factory=list)  # of each file, the one to list first
    _files: dict[tuple[Split, bytes], str] = field(default_factory=dict)  # split and hash of the documents -> path
    variables: VariableCount = field(default_factory=VariableCount)
    systems: set[str] = field(default_factory=set)  # see `Renderer.systems`; of the files for training
    free_header: bool = False  # see `Reading`
    _marked: list[_Marked] = field(default_factory=list)

    @property
    def system(self) -> str:
        """The system message that all conversations for training have; "" if they differ."""
        return next(iter(self.systems)) if len(self.systems) == 1 else ""

    def fill(self, records: Records, held_out: str, rule: SplitRule, progress: Progress) -> None:
        """Read the records. `held_out`: the setting. Raises UnreadableTextError for an unusable file, CorpusError."""
        headings = records.contents.headings
        self.left_out_files += records.contents.left_out
        done, total = 0, max(1, sum(each.size for each in headings))

        def on_read(size: int) -> None:
            nonlocal done
            done += size
            progress(min(1.0, done / total))

        splits = [Split.TRAIN if held_out in (NO_FILES, OFF) else each.split for each in headings]
        self.split = NO_SPLIT if held_out == OFF else ""
        self.rule = rule if set(splits) == {Split.TRAIN} and not self.split else SplitRule.TEXT
        self.has_own_validation = records.contents.has_own_validation
        self.further_rules = splits != [each.mentioned for each in headings] or bool(self.split)
        with closing(Worker()) as worker:
            for number, (heading, split) in enumerate(zip(headings, splits, strict=True)):
                with records.open(number, on_read) as table:
                    self._add_file(table, heading, split, worker, heeds_marks=split is Split.TRAIN and not held_out)
                self.titles += [table.name] * (split is not heading.mentioned and not held_out)
        self._settle_marks()
        self.text.flush()

    def entries(self) -> Iterator[tuple[int, Entries]]:
        """Yield the index in parts, each with the number of its first document."""
        for first in range(0, self.documents, _ENTRIES):
            self.index.seek(first * ENTRY.itemsize)
            yield first, np.frombuffer(self.index.read(_ENTRIES * ENTRY.itemsize), dtype=ENTRY)

    @cached_property
    def common_questions(self) -> NDArray[np.uint64]:
        """The keys of the questions that over a quarter of the conversations have, and that tell no rows apart."""
        keys = np.concatenate([entries["keys"][entries["answered"] != 0] for _, entries in self.entries()])
        _, firsts = np.unique(keys[:, 1], return_index=True)
        questions, counts = np.unique(keys[firsts, 0], return_counts=True)
        common: NDArray[np.uint64] = questions[counts > max(1, len(firsts) // 4)]
        return common

    def questions(self, entries: Entries) -> NDArray[np.uint64]:
        """Return the key of each document's question, or its other key if that question is a common one."""
        question, whole = entries["keys"].T
        keys: NDArray[np.uint64] = np.where(np.isin(question, self.common_questions), whole, question)
        return keys

    def read(self, offset: int, size: int) -> bytes:
        """Read bytes of the text."""
        return os.pread(self.text.fileno(), size, offset)

    def _add_file(self, file: Table, heading: Heading, split: Split, worker: Worker, *, heeds_marks: bool) -> None:
        before, whole = (self.size, self.documents), blake3.blake3()
        renderer = Renderer(file, self.variables, worker)
        marked, has_long = 0, False
        for batch in renderer.texts(file.batches):
            has_long |= isinstance(batch, LongDocument) or max(map(len, batch), default=0) > LONGEST
            if isinstance(batch, LongDocument):
                whole.update(self._add_long(batch.parts, split))
            elif file.rules.drops_marked:
                kept = [text for text in batch if not is_marked_held_out(text)]
                self.left_out[_MARKED] += len(batch) - len(kept)
                whole.update(self._add(*self._clean(kept), split))
            elif heeds_marks and any(map(is_marked_held_out, batch)):
                splits = [_split_of(text) for text in batch for _ in parts_of(text)]
                marked += len(splits) - splits.count(Split.TRAIN)
                whole.update(self._add(*self._clean(batch), splits) + bytes(splits))
            else:
                whole.update(self._add(*self._clean(batch), split))
        found = file.findings()
        further_rules = found.further_rules or has_long
        self.further_rules |= further_rules
        if found.has_reasoning:
            self.split = self.split or SPLIT_BY_KIND
        self.free_header |= found.has_free_header
        added = self.documents - before[1]
        # a file of one short document counts as that document, like a record
        counts = added > 1 or (further_rules and self.size - before[0] > DOCUMENT_BYTES)
        first = self._files.setdefault((split, whole.digest()), file.name) if counts else file.name
        if first != file.name:
            self._go_back(*before)
            self.copied += added
            self.left_out_files.append(f"{file.name} (a copy of {first})")
            return
        self.starts[file.name] = before[0]
        self.readings.setdefault(found.how, set()).add(heading.path)
        self.sheets += [f"{heading.sheet} of {heading.path}"] if heading.sheet else []
        self.held_out_files += [f"{file.name} ({self.size - before[0]:,} bytes)"] * (split is not Split.TRAIN)
        self.rendered |= bool(renderer.conversations)
        self.left_out.update({REJECTED: renderer.rejected, **renderer.left_out})
        if split is Split.TRAIN:
            self.systems |= renderer.systems if marked else renderer.systems | renderer.marked_systems
        if marked:
            columns, documents = found.split_columns, range(before[1], self.documents)
            self._marked.append(_Marked(file.name, columns, documents, marked, renderer.marked_systems))
        self.unread += Counter(found.unread)
        self.changes += Counter(found.changes) + file.changes
        self.clean_forms.append(found.clean_forms)

    def _settle_marks(self) -> None:
        """Treat the marked documents like a file for validation; but as with files, some must be left to train on."""
        if not self._marked:
            return
        if any(((part["split"] == Split.TRAIN) & (part["size"] > 0)).any() for _, part in self.entries()):
            self.rule = SplitRule.TEXT
            for each in self._marked:
                by = " and ".join(each.columns)
                self.held_out_files.append(f"{each.count:,} rows of {each.file} (by its column {by})")
                self.unread -= Counter({column: self.unread[column] for column in each.columns})
            return
        for each in self._marked:
            self.systems |= each.systems
            self.changes[_ALL_MARKED] += each.count
            for first in each.documents[::_ENTRIES]:
                place = self.index.seek(first * ENTRY.itemsize)
                raw = self.index.read(min(_ENTRIES, each.documents.stop - first) * ENTRY.itemsize)
                entries = np.frombuffer(raw, dtype=ENTRY).copy()
                entries["split"] = Split.TRAIN
                self.index.seek(place)
                self.index.write(entries.tobytes())

    def _clean(self, batch: Sequence[str]) -> tuple[list[bytes], dict[int, Keys]]:
        """Return documents as UTF-8, with LF line ends and divided at separators; b"" for one without text.

        The keys of the conversations among them come second, by their places.
        """
        joined = "\0".join(batch)
        if "\r" in joined or "\n\ufeff" in joined or SEPARATOR in joined:
            self.cleaned = True
            batch = [part for text in batch for part in parts_of(text)]
        try:
            encoded = [text.encode() for text in batch]
        except UnicodeEncodeError:  # half of a surrogate pair, as JSON has where a text was cut within an emoji
            encoded = [text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode() for text in batch]
        keys = {}
        if Rendered in map(type, batch):
            for place, (text, raw) in enumerate(zip(batch, encoded, strict=True)):
                if isinstance(text, Rendered):
                    self.relatives.add(text_key(raw), text.exchanges)
                    keys[place] = text.keys
            encoded = [_spans(text) + raw for text, raw in zip(batch, encoded, strict=True)]
        return [b"" if text.isspace() else text for text in encoded], keys

    def _add(self, documents: Sequence[bytes], keys: Mapping[int, Keys], split: Split | Sequence[Split]) -> bytes:
        """Append documents of one `split`, or each with its own; returns their hashes."""
        hashes = b"".join(map(_hash, documents))
        entries = np.empty(len(documents), dtype=ENTRY)
        entries["answered"] = [text[:1] == SPANS and (-1 if text.startswith(_UNANSWERED) else 1) for text in documents]
        lengths = np.fromiter(map(len, documents), np.int64, len(documents))
        sizes = lengths + (lengths > 0)
        entries["offset"], entries["size"] = self.size + np.cumsum(sizes) - sizes, sizes
        entries["hash"], entries["split"] = np.frombuffer(hashes, "<u8"), split
        entries["keys"] = entries["hash"][:, None]
        entries["keys"][list(keys)] = np.array(list(keys.values()), np.uint64).reshape(-1, 2)
        self.index.write(entries.tobytes())
        self.size += self.text.write(START.join([b"", *filter(None, documents)]))
        self.documents += len(documents)
        return hashes

    def _add_long(self, parts: Iterable[str], split: Split) -> bytes:
        """Append one document, which has no white space at its ends; returns its hash."""
        whole, size = blake3.blake3(), self.text.write(START)
        for part in parts:
            raw = part.encode()
            whole.update(raw)
            size += self.text.write(raw)
        digest = whole.digest(8)
        key = int.from_bytes(digest, "little")
        self.index.write(np.array([(self.size, size, key, split, 0, (key, key))], ENTRY).tobytes())
        self.size += size
        self.documents += 1
        return digest

    def _go_back(self, size: int, documents: int) -> None:
        self.size, self.documents = size, documents
        self.text.truncate(self.text.seek(size))
        self.index.truncate(self.index.seek(documents * ENTRY.itemsize))


def _split_of(text: str) -> Split:
    return Split[getattr(text, "side", "").upper() or "TRAIN"]


def _hash(document: bytes) -> bytes:
    return blake3.blake3(document.rpartition(SPANS)[2].strip()).digest(8)


def _spans(text: str) -> bytes:
    """Return what stands before the text of a conversation; nothing for another document."""
    if not isinstance(text, Rendered):
        return b""
    return SPANS + msgspec.json.encode((text.learnt, text.unwanted, text.turns)) + SPANS


def decoded(document: bytes) -> str:
    """Return the text of a document in a spool; that of a conversation with its spans is `Rendered`."""
    if not document.startswith(SPANS):
        return document.decode()
    _, spans, raw = document.split(SPANS)
    text = Rendered(raw.decode())
    text.learnt, text.unwanted, text.turns = _DECODER.decode(spans)
    return text


def parts_of(text: str) -> list[str]:
    """Return the documents of a text, with LF line ends. What a chat template has written stays as it is."""
    if isinstance(text, Rendered):
        return [text]
    text = with_line_feeds(text)
    return (separated(text) or [""]) if SEPARATOR in text else [text]
