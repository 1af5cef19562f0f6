"""Save a list of documents in every format and variant, as programs and spreadsheets do."""

import bz2
import csv
import gzip
import io
import json
import lzma
import random
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from fedgpt2.batch import Batch
from fedgpt2.config import Data
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.sources import divide, open_source
from fedgpt2.model.chat.template import PLAIN
from fedgpt2.model.tokenizer.gpt2 import EOT, load

WORDS = ["the", "a", "mill", "river", "goat", "baker", "lamp", "road", "winter", "carries", "finds", "slowly", "under"]
ODD = ['"quoted"', "a,b", "x;y", "a\tb", "one\nbreak", "two\n\nbreaks", "back\\slash", "café", "猫", "🐐", "{", "'"]


def documents_of(seed, count=200, words=(20, 120), odd=ODD):
    """Different documents, with all that needs quoting or escaping."""
    draw = random.Random(seed)  # noqa: S311
    return [
        f"{' '.join(draw.choices([*WORDS * 3, *odd], k=draw.randint(*words)))} number {seed}-{i}." for i in range(count)
    ]


def records(documents, column="text"):
    return [{"id": i, "date": "2020-01-01", column: text} for i, text in enumerate(documents)]


def lines(values):
    return "".join(json.dumps(value) + "\n" for value in values)


def table(documents, column="text", *, header=True, alone=False, **dialect):
    rows = [[text] for text in documents] if alone else [record.values() for record in records(documents)]
    out = io.StringIO()
    csv.writer(out, lineterminator="\n", **dialect).writerows(
        [[column] if alone else ["id", "date", column]] * header + [*map(list, rows)]
    )
    return out.getvalue()


def json_lines(documents, column="text", **options):
    return "".join(json.dumps(record, **options) + "\n" for record in records(documents, column))


def parquet(documents, column="text", kind=None, **options):
    out = io.BytesIO()
    pq.write_table(pa.table({"id": range(len(documents)), column: pa.array(documents, kind)}), out, **options)
    return out.getvalue()


def arrow(documents, new=pa.ipc.new_stream):
    out, rows = io.BytesIO(), pa.Table.from_pylist(records(documents))
    with new(out, rows.schema) as writer:
        writer.write_table(rows, max_chunksize=70)
    return out.getvalue()


def token_file(documents, *, header=False):
    """As nanoGPT writes it; with the header, as llm.c does."""
    ids = [token for text in documents for token in (EOT, *load().encode_ordinary(text))]
    return np.array([20240520, 1, len(ids), *[0] * 253] * header, "<i4").tobytes() + np.array(ids, "<u2").tobytes()


# file name -> function of the documents that returns the file's text, or its bytes
FORMATS = {
    "lines.txt": lambda documents: "".join(f"{text}\n<|endoftext|>\n" for text in documents),
    "before.txt": lambda documents: "".join(f"<|endoftext|>{text}" for text in documents),
    "a.jsonl": json_lines,
    "raw.ndjson": partial(json_lines, column="body", ensure_ascii=False),
    "jsonl.txt": json_lines,
    "jsonl.json": json_lines,
    "strings.jsonl": lambda documents: "\n\n".join(map(json.dumps, documents)),
    "marked.jsonl": lambda documents: json_lines([f"{text}<|endoftext|>" for text in documents]),
    "windows.jsonl": lambda documents: json_lines([text.replace("\n", "\r\n") for text in documents]),
    "list.json": lambda documents: json.dumps(records(documents)),
    "list.jsonl": lambda documents: json.dumps(records(documents, "Story"), indent=2),
    "strings.json": json.dumps,
    "pretty.json": partial(json_lines, indent=1),
    "wrapped.json": lambda documents: json.dumps({"version": 1, "data": records(documents)}),
    "columns.json": lambda documents: json.dumps({"id": list(range(len(documents))), "body": documents}),
    "pandas.json": lambda documents: json.dumps({"text": dict(enumerate(documents))}),
    "index.json": lambda documents: json.dumps(dict(enumerate(records(documents)))),
    "split.json": lambda documents: json.dumps({"columns": ["text"], "data": [[text] for text in documents]}),
    "a.csv": table,
    "quoted.csv": partial(table, column="Body text", quoting=csv.QUOTE_ALL),
    "semicolon.csv": lambda documents: "sep=;\n" + table(documents, delimiter=";"),
    "title.csv": lambda documents: "My stories,,\n,,\n" + table(documents, "body"),
    "headless.csv": partial(table, header=False),
    "alone.csv": partial(table, alone=True),
    "joined.csv": lambda documents: table(documents[:50]) + table(documents[50:]),
    "csv.txt": table,
    "a.tsv": partial(table, delimiter="\t"),
    "excel.txt": partial(table, column="body", delimiter="\t"),
    "a.parquet": parquet,
    "small.parquet": partial(parquet, column="body", row_group_size=3),
    "large.pq": partial(parquet, kind=pa.large_string()),
    "codes.parquet": partial(parquet, kind=pa.dictionary(pa.int32(), pa.string())),
    "parquet": parquet,
    "a.arrow": arrow,
    "a.feather": partial(arrow, new=pa.ipc.new_file),
    "nano.bin": token_file,
    "llmc.bin": partial(token_file, header=True),
}
LINE_ENDS = ("\n", "\r\n", "\r", "\r\r\n")
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-32")
COMPRESSIONS = {
    "": bytes,
    ".gz": partial(gzip.compress, compresslevel=1),
    ".zst": lambda raw: b"".join(pa.compress(part, "zstd", asbytes=True) for part in (raw[:999], raw[999:])),
    ".xz": partial(lzma.compress, preset=0),
    ".bz2": partial(bz2.compress, compresslevel=1),
}


def save(path, content, line_end="\n", encoding="utf-8", compression=""):
    raw = content if isinstance(content, bytes) else content.replace("\n", line_end).encode(encoding)
    path = path.with_name(path.name + compression)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(COMPRESSIONS[compression](raw))
    return path


def config_of(path, cache, **settings):
    return Data(source=str(path), cache=str(cache / ".cache"), **settings)


def opened(path, cache, seq_len=32, template=PLAIN, **settings):
    config = config_of(path, cache, **settings)
    return divide(open_source(config, template=template), config, seq_len, seed=1, shuffled=False, longest=4096)


def chats_in(path, cache, **settings):
    files = Files.of(config_of(path, cache, **settings), lambda _share: None)
    return list(read_chats(files.by(Rules(template=PLAIN))))


def texts(source, *pools):
    """The documents of pools that follow each other in a source of scheme 2."""
    pages = ("\0".join(source.documents(pool, page)) for pool in pools for page in range(source.pools[pool]))
    return "".join(pages).split("\0")[1:]


def tokens_of(corpus, pools=Pool):
    return np.concatenate([corpus.tokens(pool, page) for pool in pools for page in range(corpus.manifest.pools[pool])])


def has_tokens_of(corpus, documents):
    """Whether the pools have the tokens of just these documents: packed, or each after an end-of-text token."""
    tokens = tokens_of(corpus)
    if corpus.manifest.packed:
        batch = Batch.from_marked(tokens)
        read = [part.tolist() for part in np.split(batch.tokens, np.flatnonzero(batch.starts)) if any(part != EOT)]
    else:
        read = [part[1:].tolist() for part in np.split(tokens, np.flatnonzero(tokens == EOT))[1:]]
    return sorted(read) == sorted(map(load().encode_ordinary, documents))


def every_text(source):
    return sorted(texts(source, *Pool))
