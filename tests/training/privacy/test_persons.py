"""All rows of a person are one unit, and a table that may have persons is not protected row by row unasked."""

import csv
import gc
import json

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest
import torch

from fedgpt2.config import DataSource
from fedgpt2.data.sites.protected_rows import read_units
from fedgpt2.errors import CorpusError
from fedgpt2.training.privacy.clipping import Clipper
from tests.training.privacy.site import adapted, random_rows

VISITS = [
    {"patient": f"{person:03}", "question": f"Visit {visit} in bed {person}?", "answer": "rest"}
    for person in range(100)
    for visit in range(1 + person % 3)
]


def saved(file, records):
    if file.suffix == ".csv":
        with file.open("w", newline="") as opened:
            writer = csv.DictWriter(opened, list(records[0]))
            writer.writeheader()
            writer.writerows(records)
    elif file.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(records), file)
    else:
        file.write_text("".join(json.dumps(each) + "\n" for each in records))
    return str(file)


def units_of(file, records, **settings):
    return read_units(DataSource(saved(file, records), **settings)).all


def sides(units):
    return {(unit.key, unit.digest, unit.is_held_out) for unit in units}


@pytest.mark.parametrize("column", ["", "question"])
@pytest.mark.parametrize("suffix", ["jsonl", "parquet"])
def test_a_person_is_the_same_unit_in_any_format_order_and_spelling_of_the_id(tmp_path, suffix, column):
    wanted = units_of(tmp_path / "a.csv", VISITS, person="patient", column=column)
    assert sorted(len(unit.rows) for unit in wanted) == sorted(1 + person % 3 for person in range(100))
    assert 0 < sum(unit.is_held_out for unit in wanted) < 15
    numbered = [record | {"patient": float(record["patient"])} for record in reversed(VISITS)]
    assert sides(units_of(tmp_path / f"b.{suffix}", numbered, person="Patient", column=column)) == sides(wanted)


def test_equal_rows_count_once_only_within_a_person(tmp_path):
    records = [{"patient": name, "question": "Any news?", "answer": "no"} for name in ("Ann", "ann ", "Bob")]
    assert [len(unit.rows) for unit in units_of(tmp_path / "a.csv", records, person="patient")] == [1, 1]


def test_a_person_with_one_row_in_a_validation_file_is_held_out_whole(tmp_path):
    saved(tmp_path / "train.csv", VISITS[:-1])
    saved(tmp_path / "validation.csv", VISITS[-2:-1])
    (held_out,) = (unit for unit in read_units(DataSource(str(tmp_path), person="patient")).all if unit.is_held_out)
    assert len(held_out.rows) == 3


def test_persons_may_stand_in_nested_records_and_beside_single_messages(tmp_path):
    nested = [{"meta": {"user": each["patient"]}, "prompt": each["question"], "completion": "rest"} for each in VISITS]
    with pytest.raises(CorpusError, match=r"--data\.person meta\.user"):
        units_of(tmp_path / "a.jsonl", nested)
    messages = [
        {"conversation_id": number, "user_id": each["patient"] * (role == "user"), "role": role, "content": text}
        for number, each in enumerate(VISITS)
        for role, text in (("user", each["question"]), ("assistant", "rest"))
    ]
    found = sides(units_of(tmp_path / "b.csv", messages, person="user_id"))
    assert found == sides(units_of(tmp_path / "a.jsonl", nested, person="meta.user"))
    assert len(found) == 100


def test_a_row_without_a_person_is_refused_by_its_line(tmp_path):
    with pytest.raises(CorpusError, match=r"line 3 has no person"):
        units_of(tmp_path / "a.csv", [VISITS[0], VISITS[1] | {"patient": " "}], person="patient")
    with pytest.raises(CorpusError, match="patient, question, answer"):
        units_of(tmp_path / "a.csv", VISITS, person="mrn")


@pytest.mark.parametrize("suffix", ["csv", "jsonl", "parquet"])
def test_a_column_that_repeats_like_ids_needs_the_flag(tmp_path, suffix):
    with pytest.raises(CorpusError, match=r"--data\.person patient.*--data\.person none"):
        units_of(tmp_path / f"a.{suffix}", VISITS)
    assert len(units_of(tmp_path / f"a.{suffix}", VISITS, person="none")) == len(VISITS)


@pytest.mark.parametrize(
    "value",
    [str, lambda number: f"ward {number % 19}", lambda number: f"2026-01-{1 + number % 28:02}", lambda n: n % 30 + 0.5],
    ids=["ids of rows", "categories", "dates", "measures"],
)
def test_other_columns_need_none_even_if_whole_rows_repeat(tmp_path, value):
    records = [each | {"patient": number, "more": value(number)} for number, each in enumerate(VISITS)]
    assert len(units_of(tmp_path / "a.csv", records + records[:30])) == len(VISITS)


@pytest.mark.parametrize(("name", "form"), [("no", "123-45-6{}"), ("no", "2024.1{}"), ("patient", "{}.5")])
def test_ids_may_look_much_like_dates_and_measures(tmp_path, name, form):
    records = [{name: form.format(each["patient"]), "question": each["question"], "answer": "a"} for each in VISITS]
    with pytest.raises(CorpusError, match=f"--data.person {name}"):
        units_of(tmp_path / "a.csv", records)


def test_a_table_is_not_read_as_plain_text_which_would_lose_its_records(tmp_path):
    with pytest.raises(CorpusError, match=r"--data\.format"):
        units_of(tmp_path / "a.csv", VISITS, format="text")


def test_a_hidden_column_of_a_workbook_may_name_persons_too(tmp_path):
    book = openpyxl.Workbook()
    for row in [list(VISITS[0]), *(list(each.values()) for each in VISITS)]:
        book.active.append(row)
    book.save(tmp_path / "shown.xlsx")
    book.active.column_dimensions["A"].hidden = True
    book.save(tmp_path / "hidden.xlsx")
    assert len(read_units(DataSource(str(tmp_path / "shown.xlsx"), person="patient")).all) == 100
    for person in ("", "patient"):
        with pytest.raises(CorpusError, match="unhide"):
            read_units(DataSource(str(tmp_path / "hidden.xlsx"), person=person))
    assert len(read_units(DataSource(str(tmp_path / "hidden.xlsx"), person="none")).all) == len(VISITS)


def test_ids_may_be_bytes(tmp_path):
    visits = [each | {"patient": each["patient"].encode().ljust(16, b"\xff")} for each in VISITS]
    assert len(units_of(tmp_path / "visits.parquet", visits, person="patient")) == 100
    with pytest.raises(CorpusError, match="person patient"):
        units_of(tmp_path / "visits.parquet", visits)
    encrypted = [each | {"patient": each["patient"] * 16} for each in visits]
    assert len(units_of(tmp_path / "visits.parquet", encrypted, person="patient")) == 100


def test_the_sums_of_persons_are_freed_without_the_garbage_collector(bases):
    model = adapted(bases["gpt2"])
    clipper = Clipper("fp32")
    clipper.try_out(model, 32)

    def tensors():
        return sum(type(each) is torch.Tensor for each in gc.get_objects())

    def step():
        clipper.sum(model, [random_rows(3)], [1.0], lambda: None)

    step()
    gc.collect()
    gc.disable()
    try:
        before = tensors()
        step()
        assert tensors() <= before
    finally:
        gc.enable()
