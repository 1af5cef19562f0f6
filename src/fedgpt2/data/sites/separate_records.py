"""Make the records of a protected site's table so that none depends on another. No I/O.

`formats.framing` cuts a file into rows by its name, its header and the flags. A record is one row, or the messages that
their own ids join. It is then read by `read_alone`, which gets nothing else of the file. So a record is a function of
its own rows, the names of their columns and the flags, whatever the readers guess, and to add or remove one changes no
other. The usual reading, which looks at many rows, can only refuse the file.
"""

from collections.abc import Sequence

from fedgpt2.data.formats.lone_records import LoneRecord, message_ids, read_alone
from fedgpt2.data.formats.open_file import FileRow, OpenFile
from fedgpt2.errors import UnreadableTextError


def separate_records(file: OpenFile) -> list[tuple[Sequence[FileRow], LoneRecord]]:
    """Return the records of a file that has been read to its end, each with its rows. Raises UnreadableTextError."""
    return [(rows, read_alone(file.name, rows, file.config, file.rules)) for rows in _grouped(file)]


def _grouped(file: OpenFile) -> list[list[FileRow]]:
    """Return the rows of each record. A message names its conversation, or else has an id and names its parent."""
    records: dict[object, list[FileRow]] = {}
    roots: dict[str, object] = {}  # the id of a message -> the key of its record
    for number, row in enumerate(file.rows):
        ids = message_ids(row.value, file.config)
        if ids is None:
            key: object = number
        elif ids.conversation:
            key = ids.conversation
        elif ids.own and ids.own not in roots and (not ids.parent or ids.parent in roots):
            # An id that is repeated or missing would let one message join or divide other conversations.
            key = roots[ids.own] = roots[ids.parent] if ids.parent else number
        else:
            raise UnreadableTextError(
                f"{file.name}: {row.place} is a message, so a protected site needs the id of its conversation; give "
                "each message one in a column conversation_id, or an id of its own and that of a parent above it"
            )
        records.setdefault(key, []).append(row)
    return [*records.values()]
