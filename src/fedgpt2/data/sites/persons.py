"""Find the person to whom a protected site's record belongs, in the column that its owner has named. No I/O."""

import json
import re
import unicodedata
from collections.abc import Iterator, Mapping, Sequence

from fedgpt2.data.formats.record_values import Record, as_text, is_missing, parsed
from fedgpt2.errors import CorpusError
from fedgpt2.terminal import escaped

_SHOWN_COLUMNS = 12


def person_of(rows: Sequence[Record], column: str, where: str, spellings: dict[str, str]) -> str:
    """Return the id of the person whom the `rows` of one record name in `column`, without letter case or leading zeros.

    `where`: the record's file and place, for messages. `spellings`: of the ids so far, to which this one is added.
    Raises CorpusError unless they name exactly one person, whose id has only one spelling.
    """
    wanted = column.strip().casefold()
    cells = [cell for row in rows for cell in _cells(row)]
    found = {_spelt(value) for name, value in cells if name.strip().casefold() == wanted} - {""}
    if len(found) == 1:
        spelt = found.pop()
        person = re.sub(r"^0*(\d+)$", r"\1", spelt.casefold())
        look = "".join(each for each in unicodedata.normalize("NFKC", person) if unicodedata.category(each) != "Cf")
        if (first := spellings.setdefault(look, spelt)) != spelt:
            raise CorpusError(
                f"{where} has the id {spelt[:40]!a}, and another record has {first[:40]!a}; spell both "
                "alike if they are one person, and otherwise let them differ in more than letter case or leading zeros"
            )
        return person
    if found:
        raise CorpusError(f"{where} has several persons in {column}; name there the one whom the conversation is about")
    names = ", ".join(list(dict.fromkeys(name for name, _ in cells))[:_SHOWN_COLUMNS]) or "none"
    raise CorpusError(
        f"{where} has no person in the column {column} (its columns: {escaped(names)}); give each record the id of "
        "its person, or name another column with --data.person"
    )


def _cells(value: object, name: str = "") -> Iterator[tuple[str, object]]:
    """Yield all values within a record by their names; that of a nested one is such as `meta.user`, also in a list."""
    if name:
        yield name, value
    nested = parsed(value)  # a CSV file has objects as text
    for each in nested if isinstance(nested, list) else [nested]:
        for key, inner in each.items() if isinstance(each, Mapping) else ():
            yield from _cells(inner, f"{name}.{key}" if name else str(key))


def _spelt(value: object) -> str:
    """Return an id as it is in every format: pandas writes 7.0 for 7."""
    if is_missing(value) or value in ([], {}):
        return ""
    if isinstance(value, dict):  # a table gives all objects the same keys in one order, and JSON does not
        return json.dumps({str(key): spelt for key, each in value.items() if (spelt := _spelt(each))}, sort_keys=True)
    text = " ".join((value.hex() if isinstance(value, bytes) else as_text(value)).split())
    return re.sub(r"^(\d+)\.0$", r"\1", text)
