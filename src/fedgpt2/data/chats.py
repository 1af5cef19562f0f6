"""Read the conversations of a data set as messages, to ask a model their questions. All functions block."""

from collections.abc import Iterator

from fedgpt2.data.files import Files
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import LongDocument
from fedgpt2.data.spool import check_files, opened_file
from fedgpt2.model.chat.template import Chat

__all__ = ["read_chats"]


def read_chats(files: Files, layouts: set[str] | None = None) -> Iterator[Chat]:
    """Yield the conversations of all files in their order, and add the columns that they are read from to `layouts`.

    Plain text is passed over. Raises CorpusError or UsageError.
    """
    check_files(files.listing, files.config, files.rules)
    for listed in files.listing.files:
        with opened_file(files.listing, listed, files.config, files.rules, lambda _: None) as file:
            for batch in format_of(file).read(file):
                if isinstance(batch, LongDocument):
                    break  # only a file of plain text has one
                yield from (document for document in batch if isinstance(document, Chat))
            if layouts is not None:
                layouts.update(file.layouts)
