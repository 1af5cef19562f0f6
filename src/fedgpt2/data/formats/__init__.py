"""Read documents from files as people have them. A format is a module of this package and a line in `FORMATS`."""

from fedgpt2.data.formats import arrow, delimited, json_lines, json_values, parquet, token_files, workbook
from fedgpt2.data.formats import kept_rows as kept
from fedgpt2.data.formats import plain_text as plain
from fedgpt2.data.formats.open_file import Format, OpenFile
from fedgpt2.data.formats.unsuitable_files import refuse_other_file
from fedgpt2.registry import Registry

__all__ = ["FORMATS", "format_of"]

FORMATS: Registry[Format] = Registry("format")  # a file has the first format that recognises it
FORMATS.register("parquet", parquet.FORMAT)
FORMATS.register("arrow", arrow.FORMAT)
FORMATS.register("xlsx", workbook.FORMAT)
FORMATS.register("tokens", token_files.TOKENS)
FORMATS.register("jsonl", json_lines.LINES)
FORMATS.register("json", json_values.FORMAT)
FORMATS.register("tsv", delimited.TSV)
FORMATS.register("csv", delimited.CSV)
FORMATS.register("text", plain.FORMAT)


def format_of(file: OpenFile) -> Format:
    """Return the format that `--data.format` names, or else the one that the file's name and first bytes show.

    Raises UsageError for an unknown name, UnreadableTextError if the file is not text.
    """
    if kept.FORMAT.recognises(file):  # they have the name and the settings of the file that they stand for
        return kept.FORMAT
    named = FORMATS.get(file.config.format, "--data.format") if file.config.format else None
    if workbook.FORMAT is not named and not workbook.FORMAT.recognises(file):  # a workbook is a zip archive
        refuse_other_file(file.name, file.head)
    if named and named.binary:
        return named
    recognised = next(FORMATS[name] for name in FORMATS.names if FORMATS[name].recognises(file))
    return named or recognised
