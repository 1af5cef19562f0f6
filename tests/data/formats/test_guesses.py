"""A guess never changes the text in silence: the tokens are those of the user's documents, or a notice says why not."""

import random

import numpy as np
import pytest

from fedgpt2.cli.main import main
from fedgpt2.data.files.held_out_names import Split, splits_of
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import notices
from fedgpt2.errors import CorpusError, UnreadableTextError
from fedgpt2.model.tokenizer.gpt2 import EOT, load
from tests.data.writers import (
    arrow,
    documents_of,
    has_tokens_of,
    json_lines,
    opened,
    parquet,
    save,
    table,
    texts,
    tokens_of,
)

DOCUMENTS = documents_of(0, odd=["café"])
BOOK = "\n\n".join(documents_of(2, 1100))  # 0.46 MB
HELD_OUT = (Pool.SCORE, Pool.REPORT)


def told(corpus):
    return "\n".join(notices(corpus.source))


@pytest.mark.slow
@pytest.mark.parametrize("longest", [16_000_000, 5000])
def test_a_book_goes_on_across_pages_and_gives_its_end_as_held_out_text(tmp_path, monkeypatch, longest):
    monkeypatch.setattr("fedgpt2.data.formats.plain_text.LONGEST", longest)  # a longer one is never in memory
    monkeypatch.setattr("fedgpt2.data.formats.open_file._BLOCK_BYTES", 3001)
    corpus = opened(save(tmp_path / "a.txt", f"\n{BOOK}\n", "\r\n"), tmp_path, seq_len=1024)
    tokens = tokens_of(corpus)
    assert tokens[tokens != EOT].tolist() == load().encode_ordinary(BOOK)
    assert np.flatnonzero(tokens == EOT).tolist() == [0, len(tokens_of(corpus, [Pool.ASSIGN]))]
    assert corpus.manifest.seq_len >= 512
    assert f"{len(texts(corpus.source, *HELD_OUT)[0].encode()) + 1:,} bytes" in told(corpus)


def test_documents_longer_than_the_memory_holds_end_at_their_separators(tmp_path, monkeypatch):
    documents = [DOCUMENTS[0], BOOK[:99_000].strip(), *DOCUMENTS[1:], BOOK[99_000:].strip()]
    path = save(tmp_path / "a.txt", " \n<|endoftext|>\n".join(documents))
    save(tmp_path / "a" / "test.jsonl", json_lines(held_out := documents_of(1, 60)))
    path.rename(tmp_path / "a" / "train.txt")
    monkeypatch.setattr("fedgpt2.data.formats.plain_text.LONGEST", 5000)
    monkeypatch.setattr("fedgpt2.data.formats.open_file._BLOCK_BYTES", 1009)
    assert has_tokens_of(opened(tmp_path / "a", tmp_path), documents + held_out)


def test_cuts_that_the_user_asks_for_are_counted(tmp_path):
    corpus = opened(f"text:{save(tmp_path / 'a.txt', BOOK)}", tmp_path)
    account = corpus.source.header.account
    assert f"{account.trained + account.held_out + sum(account.left_out.values())} pieces" in told(corpus)


def test_the_last_documents_that_scheme_1_cannot_use_are_counted(tmp_path):
    for i in range(165):
        save(tmp_path / "a" / f"{i:03}.txt", BOOK[1500 * i :][:1500])
    corpus = opened(tmp_path / "a", tmp_path)
    assert corpus.manifest.scheme == 1
    assert "5 left out" in told(corpus)


def test_stories_are_all_trained_on_whatever_their_titles(tmp_path):
    titles = ["A Valid Excuse", "The Night Train", "The Test of Time", "Val and the Goat"]
    stories = [" ".join(documents_of(i, 70)) for i in range(4)]
    for title, story in zip(titles, stories, strict=True):
        save(tmp_path / "a" / f"{title}.txt", story)
    corpus = opened(tmp_path / "a", tmp_path)
    trained, ends = texts(corpus.source, Pool.ASSIGN), texts(corpus.source, *HELD_OUT)
    assert [start + end for start, end in zip(trained, ends, strict=True)] == stories
    assert all(len(start) > 5 * len(end) for start, end in zip(trained, ends, strict=True))
    assert "The Test of Time.txt" in told(corpus)


@pytest.mark.parametrize(
    ("paths", "held_out"),
    [
        (["night-train.txt", "the-test-of-time.txt", "val-and-the-goat.txt"], []),
        (["Winter.txt", "The Turing Test.txt"], []),
        (["TinyStoriesV2-GPT4-train.txt", "TinyStoriesV2-GPT4-valid.txt"], [1]),
        (["train_sft-0.parquet", "test_sft-0.parquet", "test_gen-0.parquet"], [1, 2]),
        (["my train set.csv", "my test set.csv"], [1]),
    ],
)
def test_a_word_of_a_title_names_no_split(paths, held_out):
    assert [i for i, split in enumerate(splits_of(paths)) if split is not Split.TRAIN] == held_out


def test_a_held_out_file_is_named_with_its_size_and_the_flag_overrides_it(tmp_path):
    parts = {"a": DOCUMENTS[:100], "b": DOCUMENTS[100:150], "test": DOCUMENTS[150:]}
    for name, documents in parts.items():
        save(tmp_path / "a" / f"{name}.jsonl", json_lines(documents))
    size = sum(len(text.encode()) + 1 for text in parts["test"])
    assert f"test.jsonl ({size:,} bytes); --data.held_out" in told(opened(tmp_path / "a", tmp_path))
    assert texts(opened(tmp_path / "a", tmp_path, held_out="b*").source, Pool.ASSIGN) == parts["a"] + parts["test"]
    trained = {*texts(opened(tmp_path / "a", tmp_path, held_out="none").source, Pool.ASSIGN)}
    assert all(len(trained & {*documents}) > len(documents) / 2 for documents in parts.values())


@pytest.mark.parametrize("first", [10, 300])
def test_joined_files_may_have_their_text_under_other_keys(tmp_path, first):
    documents = documents_of(1, 400)
    path = save(tmp_path / "a.jsonl", json_lines(documents[:first]) + json_lines(documents[first:], "content"))
    assert has_tokens_of(opened(path, tmp_path), documents)


def test_a_key_that_only_late_records_have_is_named(tmp_path):
    path = save(tmp_path / "a.jsonl", json_lines(DOCUMENTS * 2) + json_lines(DOCUMENTS[:77], "story"))
    assert "story (77 values); --data.column" in told(opened(path, tmp_path))


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", json_lines),
        ("a.csv", table),
        ("a.arrow", arrow),
        ("a.parquet", parquet),
        ("groups.parquet", lambda documents: parquet(documents, row_group_size=30)),
    ],
)
def test_columns_that_are_not_read_are_named(tmp_path, name, content):
    said = told(opened(save(tmp_path / name, content(documents_of(4, 600))), tmp_path))
    assert "id (600 values)" in said
    assert "--data.column" in said


@pytest.mark.parametrize(
    ("clauses", "between"),
    [
        (["吾輩は猫である", "名前はまだ無い", "どこで生れたかとんと見当がつかぬ"], ","),
        (["白日依山尽", "黄河入海流", "欲穷千里目", "更上一层楼"], ","),
        (["白日依山尽", "黄河入海流", "欲穷千里目", "更上一层楼"], "\t"),
        (["แมวนอนอยู่ที่บ้าน", "วันนี้อากาศดีมาก", "เราไปโรงเรียนด้วยกัน"], ";"),
        (["The mill stood still", "the goat came home", "and winter fell"], ", "),
    ],
    ids=["Japanese", "Chinese", "tabs", "Thai", "English"],
)
def test_prose_in_any_script_is_no_table(tmp_path, clauses, between):
    draw = random.Random(0)  # noqa: S311
    text = "\n".join(between.join(draw.choices(clauses, k=3)) for _ in range(1200))
    source = opened(save(tmp_path / "a.txt", text), tmp_path).source
    assert "".join(texts(source, *Pool)) == text


def test_a_table_that_is_guessed_names_the_flag_for_whole_lines(tmp_path):
    path = save(tmp_path / "a.txt", table(DOCUMENTS))
    assert "200 lines" in told(opened(path, tmp_path))
    assert "--data.format text" in told(opened(path, tmp_path))
    assert "".join(texts(opened(path, tmp_path, format="text").source, *Pool)) == table(DOCUMENTS).strip()


@pytest.mark.parametrize("place", [0, 199])
def test_a_stray_byte_is_refused_with_its_place(tmp_path, place):
    def with_word(word):
        return [f"{text} {word}" if i == place else text for i, text in enumerate(DOCUMENTS)]

    path = save(tmp_path / "a.txt", "<|endoftext|>".join(with_word("n#")).encode().replace(b"#", b"\xe9"))
    with pytest.raises(UnreadableTextError, match=r"byte \d+.*--data\.encoding cp1252"):
        opened(path, tmp_path)


@pytest.mark.slow
def test_runs_and_caches_inside_the_folder_of_the_text_are_no_text(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(save(tmp_path / "a" / "a.jsonl", json_lines(DOCUMENTS)).parent)
    flags = "simulate --miners 1 --model.preset 1x1x2x16 --data.windows 2 --run.eval_windows 2 --run.threads 1"
    flags += " --ranking.rule off --data.source . --data.cache cache"
    for rounds in (1, 2):
        assert main([*flags.split(), "--run.dir", "runs/first", "--rounds", str(rounds)]) == 0
    assert "runs/first/" in "".join(capsys.readouterr())
    for source in (".", "**/*"):
        assert has_tokens_of(opened(source, tmp_path), DOCUMENTS)
    with pytest.raises(CorpusError, match=r"--run\.dir"):
        opened("runs/first", tmp_path)
    assert main([*flags.split(), "--run.dir", ".", "--rounds", "1"]) == 2
    assert "--run.dir" in capsys.readouterr().err
