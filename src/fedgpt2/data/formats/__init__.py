"""Read documents from files as people have them. A format is a module of this package and a line in `FORMATS`.

    open_file            what a format is, and the file that it reads, through `compression` and `encodings`
    plain_text           documents between separators, or `running_text` in pieces; `token_files` are decoded to text
    json_values          JSON, and `json_lines`; `chat_exports` unfolds those of ChatGPT, Claude and the like
    delimited, workbook  CSV and spreadsheets, through `headers`, `sheets/`, `sheet_tables` and `text_tables`
    parquet, arrow       through `typed_tables` and `arrow_values`; `arrow_batches` and `arrow_messages` bound the
                         memory
    records              makes a document of each record, by its `columns` and `layout_choice` among the `layouts`
    other_columns        what a document keeps of the rest of its record; `split_column` finds its side there
    layout_checks        refuses a layout that leaves out a part of the question
    own_words            `--data.question` and `--data.answer`, through `column_paths`; `column_advice` proposes them
    record_values        parses the values of a record, with `printed_values`; `column_names` has the usual names
    exchanges            gives roles to messages that have none
    messages             reads a conversation's messages, with `tool_calls`; `single_messages` gathers them,
                         and `message_trees` follows their replies
    framing              at a protected site: where records begin and end; `lone_records` reads each by itself
    padding              undoes what a table has done to nested values
    unsuitable_files     refuses PDF, archives and the like

A reader may come to give other documents for a file, and keeps no former rule: a stored run has kept its records
(`data.records`). Within a release, such a change raises `_VERSION` in `preparation.user_files`.
"""

from fedgpt2.data.formats import (
    arrow,
    delimited,
    framing,
    json_lines,
    json_values,
    parquet,
    plain_text,
    token_files,
    workbook,
)
from fedgpt2.data.formats.open_file import Format, OpenFile
from fedgpt2.data.formats.unsuitable_files import refuse_other_file
from fedgpt2.registry import Registry

__all__ = ["FORMATS", "format_of"]

FORMATS: Registry[Format] = Registry("format")  # a file has the first format that recognises it
FORMATS.register("parquet", parquet.FORMAT)
FORMATS.register("arrow", arrow.FORMAT)
FORMATS.register("xlsx", workbook.FORMAT)
FORMATS.register("tokens", token_files.FORMAT)
FORMATS.register("jsonl", json_lines.FORMAT)
FORMATS.register("json", json_values.FORMAT)
FORMATS.register("tsv", delimited.TSV)
FORMATS.register("csv", delimited.CSV)
FORMATS.register("text", plain_text.FORMAT)


def format_of(file: OpenFile) -> Format:
    """Return the format that `--data.format` names, or else the one that the file's name and first bytes show.

    Raises UsageError for an unknown name, UnreadableTextError if the file is not text.
    """
    named = FORMATS.get(file.config.format, "--data.format") if file.config.format else None
    if workbook.FORMAT is not named and not workbook.FORMAT.recognises(file):  # a workbook is a zip archive
        refuse_other_file(file.name, file.head)
    if named and named.binary:
        return named
    recognised = next(FORMATS[name] for name in FORMATS.names if FORMATS[name].recognises(file))
    if named or not file.rules.rows_apart:
        return named or recognised
    return FORMATS[framing.format_by_name(file, next(name for name in FORMATS.names if FORMATS[name] is recognised))]
