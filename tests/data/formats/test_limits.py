"""Large, deep and numerous files are read in bounded memory and time, or refused in one line that names the cause."""

import io
import json
import struct

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.config import DataSource
from fedgpt2.config.toml_file import read_toml
from fedgpt2.data.formats import arrow_batches, delimited, format_of
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UnreadableTextError, UsageError
from fedgpt2.model.chat import render
from fedgpt2.model.chat.template import typed_variables
from fedgpt2.system.launch.child import Child
from tests.data.formats.test_records import GOOD, Q, chat, file_of, say

ROWS = 100
LONG = "the cat sat. " * 80_000  # 1 MB


def as_parquet(column, **options):
    written = io.BytesIO()
    pq.write_table(pa.table({"text": column}), written, compression="zstd", **options)
    return file_of(written.getvalue(), "a.parquet")


def arrow_bytes(column, compression="zstd", **options):
    table = pa.table({"text": column})
    written = io.BytesIO()
    chosen = pa.ipc.IpcWriteOptions(compression=compression, **options)
    with pa.ipc.new_stream(written, table.schema, options=chosen) as writer:
        writer.write_table(table)
    return written.getvalue()


def repeated(text):
    return pa.DictionaryArray.from_arrays(pa.array([0] * ROWS, pa.int32()), pa.array([text]))


@pytest.mark.slow
@pytest.mark.parametrize(
    "written",
    [
        pytest.param(lambda: as_parquet(repeated(LONG), store_schema=False), id="parquet"),
        pytest.param(lambda: as_parquet(repeated(LONG)), id="parquet-dictionary"),
        pytest.param(lambda: file_of(arrow_bytes(repeated(LONG)), "a.arrow"), id="arrow-dictionary"),
    ],
)
def test_a_text_that_many_rows_share_is_decoded_in_small_batches(written):
    file = written()
    sizes = [sum(map(len, batch)) for batch in format_of(file).read(file)]
    assert sum(sizes) == ROWS * len(LONG)
    assert max(sizes) < 20 * len(LONG)


TEXTS = pa.array(["", None, "x" * 1000, "y" * 5000])


@pytest.mark.parametrize(
    "column",
    [
        TEXTS,
        TEXTS.cast(pa.large_binary()),
        TEXTS.cast(pa.string_view()),
        TEXTS.dictionary_encode(),
        pa.RunEndEncodedArray.from_arrays([2, 3, 4], TEXTS[1:]),
        pa.StructArray.from_arrays([TEXTS], ["content"]),
        pa.ListArray.from_arrays(range(5), TEXTS.dictionary_encode()),
        pa.ListViewArray.from_arrays([0, 0, 2, 3], [0, 2, 1, 1], TEXTS),
        pa.FixedSizeListArray.from_arrays(TEXTS, 1),
        pa.MapArray.from_arrays(range(5), list("abcd"), TEXTS),
    ],
    ids=lambda column: str(column.type),
)
def test_the_limit_of_a_row_counts_its_decoded_text_in_any_type(column, monkeypatch):
    monkeypatch.setattr(arrow_batches, "_MAX_ROW", 2000)
    batch = pa.record_batch({"text": column})
    file = file_of("", "a.arrow")

    assert sum(map(len, arrow_batches.small_parts(file, [batch.slice(1, 2)]))) == 2
    with pytest.raises(UnreadableTextError, match="limit"):
        list(arrow_batches.small_parts(file, [batch.slice(3)]))


@pytest.mark.parametrize("options", [{}, {"use_legacy_format": True}, {"compression": "lz4"}])
@pytest.mark.parametrize("column", [pa.array([LONG]), repeated(LONG)[:1]], ids=["plain", "dictionary"])
def test_an_arrow_batch_is_measured_before_it_is_decompressed(column, options):
    content = arrow_bytes(column, **options)
    file = file_of(content, "a.arrow")
    assert list(format_of(file).read(file)) == [[LONG]]

    file = file_of(content.replace(struct.pack("<q", len(LONG)), struct.pack("<q", 10**15)), "a.arrow")
    with pytest.raises(UnreadableTextError, match=r"1000\.0 TB of memory.*limit"):
        list(format_of(file).read(file))


def test_the_limit_holds_for_a_csv_row_of_many_lines(monkeypatch):
    monkeypatch.setattr(delimited, "LONGEST", 100)
    cell = '"' + "a line of text\n" * 4 + '"'
    file = file_of(f"question,answer\nWhy?,So.\n{cell},{cell}\n", "a.csv")
    with pytest.raises(UnreadableTextError, match="the row that begins in line 3 has more than"):
        list(format_of(file).read(file))


def test_a_lack_of_memory_is_not_taken_for_damage(tmp_path, monkeypatch):
    def fail(*_arguments, **_options):
        raise pa.ArrowMemoryError("malloc failed")

    pq.write_table(pa.table({"text": ["a"]}), tmp_path / "a.parquet")
    monkeypatch.setattr(pq.ParquetFile, "iter_batches", fail)
    with pytest.raises(CorpusError, match=r"a\.parquet: .*limit of memory"):
        open_source(DataSource(source=str(tmp_path / "a.parquet"), cache=str(tmp_path / "cache")))


def with_deep_call(folder, depth):
    call = {"function": {"name": "f", "arguments": "DEEP"}}
    records = [chat(say("user", f"question {number}"), GOOD) for number in range(20)]
    text = "".join(json.dumps(each) + "\n" for each in [*records, chat(Q, say("assistant", "", tool_calls=[call]))])
    (folder / "a.jsonl").write_text(text.replace('"DEEP"', '{"a":' * depth + '"x"' + "}" * depth))
    return DataSource(source=str(folder / "a.jsonl"), cache=str(folder / "cache"))


@pytest.mark.slow
def test_deeply_nested_arguments_are_read(tmp_path):
    account = open_source(with_deep_call(tmp_path, 400)).header.account
    assert account.trained + account.held_out == 21


def test_a_value_that_exhausts_the_stack_after_parsing_is_refused_with_its_file(tmp_path, monkeypatch):
    def endless(*arguments):
        return endless(*arguments)

    # Which depths the parser manages and later code does not depends on the version of Python.
    monkeypatch.setattr("fedgpt2.data.preparation.rendering.transcribe", endless)
    with pytest.raises(UnreadableTextError, match=r"a\.jsonl: .*nested"):
        open_source(with_deep_call(tmp_path, 3))


@pytest.mark.parametrize(
    "text",
    [
        ".".join("a" * 400_000) + " = 1",
        "[" + " . ".join(['"a b"'] * 3000) + "]",
        "x = {" + ".".join("a" * 3000) + " = 1}",
        "x = " + "{a.a.a.a.a.a.a.a.a.a = " * 120 + "1" + "}" * 120,
        "rounds = " + "[" * 200 + "]" * 200,
    ],
    ids=["key", "heading", "inline", "mixed", "list"],
)
def test_deep_settings_are_refused(tmp_path, text):
    (tmp_path / "a.toml").write_text(text)
    with pytest.raises(UsageError, match=r"a\.toml: .*levels deep"):
        read_toml(tmp_path / "a.toml", "a.toml")


def test_deep_variables_of_a_template_are_refused():
    with pytest.raises(UsageError, match="--chat_template_kwargs"):
        typed_variables('{"a":' * 50_000 + "1" + "}" * 50_000)


def test_many_full_stops_in_a_value_are_no_key(tmp_path):
    (tmp_path / "a.toml").write_text(f'prompt = "{"No. " * 100}"')
    assert read_toml(tmp_path / "a.toml", "a.toml") == {"prompt": "No. " * 100}


@pytest.mark.slow
def test_the_files_of_a_folder_share_one_process_which_then_ends(tmp_path, monkeypatch):
    started = []

    def start(*arguments, **options):
        started.append(Child(*arguments, **options))
        return started[-1]

    monkeypatch.setattr(render, "Child", start)
    (tmp_path / "chats").mkdir()
    for number in range(30):
        question = say("user", f"{number} {tmp_path.name} {LONG[:2000]}")
        (tmp_path / "chats" / f"{number}.jsonl").write_text(json.dumps(chat(question, GOOD)) + "\n")

    source = open_source(DataSource(source=str(tmp_path / "chats"), cache=str(tmp_path / "cache")))

    assert sum(source.header.account.readings.values()) == 30
    assert [child.process.returncode is not None for child in started] == [True]
