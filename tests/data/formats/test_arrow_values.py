"""The values of parquet and Arrow files are decoded by their schema, at any depth."""

import json
from datetime import datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.data.formats import format_of, typed_tables
from fedgpt2.data.formats.arrow_values import ArrowValues
from fedgpt2.errors import UnreadableTextError
from tests.data.formats.test_records import file_of

JSON = pa.array(['{"a": null, "b": 2.0}', '"text"', "no JSON", None], pa.json_())
DECODED = [{"a": None, "b": 2.0}, "text", "no JSON", None]
ENDS = [0, 1, 2, 3, 4]


def with_features(table, **features):
    return table.replace_schema_metadata({"huggingface": json.dumps({"info": {"features": features}})})


def read(table, **settings):
    written = pa.BufferOutputStream()
    pq.write_table(table, written)
    file = file_of(written.getvalue().to_pybytes(), "a.parquet", **settings)
    return [document for batch in format_of(file).read(file) for document in batch]


@pytest.mark.parametrize(
    ("array", "values"),
    [
        (JSON, DECODED),
        (pa.ListArray.from_arrays(ENDS, JSON), [[each] for each in DECODED]),
        (pa.LargeListArray.from_arrays(ENDS, JSON), [[each] for each in DECODED]),
        (pa.FixedSizeListArray.from_arrays(JSON, 4), [DECODED]),
        (pa.MapArray.from_arrays([0, 4], list("wxyz"), JSON), [dict(zip("wxyz", DECODED, strict=True))]),
        (pa.StructArray.from_arrays([JSON], ["k"]), [*({"k": each} for each in DECODED[:3]), {}]),
        (pa.array([{"n": 1}, {"n": 2.5, "m": [3.0]}, {"n": float("nan")}]), [{"n": 1}, {"n": 2.5, "m": [3]}, {}]),
        (pa.array([[1.0, 0.1]], pa.list_(pa.float32())), [[1.0, 0.1]]),
        (pa.array([{"day": datetime(2024, 1, 5)}]), [{"day": "2024-01-05"}]),
        (pa.array([1_000_000_001], pa.timestamp("ns")), ["1970-01-01 00:00:01"]),
    ],
    ids=lambda each: str(each.type) if isinstance(each, pa.Array) else "",
)
def test_a_value_is_what_json_would_have(array, values):
    decoded = ArrowValues(pa.schema({"column": array.type})).of("column", array)
    assert json.dumps(decoded, default=str) == json.dumps(values)


def test_json_that_only_the_features_declare_is_decoded():
    turns = [json.dumps({"role": role, "content": "Hi"}) for role in ("user", "assistant")]
    table = with_features(pa.table({"talk": [turns]}), talk={"_type": "List", "feature": {"_type": "Json"}})
    (chat,) = read(table)
    assert [(each.role, each.content) for each in chat.messages] == [("user", "Hi"), ("assistant", "Hi")]


def test_a_text_of_the_json_type_has_no_quotes():
    assert read(pa.table({"text": pa.array(['"One\\ntwo"', None], pa.json_())})) == ["One\ntwo", ""]


def test_single_messages_may_have_their_roles_as_classes():
    table = pa.table({"role": [0, 1], "content": ["Hi", "Hello"]})
    (chat,) = read(with_features(table, role={"_type": "ClassLabel", "names": ["user", "assistant"]}))
    assert [each.role for each in chat.messages] == ["user", "assistant"]


def test_a_column_that_is_not_read_cannot_spoil_the_file():
    table = pa.table({"text": ["One"], "when": pa.array([2**62], pa.timestamp("us")), "by": ["Ann"]})
    assert [(text, text.others) for text in read(table)] == [("One", {"by": "Ann"})]


def test_a_file_whose_only_column_is_no_text_is_not_called_damaged():
    with pytest.raises(UnreadableTextError, match="no text column, it has numbers"):
        read(pa.table({"numbers": [[1, 2]]}))


def test_a_conversation_has_the_limit_of_every_format_in_characters(monkeypatch):
    monkeypatch.setattr(typed_tables, "LONGEST", 100)
    assert len(read(pa.table({"question": ["Why?"], "answer": ["猫" * 90], "source": ["x" * 200]}))) == 1
    with pytest.raises(UnreadableTextError, match="record 2 has more than"):
        read(pa.table({"question": ["Why?", "x" * 60], "answer": ["So.", "x" * 60]}))
