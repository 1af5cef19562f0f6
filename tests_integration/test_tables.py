"""The tables of pandas and datasets as training data."""

from datasets import Dataset, DatasetDict
from tests.api.test_in_memory_data import RECORDS, stored


def test_tables_give_their_records(tmp_path):
    records = [record | {"messages": [{"role": "user", "content": "Hi"}]} for record in RECORDS]
    table = Dataset.from_list(records)
    for source in (table, table.with_format("numpy"), table.to_iterable_dataset(), table.to_pandas()):
        assert stored(tmp_path, source) == {"train": records}
    assert stored(tmp_path, DatasetDict(train=table, test=table)) == {"train": records, "test": records}
