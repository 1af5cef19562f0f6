"""The names of classes that a table stores as numbers. No I/O.

The library `datasets` describes its columns in the metadata of the schema, where a `ClassLabel` lists these names:
https://huggingface.co/docs/datasets/package_reference/main_classes#datasets.ClassLabel
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.data.formats.record_values import Record

_UNLABELLED = -1  # as in the test files of benchmarks


@dataclass(frozen=True)
class ClassNames:
    """Replaces the number of a class by its name, also within lists and objects."""

    features: Mapping[str, object]  # of the columns that have classes

    @classmethod
    def of(cls, metadata: Mapping[bytes, bytes] | None) -> "ClassNames":
        """Read the metadata of a schema. Raises ValueError if the description of its columns is damaged."""
        match json.loads((metadata or {}).get(b"huggingface", b"{}")):
            case {"info": {"features": dict(features)}}:
                return cls({name: each for name, each in features.items() if '"ClassLabel"' in json.dumps(each)})
        return cls({})

    def named(self, column: str, value: object) -> object:
        """Return a value of a column with names. Raises ValueError for a number that has none."""
        return _named(column, value, self.features.get(column))

    def in_rows(self, rows: Sequence[Record]) -> Sequence[Record]:
        """Do as `named` with all values of some rows."""
        if not self.features:
            return rows
        return [{column: self.named(column, value) for column, value in row.items()} for row in rows]


def _named(column: str, value: object, feature: object) -> object:
    match feature, value:
        case {"_type": "ClassLabel", "names": list(names)}, int(number):
            if not _UNLABELLED <= number < len(names):
                raise ValueError(f"the column {column} has the class {number}, but names only {len(names)} classes")
            return None if number == _UNLABELLED else names[number]
        case (({"_type": str(), "feature": item} | [item]), list(items)):
            return [_named(column, each, item) for each in items]
        case {"_type": str(), "feature": dict(fields)}, dict(parts):  # a `Sequence` of objects is an object of lists
            return {name: _named(column, each, [fields.get(name)]) for name, each in parts.items()}
        case dict(fields), dict(parts):
            return {name: _named(column, each, fields.get(name)) for name, each in parts.items()}
    return value
