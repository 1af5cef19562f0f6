"""Take training data from memory: a `datasets.Dataset` or `DatasetDict`, a DataFrame, or a list of records.

It is written as JSON Lines under the digest of its content. So it is read like any other file, and a run
removes that at its end if it keeps the records.
"""

import json
import math
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from datetime import date
from decimal import Decimal
from itertools import chain
from pathlib import Path
from typing import Any

from blake3 import blake3

from fedgpt2.data.formats.arrow_values import ArrowValues
from fedgpt2.errors import UsageError
from fedgpt2.system.storage.files import disk_errors, make_private

_BATCH_ROWS = 1000


def is_in_memory(data: object) -> bool:
    """Whether a value for `data.source` holds records, and does not name them."""
    has_rows = isinstance(data, Iterable) or hasattr(data, "to_batches")
    return has_rows and not isinstance(data, str | bytes | os.PathLike)


def store_records(data: object, folder: Path) -> Path:
    """Write records into a new folder within `folder`, and return that. Blocking. Raises UsageError or SetupError."""
    with disk_errors(folder):
        make_private(folder.parent)  # it may be a run directory that has not begun
        make_private(folder)
        with tempfile.TemporaryDirectory(prefix=".", dir=folder) as temporary:
            draft = Path(temporary, "records")
            draft.mkdir()
            digest = blake3()
            for name, table in sorted(_splits(data).items()):
                digest.update(name.encode())
                with (draft / f"{name}.jsonl").open("wb") as file:
                    for row in _rows(table):
                        line = json.dumps(_plain(row)).encode() + b"\n"
                        digest.update(line)
                        file.write(line)
            out = folder / digest.hexdigest(8)
            if not out.exists():
                draft.rename(out)
    return out


def _splits(data: object) -> Mapping[str, object]:
    """Return the tables by the names of their splits. A mapping of lists without a split `train` has columns."""
    if not isinstance(data, Mapping):
        return {"train": data}
    if not all(map(is_in_memory, data.values())):
        raise UsageError("data.source is a single record: give a list of records, or the path of a file")
    if "train" in data or not all(isinstance(each, list) for each in data.values()):
        return {Path(str(name)).name: table for name, table in data.items()}
    if len({len(column) for column in data.values()}) != 1:
        raise UsageError("the columns of data.source differ in length")
    return {"train": (dict(zip(data, row, strict=True)) for row in zip(*data.values(), strict=True))}


def _rows(table: Any) -> Iterable[object]:  # noqa: ANN401  (none of these libraries need be installed)
    if hasattr(table, "itertuples"):  # pandas
        cells = table.astype(object).where(table.notna(), None)
        return (dict(zip(table.columns, row, strict=True)) for row in cells.itertuples(index=False, name=None))
    if hasattr(table, "to_dicts"):  # polars
        return map(dict, table.iter_rows(named=True))
    if hasattr(table, "to_batches"):  # pyarrow
        return _decoded(table.schema, table.to_batches(_BATCH_ROWS))
    if hasattr(table, "with_format") and table.features:  # datasets
        return _decoded(table.features.arrow_schema, table.with_format("arrow").iter(_BATCH_ROWS))
    if isinstance(table, list | tuple) and table and all(map(_is_path, table)):
        raise UsageError("data.source is a list of files: name their folder, or a glob")
    rows: Iterable[object] = table.with_format(None) if hasattr(table, "with_format") else table
    return rows


def _decoded(schema: object, batches: Iterable[object]) -> Iterator[object]:
    """Yield the rows of pyarrow's batches as a file with this schema would give them. Raises UsageError."""
    try:
        yield from chain.from_iterable(map(ArrowValues(schema).rows, batches))
    except ValueError as error:
        raise UsageError(f"data.source cannot be read: {error}") from error


def _is_path(value: object) -> bool:
    return isinstance(value, str | os.PathLike) and os.path.exists(value)


def _plain(value: Any) -> object:  # noqa: ANN401
    """Return a value as JSON has it. A date becomes a text, and an image or any other object a missing value."""
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, Mapping):
        return {str(key): _plain(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, str | int):
        return value
    return str(value) if isinstance(value, date | Decimal) else None
