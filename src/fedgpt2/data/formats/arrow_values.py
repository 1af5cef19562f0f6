"""Decode the values of a table by its schema, at any depth, into what JSON would have for the same records. No I/O.

A struct gives each object the keys of all others, and one type to each key. So its nulls are absent keys, and its whole
numbers are integers. A value of Arrow's JSON type has lost nothing, and stays as it is spelt.

The library `datasets` describes its columns in the metadata of the schema, where a `ClassLabel` names the classes that
are stored as numbers: https://huggingface.co/docs/datasets/package_reference/main_classes#datasets.ClassLabel
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from datetime import datetime, time
from functools import partial
from typing import Any

import numpy as np

from fedgpt2.data.formats.padding import unwidened

_UNLABELLED = -1  # as in the test files of benchmarks
_JSON = json.JSONDecoder(strict=False)

_Decode = Callable[[Any], object]  # of a value that is not null


class ArrowValues:
    """Decodes the columns of one schema. Raises ValueError if its description or a value is damaged."""

    def __init__(self, schema: Any) -> None:  # noqa: ANN401  (pyarrow has no types)
        match json.loads((schema.metadata or {}).get(b"huggingface", b"{}")):
            case {"info": {"features": dict(features)}}:
                pass
            case _:
                features = {}
        self._decoders = {each.name: _decoder(each.name, each.type, features.get(each.name)) for each in schema}

    def changes(self, column: str) -> bool:
        """Whether the values of a column are others than those that pyarrow gives."""
        return self._decoders[column] is not None

    def decoded(self, column: str, values: list[object]) -> list[object]:
        """Decode values of a column, as pyarrow has given them."""
        decode = self._decoders[column]
        return _items(decode, values) if decode else values

    def of(self, column: str, array: Any) -> list[object]:  # noqa: ANN401
        """Return the values of an array of a column."""
        return self.decoded(column, stored_values(array))

    def rows(self, batch: Any) -> Iterator[dict[str, object]]:  # noqa: ANN401
        """Yield the rows of a batch or a table."""
        names = batch.schema.names
        columns = map(self.of, names, batch.columns)
        return (dict(zip(names, row, strict=True)) for row in zip(*columns, strict=True))


def stored_values(array: Any) -> list[object]:  # noqa: ANN401
    """Return the values of an array as pyarrow gives them, but for nanoseconds, which Python lacks."""
    import pyarrow  # imported here, since that takes 0.5 s

    if pyarrow.types.is_timestamp(array.type) and array.type.unit == "ns":
        array = array.cast(pyarrow.timestamp("us", array.type.tz), safe=False)
    values: list[object] = array.to_pylist()
    return values


def without_nulls(columns: Mapping[str, Sequence[object]]) -> list[dict[str, object]]:
    """Return the records of some columns, without their nulls."""
    rows = zip(*columns.values(), strict=True)
    return [{name: value for name, value in zip(columns, row, strict=False) if value is not None} for row in rows]


def _decoder(column: str, kind: Any, feature: object, *, in_struct: bool = False) -> _Decode | None:  # noqa: ANN401
    """Return the function for the values of a type with this `feature`; None if they are right as they are."""
    import pyarrow
    from pyarrow import types

    if isinstance(kind, pyarrow.JsonType):
        return _from_json
    if isinstance(kind, pyarrow.BaseExtensionType):
        return None
    if types.is_dictionary(kind) or types.is_run_end_encoded(kind):
        return _decoder(column, kind.value_type, feature, in_struct=in_struct)
    if types.is_struct(kind):
        fields = {each.name: _decoder(column, each.type, _field(feature, each.name), in_struct=True) for each in kind}
        return partial(_object, {name: decode for name, decode in fields.items() if decode})
    if types.is_map(kind):
        return partial(_mapping, _decoder(column, kind.item_type, None, in_struct=True))
    if types.is_nested(kind) and not types.is_union(kind):  # a list of any kind
        item = _decoder(column, kind.value_type, _item(feature), in_struct=in_struct)
        return item and partial(_items, item)
    return _single(column, kind, feature, in_struct=in_struct)


def _single(column: str, kind: Any, feature: object, *, in_struct: bool) -> _Decode | None:  # noqa: ANN401
    from pyarrow import types

    match feature:
        case {"_type": "ClassLabel", "names": list(names)} if types.is_integer(kind):
            return partial(_class_name, column, names)
        case {"_type": "Json"} if "string" in str(kind):  # a program that lacks the type has written the file again
            return _from_json
    if types.is_floating(kind) and kind.bit_width < 64:
        widened = partial(_by_digits, np.dtype(f"float{kind.bit_width}").type)
        return (lambda value: unwidened(widened(value))) if in_struct else widened
    if types.is_floating(kind) and in_struct:
        return unwidened
    return _day_or_time if types.is_timestamp(kind) and in_struct else None


def _field(feature: object, name: str) -> object:
    match feature:
        case {"_type": str(), "feature": dict(fields)}:  # a `Sequence` of objects is an object of lists
            return [fields.get(name)]
        case dict(fields):
            return fields.get(name)
    return None


def _item(feature: object) -> object:
    match feature:
        case {"_type": str(), "feature": item} | [item]:
            return item
    return None


def _items(decode: _Decode, values: Sequence[object]) -> list[object]:
    return [None if each is None else decode(each) for each in values]


def _object(decoders: Mapping[str, _Decode], value: dict[str, object]) -> object:
    for name, decode in decoders.items():
        if value[name] is not None:
            value[name] = decode(value[name])
    return {name: each for name, each in value.items() if each is not None} if None in value.values() else value


def _mapping(decode: _Decode | None, pairs: Sequence[tuple[object, object]]) -> object:
    return {str(key): decode(each) if decode and each is not None else each for key, each in pairs}


def _from_json(text: str) -> object:
    try:
        return _JSON.decode(text)
    except ValueError:  # `datasets` gives such a value as a string too
        return text


def _class_name(column: str, names: Sequence[object], number: int) -> object:
    if not _UNLABELLED <= number < len(names):
        raise ValueError(f"the column {column} has the class {number}, but names only {len(names)} classes")
    return None if number == _UNLABELLED else names[number]


def _by_digits(narrow: Callable[[float], object], value: float) -> float:
    """Widen a float by its digits, or 0.1 would become 0.10000000149011612."""
    return float(str(narrow(value)))


def _day_or_time(value: datetime) -> object:
    """Pyarrow's reader of JSON makes a time of the string 2024-01-05."""
    return value.date() if value.time() == time() and not value.tzinfo else value
