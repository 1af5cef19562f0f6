"""Files as people have them: each gives the right tokens, or is refused with advice that works."""

import gzip
import json
import pickle
import random
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.data.formats.encodings import decode
from fedgpt2.data.formats.open_file import LONGEST
from fedgpt2.data.page_source import Pool
from fedgpt2.errors import CorpusError, UsageError
from tests.data.writers import (
    COMPRESSIONS,
    ENCODINGS,
    FORMATS,
    LINE_ENDS,
    arrow,
    documents_of,
    every_text,
    has_tokens_of,
    json_lines,
    opened,
    parquet,
    save,
    table,
    texts,
    token_file,
)

DOCUMENTS = documents_of(0)
PLAIN = documents_of(0, odd=["café"])


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow(ci=False)) for seed in range(1, 40))])
def test_one_corpus_gives_the_same_tokens_in_every_format_and_variant(tmp_path, monkeypatch, seed):
    draw, documents = random.Random(seed), [*documents_of(seed), *documents_of(~seed, 2, (1500, 3000))]  # noqa: S311
    draw.shuffle(documents)
    monkeypatch.setattr("fedgpt2.data.formats.open_file._BLOCK_BYTES", draw.randrange(500, 5000))  # more ends of blocks
    clean = opened(save(tmp_path / "clean.jsonl", json_lines(documents)), tmp_path)
    assert has_tokens_of(clean, documents)
    for name, write in FORMATS.items():
        variant = draw.choice(LINE_ENDS), draw.choice(ENCODINGS), draw.choice(list(COMPRESSIONS))
        corpus = opened(save(tmp_path / name, write(documents), *variant), tmp_path)
        assert corpus.manifest == clean.manifest, (name, variant)
        assert every_text(corpus.source) == sorted(documents), (name, variant)


def test_files_of_any_formats_in_a_folder_are_one_corpus(tmp_path):
    save(tmp_path / "all" / "1.csv", table(DOCUMENTS[:80]), "\r\n", "utf-16")
    save(tmp_path / "all" / "2" / "a.parquet", parquet(DOCUMENTS[80:190], "body"))
    save(tmp_path / "all" / "2" / "empty.jsonl", "")
    for i, text in enumerate(DOCUMENTS[190:]):
        save(tmp_path / "all" / "3" / f"{i}.md", text + "\n", compression=".gz" * (i % 2))
    expected = opened(save(tmp_path / "a.jsonl", json_lines(DOCUMENTS)), tmp_path)
    assert opened(tmp_path / "all", tmp_path).manifest == expected.manifest


def test_a_folder_of_save_to_disk_is_its_rows(tmp_path):
    for split, rows in (("train", DOCUMENTS[:150]), ("test", DOCUMENTS[150:])):
        save(tmp_path / "a" / split / "data-00000-of-00001.arrow", arrow(rows))
        save(tmp_path / "a" / split / "cache-0123456789abcdef.arrow", arrow(PLAIN))
        for name in ("state.json", "dataset_info.json", "../dataset_dict.json"):
            save(tmp_path / "a" / split / name, '{"description": "some words on the set"}')
    corpus = opened(tmp_path / "a", tmp_path)
    assert has_tokens_of(corpus, DOCUMENTS)
    assert texts(corpus.source, Pool.ASSIGN) == DOCUMENTS[:150]


def test_a_folder_of_nanogpt_is_its_tokens(tmp_path):
    save(tmp_path / "a" / "train.bin", token_file(DOCUMENTS[:150]))
    save(tmp_path / "a" / "val.bin", token_file(DOCUMENTS[150:]))
    save(tmp_path / "a" / "input.txt", "\n".join(DOCUMENTS))
    save(tmp_path / "a" / "prepare.py", "import tiktoken")
    corpus = opened(tmp_path / "a", tmp_path)
    assert has_tokens_of(corpus, DOCUMENTS)
    assert texts(corpus.source, Pool.ASSIGN) == DOCUMENTS[:150]


def test_zstd_may_have_a_window_of_2_gib(tmp_path):
    content = json_lines(DOCUMENTS).encode()
    frame = b"\x28\xb5\x2f\xfd\x00" + bytes([(31 - 10) << 3])  # RFC 8878: no size, and the window's exponent
    last_raw_block = (len(content) << 3 | 1).to_bytes(3, "little")
    assert has_tokens_of(opened(save(tmp_path / "a.zst", frame + last_raw_block + content), tmp_path), DOCUMENTS)


@given(st.lists(st.sampled_from(["a", "é", "\r", "\n", "\ufeff"]), max_size=12), st.lists(st.integers(3, 30)))
def test_line_ends_do_not_depend_on_where_blocks_end(characters, cuts):
    raw = "".join(["a", *characters]).encode()
    ends = sorted({0, *cuts, 99})
    parts = [raw[start:stop] for start, stop in pairwise(ends)]
    assert "".join(decode("a", parts, "utf-8")) == "".join(decode("a", [raw], "utf-8"))


def test_a_tsv_without_quoting_keeps_its_quotes(tmp_path):
    documents = ['"Hello," he said.', '"It never ends', *PLAIN, 'He said "no".', '"Nor does this']
    path = save(tmp_path / "a.tsv", "text\tid\n" + "".join(f"{text}\t{i}\n" for i, text in enumerate(documents)))
    assert every_text(opened(path, tmp_path).source) == sorted(documents)


def test_a_column_may_be_named_by_a_long_title_or_by_its_place(tmp_path):
    title = "What did you see on the way to the mill, if anything?"
    for content, column in ((table(PLAIN, title), title), (table(PLAIN, header=False), "3")):
        assert every_text(opened(save(tmp_path / "a.csv", content), tmp_path, column=column).source) == sorted(PLAIN)


def test_records_without_text_are_counted_and_odd_values_are_read(tmp_path):
    odd = '{"text": null}\n{"id": 1}\n{"text": NaN}\n{"text": " "}\n{"text": 1984}\n{"text": "cut \\ud83d"}\n\ufeff'
    source = opened(save(tmp_path / "a.jsonl", odd + json_lines(DOCUMENTS)), tmp_path).source
    assert every_text(source) == sorted([*DOCUMENTS, "1984", "cut \ufffd"])
    assert sum(source.header.account.left_out.values()) == 4


@pytest.mark.parametrize("first", ["[Chapter 1]", "{Intro}", "Well, then", '"Yes", "no" and', "Dear, text"])
def test_prose_is_not_taken_for_another_format(tmp_path, first):
    source = opened(save(tmp_path / "a.txt", "\n".join([first, *PLAIN])), tmp_path).source
    assert any(text.startswith(first) for text in every_text(source))


def test_a_named_encoding_leaves_files_with_a_byte_order_mark_alone(tmp_path):
    save(tmp_path / "a" / "1.csv", table(PLAIN[:100]), encoding="cp1252")
    save(tmp_path / "a" / "2.csv", table(PLAIN[100:]), encoding="utf-8-sig")
    assert every_text(opened(tmp_path / "a", tmp_path, encoding="windows-1252").source) == sorted(PLAIN)


CHAT = json.dumps({"id": "a1", "title": "a talk of some length", "messages": [{"content": PLAIN[0]}]}) + "\n"
REFUSED = {
    "a.png": (random.Random(0).randbytes(5000), "not text, but binary"),  # noqa: S311
    "tokens.bin": (np.arange(50_000, dtype="<u2").tobytes(), "not text, but binary"),
    "a.pdf": (b"%PDF-1.7\n", "a PDF file"),
    "a.docx": (b"PK\x03\x04", "zip archive"),
    "a.xlsx": (b"PK\x03\x04", "damaged"),
    "lfs.jsonl": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "lfs.parquet": (b"version https://git-lfs.github.com/spec/v1\n", "git lfs pull"),
    "meta.pkl": (pickle.dumps(PLAIN), "Python objects"),
    "cut.arrow": (arrow(PLAIN)[:-99], "not an Arrow file, or damaged"),
    "huge.arrow": (arrow(PLAIN)[:4] + b"\xf8\xff\xff\x7f" + arrow(PLAIN)[8:], "not an Arrow file, or damaged"),
    "keys.csv": ("messages\n\"[{'role': 'user', 'content': 'a', 'k': {(1, 2): 3}}]\"\n", "key that is no string"),
    "cut.bin": (token_file(PLAIN, header=True)[:-100], "tokens that is cut"),
    "cut.jsonl.gz": (gzip.compress(json_lines(PLAIN).encode())[:-3000], "gzip data is damaged"),
    "cut.jsonl.zst": (COMPRESSIONS[".zst"](json_lines(PLAIN).encode())[:-3000], "zstd data is damaged"),
    "cut.parquet": (parquet(PLAIN)[:-9], "not a parquet file, or damaged"),
    "cut.jsonl": (json_lines(PLAIN)[:-9], "line 200 is not JSON"),
    "cut.json": (json.dumps(PLAIN, indent=0)[:-2], "line 201 is not JSON"),
    "chat.jsonl": (CHAT * 300, "no text column, it has id, title, messages"),
    "lists.jsonl": ('{"text": ["a", "b"]}\n' * 3, "text of record 1 is no string"),
    "splits.json": (json.dumps({"train": PLAIN[:150], "test": PLAIN[150:]}), "has the lists train, test"),
    "commas.csv": (table(PLAIN) + "7,today,one, two\n", "line 202 has 4 cells, not 3"),
    "broken.csv": ("text,id\n" + "a text of some length,1\n" * 20 + "two\nlines,2\n", "line 22 has 1 cells, not 2"),
    "escaped.csv": (table(PLAIN) + '7,today,"a \\"b\\" c"\n', "line 202 has wrong quotes"),
    "mixed.txt": ("\n".join(PLAIN).encode() + "appended by PowerShell".encode("utf-16-le") * 99, "binary"),
    "small.txt": ("Too little.", "too small: 12 bytes"),
    "same.jsonl": (json_lines(PLAIN[:5] * 100), "too small: 0 bytes are left"),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REFUSED)
def test_a_refusal_names_file_and_cause_and_leaves_nothing_in_the_cache(tmp_path, name):
    content, said = REFUSED[name]
    with pytest.raises(CorpusError, match=f"{name}.*{said}") as error:
        opened(save(tmp_path / name, content), tmp_path)
    assert "\n" not in str(error.value)
    assert not list(tmp_path.glob(".cache/text/prepared/*"))


@pytest.mark.parametrize(("name", "start"), [("a.jsonl", '{"text": "'), ("a.csv", "id,text\n1,")])
def test_a_line_past_the_limit_is_refused_before_its_end(tmp_path, name, start):
    endless = gzip.compress(start.encode()) + gzip.compress(b"word " * (1 << 20)) * 5 + b"never reached"
    with pytest.raises(CorpusError, match=f"more than {LONGEST:,} characters"):
        opened(save(tmp_path / f"{name}.gz", endless), tmp_path)


@pytest.mark.parametrize("wrong", [{"format": "xml"}, {"encoding": "klingon"}, {"encoding": "base64"}])
def test_an_unknown_format_or_encoding_is_a_usage_error(tmp_path, wrong):
    with pytest.raises(UsageError, match="no such"):
        opened(save(tmp_path / "a.txt", "text"), tmp_path, **wrong)
