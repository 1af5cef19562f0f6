"""The same conversations give the same tokens from every format, as `datasets` and pandas write it, and from memory.

The writers here imitate `datasets` 5.3 and pandas 3.1. tests_integration/test_tables.py has the libraries themselves.
"""

import csv
import json
import math

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.errors import UnreadableTextError
from tests.data.drawn_chats import drawn_chats, learnt_from
from tests.data.writers import lines, save


def in_structs(records):
    """As `Dataset.from_list` and pandas store them: each object has the keys of all others."""
    return pa.Table.from_pylist(records)


def in_json_type(records):
    """As `load_dataset` stores them: objects whose keys differ have the JSON type."""

    def with_spelt_properties(tool):
        parameters = tool["function"]["parameters"]
        spelt = parameters | {"properties": json.dumps(parameters["properties"])}
        return tool | {"function": tool["function"] | {"parameters": spelt}}

    messages = [[json.dumps(message) for message in each["messages"]] for each in records]
    tools = [each["tools"] and [*map(with_spelt_properties, each["tools"])] for each in records]
    parameters = pa.struct({"type": pa.string(), "properties": pa.json_(), "required": pa.list_(pa.string())})
    tool = pa.struct({"type": pa.string(), "function": pa.struct({"name": pa.string(), "parameters": parameters})})
    columns = {name: [each[name] for each in records] for name in ("id", "weight")}
    return pa.table(
        columns
        | {"messages": pa.array(messages).cast(pa.list_(pa.json_())), "tools": pa.array(tools).cast(pa.list_(tool))}
    )


def in_sequences(records):
    """As a `Sequence` of objects is stored: one object of lists."""

    def as_lists(objects):
        return objects and {key: [each[key] for each in objects] for key in objects[0]}

    rows = in_structs(records).to_pylist()
    return in_structs([row | {name: as_lists(row[name]) for name in ("messages", "tools")} for row in rows])


def in_pandas(rows):
    """A column of integers with a gap has floats, and any gap is NaN."""
    return [
        row | {"weight": math.nan if row["weight"] is None else float(row["weight"]), "tools": row["tools"] or math.nan}
        for row in rows
    ]


def in_numpy(value):
    """As `to_pandas` gives the lists of a table."""
    if isinstance(value, dict):
        return {key: in_numpy(each) for key, each in value.items()}
    if not isinstance(value, list):
        return value
    if value and all(isinstance(each, int | float) for each in value):
        return np.array(value)
    return np.fromiter(map(in_numpy, value), object, len(value))


def as_parquet(folder, table):
    pq.write_table(table, folder / "a.parquet")
    return folder / "a.parquet"


def as_arrow_folder(folder, table):
    """As `save_to_disk` writes it."""
    save(folder / "saved" / "state.json", json.dumps({"_data_files": [{"filename": "data-00000-of-00001.arrow"}]}))
    save(folder / "saved" / "dataset_info.json", "{}")
    with pa.ipc.new_stream(folder / "saved" / "data-00000-of-00001.arrow", table.schema) as stream:
        stream.write_table(table, max_chunksize=10)
    return folder / "saved"


def as_json_lines(folder, rows):
    """As `to_json` writes it."""
    return save(folder / "a.jsonl", lines(rows).replace("/", "\\/").replace("NaN", "null"))


def as_csv(folder, rows, spelt=str):
    """As `to_csv` writes it: each cell as Python prints it."""
    with (folder / "a.csv").open("w", newline="", encoding="utf-8") as file:
        cells = ([("" if each is None or each is math.nan else spelt(each)) for each in row.values()] for row in rows)
        csv.writer(file).writerows([rows[0], *cells])
    return folder / "a.csv"


def stored_by(store):
    """The forms of the table that `store` makes of the records."""
    return {
        "parquet": lambda folder, records: as_parquet(folder, store(records)),
        "arrow": lambda folder, records: as_arrow_folder(folder, store(records)),
        "table": lambda _, records: store(records),
        "jsonl": lambda folder, records: as_json_lines(folder, store(records).to_pylist()),
        "csv": lambda folder, records: as_csv(folder, [*map(in_numpy, in_pandas(store(records).to_pylist()))]),
        "frame": lambda _, records: [*map(in_numpy, in_pandas(store(records).to_pylist()))],
    }


EXACT = {  # these keep all that JSON has
    "list": lambda _, records: records,
    "csv with JSON": lambda folder, records: as_csv(folder, records, json.dumps),
    "pandas jsonl": lambda folder, records: as_json_lines(folder, in_pandas(records)),
    "pandas csv": lambda folder, records: as_csv(folder, in_pandas(records)),
    **{f"JSON type {name}": write for name, write in stored_by(in_json_type).items()},
}
FORMS = {
    **EXACT,
    "pandas parquet": lambda folder, records: as_parquet(
        folder,
        in_structs([row | {"weight": each["weight"]} for row, each in zip(records, in_pandas(records), strict=True)]),
    ),
    **{f"structs {name}": write for name, write in stored_by(in_structs).items()},
    **{f"sequences {name}": write for name, write in stored_by(in_sequences).items()},
}
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 4))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("beyond_structs", [False, True])
def test_no_form_is_refused_and_all_give_the_tokens_of_json_lines(tmp_path, seed, beyond_structs):
    records = drawn_chats(seed, beyond_structs=beyond_structs)
    wanted = learnt_from(save(tmp_path / "a.jsonl", lines(records)), tmp_path)
    wrong = {}
    for name, write in (EXACT if beyond_structs else FORMS).items():
        (folder := tmp_path / name).mkdir()
        try:
            if learnt_from(write(folder, records), folder) != wanted:
                wrong[name] = "other tokens"
        except UnreadableTextError as refusal:
            wrong[name] = str(refusal)
    assert wrong == {}


def test_a_list_of_which_numpy_has_left_a_part_out_is_refused(tmp_path):
    records = drawn_chats(0)
    call = next(message for message in records[0]["messages"] if "tool_calls" in message)["tool_calls"][0]
    call["function"]["arguments"]["seats"] = list(range(2000))
    with pytest.raises(UnreadableTextError, match="line 2"):
        learnt_from(FORMS["structs csv"](tmp_path, records), tmp_path)


def test_a_table_in_memory_has_the_names_of_its_classes(tmp_path):
    rows = [{"question": f"Is {number} odd?", "answer": number % 2} for number in range(30)]
    features = {"answer": {"_type": "ClassLabel", "names": ["no", "yes"]}}
    table = in_structs(rows).replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
    named = [row | {"answer": ["no", "yes"][row["answer"]]} for row in rows]
    assert learnt_from(table, tmp_path) == learnt_from(named, tmp_path)
