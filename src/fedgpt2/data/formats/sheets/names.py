"""Find the sheets that the value of a flag names. No I/O."""

from collections import defaultdict
from collections.abc import Iterable

Place = tuple[str, str]  # the path of a workbook, and the name of a sheet


def named_sheets(value: str, sheets: Iterable[Place]) -> set[Place]:
    """Return those of the `sheets` that `value` lists between commas, in any case, and perhaps after their paths.

    A name may have commas of its own. The longest that fits is meant, and its parts then name no other sheet.

    >>> sheets = [("a.xlsx", "May"), ("a.xlsx", "May, cleaned"), ("a.xlsx", "June")]
    >>> sorted(name for _, name in named_sheets("may, cleaned,a.xlsx/June", sheets))
    ['June', 'May, cleaned']
    """
    by_name: defaultdict[tuple[str, ...], set[Place]] = defaultdict(set)
    for path, name in sheets:
        by_name[_parts(name)].add((path, name))
        by_name[_parts(f"{path}/{name}")].add((path, name))
    named: set[Place] = set()
    rest = _parts(value) if value else ()
    while rest:
        length = next((length for length in range(len(rest), 0, -1) if rest[:length] in by_name), 1)
        named |= by_name.get(rest[:length], set())
        rest = rest[length:]
    return named


def _parts(names: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in names.casefold().split(","))
