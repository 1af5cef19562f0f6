"""Tell the side of the split that a record names in a column such as `split`. No I/O."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache

from fedgpt2.config.data import NO_FILES
from fedgpt2.data.formats.record_values import is_missing, parsed
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Side

# The words in the names of files and in such a column
SIDES: Mapping[str, Side] = {
    **dict.fromkeys(("validation", "valid", "val", "dev", "eval"), "validation"),
    **dict.fromkeys(("test", "testing"), "test"),
    **dict.fromkeys(("train", "training"), "train"),
}
GENERAL = frozenset({"data", "dataset", "set", "split", "part", "partial", "shard", "file", "text", "corpus"})
HELD_OUT: tuple[Side, ...] = ("validation", "test")
_VALUES: Mapping[str, Side] = {
    **SIDES,
    **dict.fromkeys(("development", "evaluation", "holdout", "heldout"), "validation"),
}
_CERTAIN = re.compile(r"(data|dataset|trai?n(val)?test|trainvalid)?split(name|type)?|trai?n(or|val)?test")
_POSSIBLE = re.compile(r"(data|dataset)?(set|subset|partition)(name|type)?|dataset|fold|usage")
_OF_DETAILS = ("meta", "metadata", "info", "extra", "extrainfo")
_LONGEST_NAME = 64  # characters
_REMEMBERED = 1024  # names


def words_of(name: str) -> list[str]:
    """Return the words of a name in lower case, without numbers."""
    return [word for word in re.findall(r"[^\W\d_]+", name.lower()) if word != "of"]  # as in test-00000-of-00001


@lru_cache(_REMEMBERED)
def may_name_sides(column: str) -> bool:
    """Whether a column of this name may tell the side of each record."""
    return is_split_column(column) or bool(_POSSIBLE.fullmatch("".join(words_of(column))))


@lru_cache(_REMEMBERED)
def may_hold_sides(column: str) -> bool:
    """Whether a column of this name may tell the sides, or may have objects with a key `split`."""
    return may_name_sides(column) or "".join(words_of(column)) in _OF_DETAILS


def is_split_key(path: str) -> bool:
    """Whether a path such as `meta.split` is that of a key which tells the sides."""
    column, _, key = path.partition(".")
    return may_hold_sides(column) and is_split_column(key)


def names_sides(column: str, values: Iterable[object]) -> bool:
    """Whether a column with these values tells the side of each record, and nothing else."""
    return may_name_sides(column) and all(is_missing(value) or side_named(value) for value in values)


@lru_cache(_REMEMBERED)
def is_split_column(column: str) -> bool:
    """Whether the name of a column leaves no doubt that it tells the sides."""
    return bool(_CERTAIN.fullmatch("".join(words_of(column))))


def side_named(value: object) -> Side:
    """Return the side that a value names; "" if it names none, or several.

    >>> [side_named(each) for each in ("Test set", "train_sft", "dev", "test kitchen", "train+val", 3)]
    ['test', 'train', 'validation', '', '', '']
    """
    return _side_named(value) if isinstance(value, str) and len(value) <= _LONGEST_NAME else ""


@lru_cache(_REMEMBERED)
def _side_named(value: str) -> Side:
    words = words_of(re.sub(r"(?i)(h[eo]ld)[\W_]out", r"\1out", value))
    sides = {_VALUES[word] for word in words if word in _VALUES}
    is_title = " " in value.strip() and any(word not in _VALUES and word not in GENERAL for word in words)
    return sides.pop() if len(sides) == 1 and not is_title else ""


def _marks(others: Mapping[str, object]) -> Iterator[tuple[str, object, bool]]:
    """Yield the columns and keys that may tell a side, each with its value and whether it certainly does."""
    for column in filter(may_hold_sides, others):
        value = others[column]
        details = parsed(value) if isinstance(value, str) and "split" in value.lower() else value  # as in a CSV file
        if isinstance(details, dict):
            yield from ((f"{column}.{key}", each, True) for key, each in details.items() if is_split_column(str(key)))
        elif may_name_sides(column):
            yield column, value, is_split_column(column)


class SplitColumns:
    """The columns of one file that may tell the sides of its records.

    In one that is called `split`, each value stands for itself, as the name of a file does. One with a vaguer name,
    such as `set`, tells sides only if all its values do.
    """

    def __init__(self) -> None:
        self.holding_out: dict[str, None] = {}  # the columns that have marked a record as held out
        self._met: defaultdict[str, dict[Side, object]] = defaultdict(dict)  # of vague ones: a value for each side

    def side_of(self, others: Mapping[str, object]) -> Side:
        """Return the side of the next record, which has these unread columns. One that holds it out prevails."""
        found: Side = ""
        for column, value, is_certain in _marks(others):
            side = side_named(value)
            if not is_certain:
                self._met[column].setdefault(side, value)
                side = "" if "" in self._met[column] else side
            if side in HELD_OUT:
                self.holding_out.setdefault(column)
            found = found if found in HELD_OUT else side or found
        return found

    def check(self, name: str, *, rows_apart: bool) -> None:
        """Raise UnreadableTextError if the records of the file `name` so far leave the meaning of a column in doubt."""
        for column, met in self._met.items():
            held_out = "" in met and next((met[side] for side in HELD_OUT if side in met), None)
            if held_out and (rows_apart or "train" in met or column in self.holding_out):
                raise UnreadableTextError(
                    f"{name}: the column {column[:40]} has {held_out!r}, but also {met['']!r:.40}; if it tells which "
                    f"rows are held out, name it split, and otherwise add --data.held_out {NO_FILES}"
                )
