"""This user's notes on the rows that runs have learnt without protection, and a search for a site's rows among them.

An export names its run, so the notes apply wherever it is moved. They could confirm a guess of the text, so they never
leave the machine. All functions block.
"""

import logging
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import combinations
from pathlib import Path
from typing import NamedTuple

import blake3
import msgspec
import numpy as np

from fedgpt2.config import DataSource
from fedgpt2.config.data import READING
from fedgpt2.data.formats.open_file import Document, LongDocument
from fedgpt2.data.held_out_rows import Sides, keys_of, text_key, to_bytes
from fedgpt2.data.preparation.spool import parts_of
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.tables import tables_of
from fedgpt2.errors import CorpusError, RunDirectoryError, SetupError, UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import plain_template
from fedgpt2.system.storage.files import disk_errors, make_private, state_folder, write_durably

_LOGGER = logging.getLogger(__name__)

_MOST_NOTED = 1 << 21  # bytes of keys; they are sorted hashes, so the first are a fair sample of a larger data set
_MOST_READ = 32 << 20  # bytes of a run's files that are read again; of larger ones, only the keys count
_FIELD_END = re.compile(r"(?<=[.?!:])\s+|[\t|;,]")
_MOST_FIELDS = 8  # of a line in which a row is sought
# Unrelated files share a greeting or a letterhead. So it takes a share of the rows, or enough text in whole ones.
_TELLING_SHARE = 0.02
_TELLING_ROWS = 5  # that such a share must have
_TELLING_LENGTH = 20  # characters of a row
_TELLING_TEXT = 100  # characters of such rows together


class Lesson(msgspec.Struct, frozen=True, kw_only=True):
    """What is known of the data of a run without protection."""

    run_id: str
    keys: bytes = b""  # of its rows on both sides of the split, as `to_bytes` gives them; none if they are unknown
    data: dict[str, str] = {}  # the settings by which it has read its files, with their full path
    file_name: str = ""  # if nothing else is known of these
    sites: tuple[str, ...] = ()  # their hotkeys


def lesson_of(run_id: str, data: DataSource, sides: Sides | None) -> Lesson:
    """Return the lesson of a run that has read `data`, whose paths start at the working directory."""
    keys = b""
    if sides:  # a long document is listed as held out if its end is, and these choose the best weights anyway
        keys = to_bytes(np.frombuffer(sides.trained.keys, "<u8"), np.array([*sides.held_out.values()], np.uint64))
    reading = {name: str(getattr(data, name)) for name in READING if name != "held_out"}
    place = data.source.removeprefix("text:").removeprefix("parquet:")
    source = data.source.removesuffix(place) + os.path.abspath(os.path.expanduser(place))
    is_local = "://" not in place and place not in ("sample", "refinedweb")
    return Lesson(run_id=run_id, keys=keys, data=reading | {"source": source} if is_local else {})


def note(run_id: str, lessons: Iterable[Lesson]) -> None:
    """Add to the notes on a run's model. A failure is only a warning, since the model matters more."""
    folder = _folder(run_id)
    try:
        for lesson in lessons:
            content = msgspec.msgpack.encode(msgspec.structs.replace(lesson, keys=lesson.keys[:_MOST_NOTED]))
            file = folder / blake3.blake3(content).hexdigest(16)
            with disk_errors(folder):
                make_private(state_folder())
                make_private(folder)
                if not file.exists():
                    write_durably(file, content, mode=0o600)
    except (SetupError, UsageError) as error:
        _LOGGER.warning("%s; a protected run may not notice that this model has learnt its rows", error)


def noted(run_id: str) -> list[Lesson]:
    """Return the notes on a run's model. Raises RunDirectoryError."""
    folder = _folder(run_id)
    try:
        with disk_errors(folder):
            return [msgspec.msgpack.decode(file.read_bytes(), type=Lesson) for file in sorted(folder.glob("[!.]*"))]
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{folder} is damaged: {error}; delete it") from error


def is_noted(run_id: str, lesson: Lesson) -> bool:
    """Whether the notes on a run's model have the very rows of a `lesson`. Raises RunDirectoryError."""
    return bool(lesson.keys) and any(each.keys == lesson.keys[:_MOST_NOTED] for each in noted(run_id))


def _folder(run_id: str) -> Path:
    return state_folder() / "learnt" / blake3.blake3(ascii(run_id).encode()).hexdigest(16)  # the id may be anybody's


class _Row(NamedTuple):
    """A conversation, a plain document or a line, in the forms in which another file may have it."""

    keys: frozenset[int]
    length: int  # characters; 0 for a line of a longer document
    fields: str = ""  # a line, of which a part may be a row of another file


def count_learnt(own: DataSource, lessons: Iterable[Lesson]) -> int:
    """Return how many different rows or lines of `own` the `lessons` had; 0 for so few that it may be chance.

    A row is found in any format, with any answer, and as plain text. Raises CorpusError or UsageError for `own`.
    """
    rows = set(_rows(list(documents_in(Files.of(own, lambda _share: None)))))
    wanted = {key for row in rows for key in row.keys}
    whole: set[int] = set()
    within: set[int] = set()
    for lesson in {msgspec.msgpack.encode(each): each for each in lessons}.values():
        keys = set(np.frombuffer(lesson.keys, "<u8").tolist())
        whole |= keys
        for row in _rows(_read_again(lesson, keys, own)):
            whole |= row.keys
            within |= wanted.intersection(_field_keys(row.fields))
    anywhere = whole | within
    found = [row for row in rows if row.keys & anywhere or whole.intersection(_field_keys(row.fields))]
    text = sum(row.length for row in found if row.length >= _TELLING_LENGTH)
    is_share = len(found) >= max(_TELLING_ROWS, _TELLING_SHARE * len(rows))
    return len(found) if is_share or text >= _TELLING_TEXT else 0


def _read_again(lesson: Lesson, keys: set[int], own: DataSource) -> list[Document]:
    """Return the documents that the lesson's files still have, without those that are known to be newer."""
    if lesson.data:
        with suppress(CorpusError, UsageError):  # the files are gone or changed, so only the keys are left
            config = DataSource(**lesson.data, cache=own.cache, cache_gb=own.cache_gb)
            files = Files.of(config, lambda _share: None)
            documents = documents_in(files) if files.listing.size <= _MOST_READ else ()
            return [each for each in documents if not keys or _key_in_run(each) in keys]
    return []


def documents_in(files: Files) -> Iterator[Document]:
    """Yield the conversations and the texts of some files. Raises CorpusError or UsageError."""
    rules = Rules(cuts=files.rules.cuts, template=plain_template())
    for opened in tables_of(files.by(rules).records()):
        with opened as table:
            for batch in table.batches:
                for document in ["".join(batch.parts)] if isinstance(batch, LongDocument) else batch:
                    yield from [document] if isinstance(document, Chat) else filter(str.strip, parts_of(document))


def _key_in_run(document: Document) -> int:
    return keys_of(document).whole if isinstance(document, Chat) else text_key(document.encode(errors="replace"))


def _rows(documents: list[Document]) -> Iterator[_Row]:
    chats = [each for each in documents if isinstance(each, Chat)]
    questions = Counter(question for question, _ in set(map(keys_of, chats)))
    many = max(1, questions.total() // 4)
    for chat in chats:
        said = [message for message in chat.messages if message.role != "system"]
        whole = " ".join(message.content for message in said)
        asked = next((message.content for message in said if message.role == "user"), "")
        keys = keys_of(chat)
        if not asked.strip() or questions[keys.question] > many:  # such a question tells no rows apart
            yield _Row(frozenset({keys.whole, _words_key(whole)}), len(whole))
        else:
            exact = text_key(asked.encode(errors="replace"))
            yield _Row(frozenset({*keys, exact, _words_key(asked), _words_key(whole)}), len(asked))
    for text in (each for each in documents if isinstance(each, str)):
        lines = list(filter(str.strip, text.splitlines()))
        yield _Row(frozenset({_key_in_run(text), _words_key(text)}), len(text), text if len(lines) == 1 else "")
        if len(lines) > 1:
            yield from (_Row(frozenset({_words_key(line)}), 0, line) for line in lines)


def _words_key(text: str) -> int:
    """Return the key that a question with this text has, whatever its letter case and spaces."""
    return text_key(" ".join(text.casefold().split()).encode(errors="replace"))


def _field_keys(line: str) -> Iterator[int]:
    """Yield the key of each run of a line's fields or sentences, such as the middle of `Question: Why? Answer: So.`."""
    breaks = [(0, 0), *(found.span() for found in _FIELD_END.finditer(line)), (len(line), len(line))]
    if len(breaks) > _MOST_FIELDS:
        breaks = breaks[: _MOST_FIELDS // 2] + breaks[-_MOST_FIELDS // 2 :]
    parts = (line[start:stop] for (_, start), (stop, _) in combinations(breaks, 2))
    return (_words_key(part) for part in parts if len(part.split()) > 1)
