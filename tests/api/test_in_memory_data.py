"""Training data from memory. tests_integration/test_tables.py has pandas and datasets."""

import datetime
import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from fedgpt2.api.settings import from_python
from fedgpt2.config import TrainConfig
from fedgpt2.errors import UsageError

RECORDS = [{"question": "Wie groß?", "answer": "Der Berg."}, {"question": "Two?", "answer": None}]


def stored(folder, source):
    config = from_python(TrainConfig(), None, {"data": {"source": source}, "run": {"dir": folder}})
    files = Path(config.data.source).iterdir()
    return {file.stem: [json.loads(line) for line in file.read_text().splitlines()] for file in files}


def test_the_same_records_in_any_form_are_stored_once(tmp_path):
    table = pa.Table.from_pylist(RECORDS)
    for source in (RECORDS, iter(RECORDS), table, table.to_pydict(), {"train": table}):
        assert stored(tmp_path, source) == {"train": RECORDS}
    assert len([*(tmp_path / "records").iterdir()]) == 1


def test_splits_and_values_that_json_lacks_are_kept(tmp_path):
    odd = {"day": datetime.date(2020, 1, 2), "ids": np.arange(2), "score": float("nan")}
    plain = {"day": "2020-01-02", "ids": [0, 1], "score": None}
    assert stored(tmp_path, {"train": RECORDS, "test": [odd]}) == {"train": RECORDS, "test": [plain]}


@pytest.mark.parametrize("source", [RECORDS[0], [__file__], {"a": [1], "b": []}])
def test_what_is_no_table_is_refused(tmp_path, source):
    with pytest.raises(UsageError, match=r"data\.source"):
        stored(tmp_path, source)
