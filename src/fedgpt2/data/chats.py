"""Read the conversations of a data set as messages, to ask a model their questions. All functions block."""

from collections.abc import Iterator
from contextlib import closing
from itertools import islice

from fedgpt2.data.conversations import without_surrogates
from fedgpt2.data.files import Files
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import LongDocument
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.spool import check_files, opened_file
from fedgpt2.model.chat.render import Worker
from fedgpt2.model.chat.template import Chat, ChatTemplate
from fedgpt2.model.chat.transcript import Transcript, transcribe

__all__ = ["held_out_chats", "read_chats"]

_RENDERED_AT_ONCE = 1000  # conversations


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


def held_out_chats(files: Files, source: PageSource, template: ChatTemplate) -> Iterator[Chat]:
    """Yield the conversations of `files` that are held out in `source`, which `template` has rendered from them.

    The source has only their texts, so each conversation is rendered again. Raises as `read_chats` does.
    """
    held_out = {text for page in range(source.pools[Pool.REPORT]) for text in source.documents(Pool.REPORT, page)}
    chats = read_chats(files)
    with closing(Worker()) as worker:
        while batch := list(islice(chats, _RENDERED_AT_ONCE)):
            for chat, result in zip(batch, transcribe(template, batch, worker), strict=True):
                if isinstance(result, Transcript) and (text := without_surrogates(result.text)) in held_out:
                    held_out.remove(text)  # a copy is measured only once
                    yield chat
