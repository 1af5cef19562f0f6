"""Each refusal of a text that gives advice: the advice is followed, and the text then has the right tokens."""

import json
import random
import re
import shlex
import shutil
import tarfile
import zipfile

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.errors import CorpusError, UsageError
from tests.data.hub import LoopbackHub
from tests.data.writers import arrow, documents_of, has_tokens_of, json_lines, lines, opened, parquet, save, table
from tests.support.platforms import TAR_FILTER

PLAIN = documents_of(0, odd=["café"])
END = "<|endoftext|>"
JOINED = END.join(PLAIN)


def follow(error, place=slice(None)):
    """Return the settings that an error's advice names, with their values; of one setting, the first."""
    named = re.findall(r"--data\.(\w+) ('[^']+'|\S+?(?=,? |$))", str(error.value))[place]
    return {name: shlex.split(value)[0] for name, value in reversed(named)}


def refusal(source, cache, said, **settings):
    with pytest.raises(CorpusError, match=said) as error:
        opened(source, cache, **settings)
    return error


def in_language(sentences):
    draw = random.Random(0)  # noqa: S311
    return [f"{' '.join(draw.choices(sentences, k=6))} {i}" for i in range(500)]


RUSSIAN = in_language(["Старый мельник шёл по дороге к реке.", "Зимой в доме всегда горела лампа.", "Коза ждала его."])  # noqa: RUF001
JAPANESE = in_language(["吾輩は猫である。", "名前はまだ無い。", "どこで生れたかとんと見当がつかぬ。"])
POLISH = in_language(
    ["Młynarz szedł drogą nad rzekę.", "Zimą w domu świeciła się lampa.", "Koza już czekała, bo padał śnieg."]
)
TURKISH = in_language(["Bir varmış, bir yokmuş.", "Küçük bir köyde yaşlı bir değirmenci yaşarmış."])  # noqa: RUF001
LATE = ["x " * 35_000 + "x", *PLAIN]
RAGGED = ["\n".join("and then, " * i + text[:60] + "." for i in range(1, 6)) for text in PLAIN[:50]]
CODE = ['{"a": 1} is an object.', *PLAIN]
ROWS = [{"abstract": text[:40], "article": text} for text in PLAIN]

# file name -> its content, the cause, and its documents
BY_A_FLAG = {
    "cp1252.csv": (table(PLAIN).encode("cp1252"), "not UTF-8 text", PLAIN),
    "late.txt": (END.join(LATE).encode("cp1252"), r"byte 70\d\d\d", LATE),
    "list.txt": ("id,text\n" + f"\n{END}".join(["", *PLAIN]), "line 3 has 1 cells", ["id,text", *PLAIN]),
    "code.txt": (END.join(CODE), "line 1 is not JSON", CODE),
    "prose.jsonl": (JOINED, "line 1 is not JSON", PLAIN),
    "two.json": (json.dumps(ROWS), "text in abstract, article", PLAIN),
    "two.parquet": (pa.Table.from_pylist(ROWS), "text in abstract, article", PLAIN),
    "ragged.csv": (f"\n{END}".join(RAGGED), "no table", RAGGED),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_A_FLAG)
def test_the_flag_that_is_advised_reads_the_file(tmp_path, name):
    content, said, documents = BY_A_FLAG[name]
    path = tmp_path / name
    pq.write_table(content, path) if isinstance(content, pa.Table) else save(path, content)
    advised = follow(refusal(path, tmp_path, said))
    assert has_tokens_of(opened(path, tmp_path, **advised), documents)


@pytest.mark.parametrize(
    ("encoding", "documents"),
    [("cp1251", RUSSIAN), ("cp1250", POLISH), ("cp1254", TURKISH), ("shift_jis", JAPANESE), ("utf-16-be", RUSSIAN)],
)
def test_another_encoding_is_never_guessed_but_read_once_it_is_named(tmp_path, encoding, documents):
    path = save(tmp_path / "a.txt", END.join(documents), encoding=encoding)
    refusal(path, tmp_path, r"--data\.encoding")
    assert has_tokens_of(opened(path, tmp_path, encoding=encoding), documents)


@pytest.mark.slow
def test_two_columns_become_question_and_answer_as_advised(tmp_path):
    path = save(tmp_path / "a.json", json.dumps(ROWS))
    advised = follow(refusal(path, tmp_path, "question and answer"), slice(-1, None))
    assert has_tokens_of(opened(path, tmp_path, **advised), [f"User: {t[:40]}\n\nAssistant: {t}" for t in PLAIN])


@pytest.mark.parametrize(
    ("name", "write"), [("a.jsonl", json_lines), ("a.csv", table), ("a.parquet", parquet), ("a.arrow", arrow)]
)
def test_a_wrong_column_gets_the_right_one(tmp_path, name, write):
    path = save(tmp_path / name, write(PLAIN))
    advised = follow(refusal(path, tmp_path, "no text column Story", column="Story"), slice(1))
    assert has_tokens_of(opened(path, tmp_path, **advised), PLAIN)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.dat", random.Random(0).randbytes(5000)),  # noqa: S311
        ("a.bin", np.arange(50_000, dtype="<u2").tobytes()),
        ("a.parquet", parquet(range(200), "number")),
    ],
    ids=["random", "other tokens", "numbers"],
)
def test_no_flag_is_advised_where_none_helps(tmp_path, name, content):
    assert not follow(refusal(save(tmp_path / name, content), tmp_path, name))


def test_a_file_that_is_not_text_is_refused_before_any_is_read_and_the_advice_leaves_it_out(tmp_path):
    save(tmp_path / "all" / "a" / "1.jsonl", json_lines(PLAIN))
    for i in range(3):
        save(tmp_path / "all" / f"{i}.json", '{"about": "the set"}')
    with save(tmp_path / "all" / "z.bin", b"").open("wb") as file:
        file.truncate(1 << 40)  # sparse; to read it would take hours
    advised = follow(refusal(tmp_path / "all", tmp_path, r"z\.bin: not text"))
    assert has_tokens_of(opened(advised["source"], tmp_path), PLAIN)


def without_line(content, error):
    rows = content.splitlines(keepends=True)
    del rows[int(re.search(r"(?:line|record) (\d+)", str(error.value))[1]) - 1]
    return "".join(rows)


QUOTED = 'a "b" c'
TURNS = [{"role": role, "content": text} for text in PLAIN for role in ("user", "assistant")]
EXCHANGES = [f"User: {text}\n\nAssistant: {text}" for text in PLAIN]
CHATS = [{"messages": TURNS[i : i + 2]} for i in range(0, len(TURNS), 2)]
IMAGE = {"messages": [{"role": "user", "content": [{"type": "image"}]}]}

# file name -> its content, the advice, the content after it is followed, and the documents
BY_AN_EDIT = {
    "cut.jsonl": (json_lines(PLAIN)[:-9], "remove it", without_line, PLAIN[:-1]),
    "image.jsonl": (lines([*CHATS[:9], IMAGE, *CHATS[9:]]), "remove it", without_line, EXCHANGES),
    "among.jsonl": (lines([*TURNS, "end"]), "remove them", lambda *_: lines(TURNS), EXCHANGES),
    "cut.json": (json.dumps(PLAIN)[:-1], "mend it", lambda content, _: f"{content}]", PLAIN),
    "lists.jsonl": (json_lines([[text] for text in PLAIN]), "one string", lambda *_: json_lines(PLAIN), PLAIN),
    "commas.csv": (
        table(PLAIN) + "7,today,one, two\n",
        "into double quotes",
        lambda content, _: content.replace("one, two", '"one, two"'),
        [*PLAIN, "one, two"],
    ),
    "escaped.csv": (
        table(PLAIN) + '7,today,"a \\"b\\" c"\n',
        'as ""',
        lambda content, _: content.replace('\\"', '""'),
        [*PLAIN, QUOTED],
    ),
    "small.jsonl": (json_lines(["Too few."]), "at least 400", lambda *_: json_lines(PLAIN[:30]), PLAIN[:30]),
    "same.jsonl": (json_lines(PLAIN[:5] * 100), "more text", lambda *_: json_lines(PLAIN), PLAIN),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", BY_AN_EDIT)
def test_the_edit_that_is_advised_mends_the_file(tmp_path, name):
    content, advice, edit, documents = BY_AN_EDIT[name]
    error = refusal(path := save(tmp_path / name, content), tmp_path, advice)
    assert has_tokens_of(opened(save(path, edit(content, error)), tmp_path), documents)


def test_lists_are_saved_each_in_a_file(tmp_path):
    splits = {"train": PLAIN[:150], "test": PLAIN[150:]}
    refusal(save(tmp_path / "a.json", json.dumps(splits)), tmp_path, "each in a file")
    for name, documents in splits.items():
        save(tmp_path / "a" / f"{name}.json", json.dumps(documents))
    assert has_tokens_of(opened(tmp_path / "a", tmp_path), PLAIN)


def test_archives_are_unpacked(tmp_path):
    content = json_lines(PLAIN).encode()
    with zipfile.ZipFile(tmp_path / "a.zip", "w") as zipped, tarfile.open(tmp_path / "a.tar.gz", "w:gz") as tar:
        zipped.writestr("a.jsonl", content)
        tar.add(save(tmp_path / "a.jsonl", content), "a.jsonl")
    for name in ("a.zip", "a.tar.gz"):
        refusal(tmp_path / name, tmp_path, "unpack it")
        shutil.unpack_archive(tmp_path / name, tmp_path / name[2:], **TAR_FILTER if "tar" in name else {})
        assert has_tokens_of(opened(tmp_path / name[2:], tmp_path), PLAIN)


def test_records_past_the_limit_are_written_shorter(tmp_path, monkeypatch):
    for module in ("open_file", "json_values"):
        monkeypatch.setattr(f"fedgpt2.data.formats.{module}.LONGEST", 5000)
    refusal(save(tmp_path / "a.jsonl", json_lines([JOINED * 2])), tmp_path, "divide it")
    refusal(
        save(tmp_path / "a.json", json.dumps({"data": PLAIN * 2})), tmp_path, "list of shorter records, or JSON Lines"
    )
    assert has_tokens_of(opened(save(tmp_path / "a.jsonl", json_lines(PLAIN)), tmp_path), PLAIN)
    assert has_tokens_of(opened(save(tmp_path / "a.json", json.dumps(PLAIN)), tmp_path), PLAIN)


def test_a_wrong_held_out_glob_gets_an_example(tmp_path):
    save(tmp_path / "a" / "1.jsonl", json_lines(PLAIN[:150]))
    save(tmp_path / "a" / "b" / "2.jsonl", json_lines(PLAIN[150:]))
    with pytest.raises(UsageError, match="none of the files") as error:
        opened(tmp_path / "a", tmp_path, held_out="a/b/2.jsonl")
    assert has_tokens_of(opened(tmp_path / "a", tmp_path, held_out=str(error.value).split()[-1]), PLAIN)


def test_a_dataset_with_subsets_asks_for_one(serve, tmp_path):
    subsets = {"raw": PLAIN, "tidy": [text.upper() for text in PLAIN]}
    files = {f"{name}/train-0.parquet": parquet(rows[:150]) for name, rows in subsets.items()}
    files |= {f"{name}/test-0.parquet": parquet(rows[150:]) for name, rows in subsets.items()}
    hub = serve(LoopbackHub("a/b", "c" * 40, files))
    advised = follow(refusal("hf://datasets/a/b", tmp_path, "2 subsets.*raw, tidy"))
    assert hub.sent == 0
    assert has_tokens_of(opened(advised["source"], tmp_path), PLAIN)


def test_a_dataset_is_named_as_advised(serve, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    serve(LoopbackHub("a/b", "c" * 40, {"README.md": b"# b", "b.py": b"import datasets"}))
    on_hub = str(refusal("a/b", tmp_path, "on the hub").value).split()[-1]
    converted = str(refusal(on_hub, tmp_path, "its conversion").value).split()[-1]
    serve(LoopbackHub("a/b", "d" * 40, {"default/train/0.parquet": parquet(PLAIN)}, branch="refs/convert/parquet"))
    assert has_tokens_of(opened(converted, tmp_path), PLAIN)
