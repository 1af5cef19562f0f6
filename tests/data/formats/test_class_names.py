"""A table whose schema names its classes is learnt by these names."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.errors import CorpusError
from tests.data.writers import chats_in

LABEL = {"_type": "ClassLabel", "names": ["billing", "returns"]}
TAGS = '["returns", "billing"]'


def saved(path, feature, answers, name="answer"):
    table = pa.table({"question": [f"Ticket {n}?" for n in range(len(answers))], name: answers})
    features = {"question": {"_type": "Value", "dtype": "string"}, name: feature}
    table = table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})
    if path.suffix == ".parquet":
        pq.write_table(table, path)
    else:
        with pa.ipc.new_stream(path, table.schema) as stream:
            stream.write(table)
    return path


def answers_in(path, **settings):
    return [chat.messages[-1].content for chat in chats_in(path, path.parent, **settings)]


@pytest.mark.parametrize("suffix", [".parquet", ".arrow"])
@pytest.mark.parametrize(
    ("feature", "values", "expected"),
    [
        (LABEL, [1, 0, -1, None], ["returns", "billing", "", ""]),
        ({"_type": "List", "feature": LABEL}, [[1, 0]], [TAGS]),
        ([LABEL], [[1, 0]], [TAGS]),
        ({"kind": LABEL, "count": {"_type": "Value"}}, [{"kind": 1, "count": 0}], ['{"kind": "returns", "count": 0}']),
        ({"_type": "Sequence", "feature": {"kind": LABEL}}, [{"kind": [1, 0]}], [f'{{"kind": {TAGS}}}']),
        ({"_type": "Value", "dtype": "int64"}, [1, 0], ["1", "0"]),
    ],
    ids=["classes", "a list", "an older list", "an object", "lists in an object", "numbers"],
)
def test_a_class_is_learnt_by_its_name(tmp_path, suffix, feature, values, expected):
    assert answers_in(saved(tmp_path / f"a{suffix}", feature, values)) == expected


def test_a_column_that_the_user_names_has_names_too(tmp_path):
    path = saved(tmp_path / "a.parquet", LABEL, [0, 1], "label")
    assert answers_in(path, column="question,label") == ["billing", "returns"]


@pytest.mark.parametrize("number", [2, -2])
def test_a_class_without_a_name_is_refused(tmp_path, number):
    with pytest.raises(CorpusError, match=f"answer has the class {number}"):
        answers_in(saved(tmp_path / "a.parquet", LABEL, [0, number]))
