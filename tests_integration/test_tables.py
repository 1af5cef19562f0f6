"""The tables of pandas and datasets as training data."""

import pandas as pd
import pytest
from datasets import ClassLabel, Dataset, DatasetDict
from tests.api.test_in_memory_data import RECORDS, stored
from tests.data.drawn_chats import drawn_chats, learnt_from
from tests.data.writers import lines, save


def test_tables_give_their_records(tmp_path):
    records = [record | {"messages": [{"role": "user", "content": "Hi"}]} for record in RECORDS]
    table = Dataset.from_list(records)
    for source in (table, table.with_format("numpy"), table.to_iterable_dataset(), table.to_pandas()):
        assert stored(tmp_path, source) == {"train": records}
    assert stored(tmp_path, DatasetDict(train=table, test=table)) == {"train": records, "test": records}


def forms_of(table, folder):
    """Yield a name and a source for each way in which a `Dataset` or a `DataFrame` is passed on."""
    options = {"orient": "records", "lines": True} if isinstance(table, pd.DataFrame) else {}
    table.to_json(folder / "a.jsonl", **options)
    table.to_csv(folder / "a.csv")
    table.to_parquet(folder / "a.parquet")
    yield from ((name, folder / name) for name in ("a.jsonl", "a.csv", "a.parquet"))
    yield "memory", table
    if isinstance(table, Dataset):
        table.save_to_disk(folder / "saved")
        yield from (("saved", folder / "saved"), ("frame", table.to_pandas()), ("stream", table.to_iterable_dataset()))


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("kind", ["structs", "JSON type", "loaded", "pandas"])
def test_all_that_they_write_gives_the_tokens_of_json_lines(tmp_path, seed, kind):
    records = drawn_chats(seed, beyond_structs=kind in ("JSON type", "loaded"))
    path = save(tmp_path / "records.jsonl", lines(records))
    table = {
        "structs": lambda: Dataset.from_list(records),
        "JSON type": lambda: Dataset.from_list(records, on_mixed_types="use_json"),
        "loaded": lambda: Dataset.from_json(str(path), cache_dir=str(tmp_path / "loaded")),
        "pandas": lambda: pd.DataFrame(records),
    }[kind]()
    wanted = learnt_from(path, tmp_path)
    assert [name for name, source in forms_of(table, tmp_path) if learnt_from(source, tmp_path) != wanted] == []


def test_a_dataset_in_memory_has_the_names_of_its_classes(tmp_path):
    records = [{"question": f"Is {number} odd?", "answer": ["no", "yes"][number % 2]} for number in range(30)]
    table = Dataset.from_list(records).cast_column("answer", ClassLabel(names=["no", "yes"]))
    for source in (table, table.to_iterable_dataset(), table.shuffle(seed=1)):
        assert sorted(stored(tmp_path, source)["train"], key=str) == sorted(records, key=str)
