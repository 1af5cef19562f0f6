"""Read the prompts of `fedgpt2 sample`: the lines of a text, or the records of a file in any other format."""

import io
from collections.abc import Iterable, Iterator
from dataclasses import replace

from msgspec import structs

from fedgpt2.config import DataSource
from fedgpt2.data.files.refusal_advice import with_advice
from fedgpt2.data.formats import FORMATS, format_of
from fedgpt2.data.formats.column_names import QUESTIONS
from fedgpt2.data.formats.open_file import LongDocument, OpenFile, too_long, within_limits
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.template import plain_template

_RULES = Rules(template=plain_template(), only_prompts=True)


def as_chat(prompt: str) -> Chat:
    """Return a conversation in which a user has written `prompt`."""
    return Chat([Message("user", prompt)])


def read_prompts(name: str, content: bytes, config: DataSource) -> tuple[list[Chat], str]:
    """Return the prompts in the `content` of the file `name`, and a phrase that says how they were read.

    Each is a conversation that ends with the user's message. Raises UnreadableTextError, also if there is none.
    `config`: the format, column and encoding, if the user names them.
    """
    file = OpenFile(name, io.BytesIO(content), config, _RULES)
    try:
        with within_limits(name):
            has_lines = _has_lines(file)
            prompts = list(_lines(file) if has_lines else _records(file))
    except UnreadableTextError as error:
        worded = (remedy.value for remedy in error.remedies if remedy.setting == "question")
        if not config.wanted and len(questions := [*dict.fromkeys(worded)]) == 1:
            return read_prompts(name, content, replace(config, question=questions[0]))
        offered = (remedy.value for remedy in error.remedies if remedy.setting == "column")
        if not config.wanted and (column := _asking(offered)):
            return read_prompts(name, content, replace(config, column=column))
        raise with_advice(error, file, lambda: io.BytesIO(content), len(content)) from error
    if file.columns and not (config.wanted or _asking(file.columns)) and (column := _asking(file.unread)):
        return read_prompts(name, content, replace(config, column=column))
    if not prompts:
        raise UnreadableTextError(f"{name}: has no prompts; write one in each line")
    columns = " or ".join([*file.columns, *file.layouts])
    return prompts, "one in each line" if has_lines else f"from {columns or 'its records'}"


def _asking(columns: Iterable[str]) -> str | None:
    """Return the column that is named as prompts are. The readers prefer one with long texts, as training needs."""
    return next((column for column in columns if column.lower() in QUESTIONS), None)


def _has_lines(file: OpenFile) -> bool:
    kind = format_of(file)
    if file.config.format or file.config.wanted or kind.binary:
        return kind is FORMATS["text"]
    if kind in (FORMATS["csv"], FORMATS["tsv"]):  # short prompts with a comma look like a table
        return file.suffix not in (".csv", ".tsv", ".tab")
    return kind is FORMATS["text"] or file.suffix == ".txt"


def _lines(file: OpenFile) -> Iterator[Chat]:
    return (as_chat(line.removesuffix("\n")) for line in file.lines() if line.strip())


def _records(file: OpenFile) -> Iterator[Chat]:
    for batch in format_of(file).read(file):
        if isinstance(batch, LongDocument):
            raise too_long(file.name, "a prompt")
        for document in batch:
            if isinstance(document, str) and document.strip():
                yield as_chat(document)
            elif isinstance(document, Chat):
                asked = [number for number, message in enumerate(document.messages) if message.role == "user"]
                if asked:
                    yield structs.replace(document, messages=document.messages[: asked[-1] + 1])
