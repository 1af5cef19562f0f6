"""Which scheme a text gets, what is held out, and that every document is accounted for."""

import errno
import hashlib
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.files.held_out_names import Split, splits_of
from fedgpt2.data.formats.running_text import document_spans
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool, pool_of
from fedgpt2.data.reading_report import COPIES
from fedgpt2.data.slot_assignment import verify
from fedgpt2.data.sources import check_source, corpus_for, open_corpus, open_source
from fedgpt2.errors import CorpusError, Refused
from fedgpt2.model.tokenizer.gpt2 import EOT, GPT2Tokenizer, load
from fedgpt2.types import AddedToken
from tests.data.hub import LoopbackHub
from tests.data.writers import config_of, documents_of, every_text, json_lines, opened, parquet, save, table, texts
from tests.support.waiting import TIMEOUT

DOCUMENTS = documents_of(1, 400)
RUNNING = "\n\n".join(documents_of(2, 1100))  # 0.46 MB
LINES = documents_of(3, 700, odd=[])
HELD_OUT = (Pool.SCORE, Pool.REPORT)


def pages(source):
    return [source.documents(pool, page) for pool in Pool for page in range(source.pools[pool])]


def in_pieces(path, cache):
    return opened(f"text:{path}", cache)


def in_scheme_1(path):
    """The entry in the manifest and the pages of a text file, as a minimal miner computes them from its bytes."""
    raw = path.read_bytes()
    text = raw.removeprefix("\ufeff".encode())
    documents = [text[start:end].decode() for start, end in document_spans(text)]
    numbers = [number for pool in Pool for number in range(len(documents) // 8) if pool_of(number) is pool]
    return (path.name, len(raw), hashlib.sha256(raw).hexdigest()), [documents[8 * each :][:8] for each in numbers]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow(ci=False)) for seed in range(1, 20))])
def test_text_that_is_cut_on_request_keeps_scheme_1_and_its_variants_have_its_manifest(tmp_path, monkeypatch, seed):
    draw = random.Random(seed)  # noqa: S311
    monkeypatch.setattr("fedgpt2.data.formats.open_file._BLOCK_BYTES", draw.randrange(500, 20_000))
    text = draw.choice(["\n\n", " ", " \n" * 9]).join(documents_of(seed, 1100)) + " \n" * draw.randrange(3000)
    entry, expected = in_scheme_1(path := save(tmp_path / "a.txt", text))
    manifest = in_pieces(path, tmp_path).manifest
    assert manifest.files == (entry,)
    variants = [("\n", "utf-8", ""), ("\r\n", "utf-8-sig", ""), ("\r", "utf-16", ".gz")]
    for corpus in [in_pieces(save(tmp_path / "v" / path.name, text, *variant), tmp_path) for variant in variants]:
        assert corpus.manifest.to_bytes() == manifest.to_bytes()
        assert pages(corpus.source) == expected
    assert b'"scheme":1' in manifest.to_bytes()
    assert b"added_tokens" not in manifest.to_bytes()


def test_a_miner_reads_any_copy_of_the_text_and_no_other(tmp_path):
    marked = save(tmp_path / "marked.txt", RUNNING, encoding="utf-8-sig")
    validator = in_pieces(marked, tmp_path)
    assert (*validator.manifest.files, pages(validator.source)) == in_scheme_1(marked)
    miner = corpus_for(config_of(save(tmp_path / "copy.txt", RUNNING, "\r\n"), tmp_path), validator.manifest)
    assert pages(miner.source) == pages(validator.source)
    with pytest.raises(Refused, match="bytes with sha256"):
        corpus_for(config_of(save(tmp_path / "marked.txt", RUNNING + "!"), tmp_path), validator.manifest)


def test_a_miner_does_not_start_on_files_that_no_run_can_read(tmp_path):
    path = save(tmp_path / "a.csv", "abstract,article\n" + "".join(f"{line},{line}\n" for line in LINES))
    with pytest.raises(CorpusError, match=r"choose one with --data\.column"):
        check_source(config_of(path, tmp_path))


def test_parquet_keeps_scheme_1_only_if_that_reads_it_rightly(tmp_path):
    documents = documents_of(4, 600)

    def scheme(name, rows, size=30):
        return opened(save(tmp_path / name, parquet(rows, row_group_size=size)), tmp_path).manifest.scheme

    assert [scheme("clean.parquet", documents), scheme("one.parquet", documents, 600)] == [1, 2]
    assert scheme("windows.parquet", [*documents[1:], "a\r\nb"]) == 2
    assert scheme("copy.parquet", [documents[9 * 30], *documents[1:]]) == 2  # the tenth row group is held out
    assert scheme("twice.parquet", [documents[1], *documents[1:]]) == 1
    for validator, miner in (("clean", "clean"), ("one", "clean")):
        manifest = opened(tmp_path / f"{validator}.parquet", tmp_path).manifest
        assert corpus_for(config_of(tmp_path / f"{miner}.parquet", tmp_path), manifest).manifest == manifest


@pytest.mark.parametrize(("end", "scheme"), [("\n", 1), ("\r\n", 2), ("<|endoftext|>", 2)])
def test_large_parquet_files_are_judged_by_their_first_row_group(tmp_path, monkeypatch, end, scheme):
    monkeypatch.setattr("fedgpt2.data.preparation.user_files._MOST_CHECKED", 0)
    rows = [f"Line {i}.{end}{text}" for i, text in enumerate(documents_of(4, 600))]
    assert opened(save(tmp_path / "a.parquet", parquet(rows, row_group_size=30)), tmp_path).manifest.scheme == scheme


@pytest.mark.slow
def test_many_parquet_files_of_unequal_sizes_are_used_whole_with_any_cache(tmp_path):
    documents = documents_of(5, 1 + 66 * 6, (20, 40))
    for i in range(67):
        rows = documents[max(0, 6 * i - 5) : 6 * i + 1]
        save(tmp_path / "a" / f"{i:02}.parquet", parquet(rows, row_group_size=1 if i < 65 else 3))
    corpus = opened(tmp_path / "a", tmp_path, cache_gb=1e-4)
    pages = [corpus.source.documents(pool, page) for pool in Pool for page in range(corpus.source.pools[pool])]
    assert sorted(text for page in pages for text in page) == sorted(documents)
    copy = corpus_for(DataSource(str(tmp_path / "a"), cache=str(tmp_path / "other")), corpus.manifest)
    assert copy.source.pools == corpus.source.pools
    assert every_text(opened(tmp_path / "a", tmp_path, cache_gb=1).source) == sorted(documents)


@pytest.mark.parametrize(
    ("paths", "held_out"),
    [
        (["train-00000-of-00002.parquet", "test-00000-of-00001.parquet", "validation-0.parquet"], [1, 2]),
        (["wiki.train.raw", "wiki.valid.raw", "test_data.csv", "corpus.dev"], [1, 2, 3]),
        (["a.txt", "default/test/0000.parquet", "Stories-Valid.txt.gz", "en/partial-validation/1.parquet"], [1, 2, 3]),
        (["the-test-of-time.txt", "contest.txt", "dev-notes.md", "testament/1.txt"], []),
        (["train_test_split/train.csv", "train_test_split/test.csv"], [1]),
        (["lambada_test.jsonl"], []),
    ],
)
def test_files_are_held_out_by_their_names(paths, held_out):
    assert [i for i, split in enumerate(splits_of(paths)) if split is not Split.TRAIN] == held_out


def test_neither_test_files_nor_copies_of_their_documents_are_trained_on(tmp_path):
    train, test, validation = DOCUMENTS[:250], DOCUMENTS[250:300], DOCUMENTS[300:]
    save(tmp_path / "a" / "train.csv", table([*train, f" {test[0]}\n", validation[0]]))
    save(tmp_path / "a" / "test.jsonl", json_lines(test))
    save(tmp_path / "a" / "validation.parquet", parquet(validation))
    source = opened(tmp_path / "a", tmp_path).source
    assert (texts(source, Pool.ASSIGN), sorted(texts(source, *HELD_OUT))) == (train, sorted(validation))
    account = source.header.account
    assert (account.trained, account.held_out, account.left_out[COPIES]) == (250, 150, 2)
    assert {source.file_of(page) for page in range(source.pools[Pool.ASSIGN])} == {"train.csv"}


@pytest.mark.parametrize("entries", [1 << 17, 37])
def test_copies_of_held_out_documents_are_left_out_and_change_nothing_else(tmp_path, monkeypatch, entries):
    once = opened(save(tmp_path / "once.jsonl", json_lines(DOCUMENTS)), tmp_path).source
    monkeypatch.setattr("fedgpt2.data.preparation.spool._ENTRIES", entries)
    thrice = opened(save(tmp_path / "thrice.jsonl", json_lines(DOCUMENTS * 3)), tmp_path).source
    held_out, account = texts(once, *HELD_OUT), thrice.header.account
    assert (texts(thrice, Pool.ASSIGN), texts(thrice, *HELD_OUT)) == (texts(once, Pool.ASSIGN) * 3, held_out)
    assert (account.held_out, account.left_out[COPIES]) == (len(held_out), 2 * len(held_out))
    assert account.trained + account.held_out + sum(account.left_out.values()) == 1200


def test_a_copy_of_a_file_is_left_out_and_a_repeated_part_of_one_needs_scheme_2(tmp_path):
    alone = opened(save(tmp_path / "a" / "a.txt", RUNNING), tmp_path)
    save(tmp_path / "a" / "b.txt", RUNNING, "\r\n")
    assert opened(tmp_path / "a", tmp_path).manifest == alone.manifest
    save(tmp_path / "a" / "b.txt", RUNNING[:300_000])
    source = in_pieces(tmp_path / "a", tmp_path).source
    assert not {*texts(source, Pool.ASSIGN)} & {*texts(source, *HELD_OUT)}


def test_of_a_single_long_document_only_the_beginning_is_held_out(tmp_path):
    source = opened(save(tmp_path / "a.jsonl", json_lines([RUNNING])), tmp_path).source
    (held_out,), (trained,) = texts(source, *HELD_OUT), texts(source, Pool.ASSIGN)
    assert held_out + trained == RUNNING
    assert 0.09 < len(held_out) / len(RUNNING) < 0.13


@pytest.mark.slow
@pytest.mark.parametrize(("size", "seq_len", "windows"), [(50_000, 0, 0), (100_000, 256, 1), (100_000, 0, 8)])
def test_a_small_text_has_windows_for_every_slot_and_round_and_loses_no_token(tmp_path, size, seq_len, windows):
    path = save(tmp_path / "a.txt", RUNNING[:size])
    corpus = open_corpus(config_of(path, tmp_path, seq_len=seq_len, windows=windows), 1024, seed=1, windows=32)
    manifest, read = corpus.manifest, partial(corpus.tokens, Pool.ASSIGN)
    assert 128 <= manifest.seq_len <= 512
    assert len(corpus.report_batch(bytes(32), 16).tokens) >= 8 <= len(corpus.score_picks(bytes(32), 1, [], 16))
    seen = set()
    for round in range(8 * manifest.span):
        for slot in range(16):
            verify(manifest, share := corpus.assign(round, slot, 1000), round, read)
            seen |= {(share.pages[0], window.tobytes()) for window in corpus.batch(share).tokens}
    ends = {(page, read(page)[-manifest.seq_len - 1 :].tobytes()) for page in range(manifest.pools[Pool.ASSIGN])}
    assert ends <= seen
    assert corpus.training_tokens() == sum(1 + len(load().encode(text)) for text in texts(corpus.source, Pool.ASSIGN))


@pytest.mark.parametrize("wrong", [{"seq_len": 1024}, {"max_slots": 100}])
def test_the_advice_for_a_small_text_works(tmp_path, wrong):
    with pytest.raises(CorpusError, match=f"--data.{next(iter(wrong))}") as error:
        open_corpus(config_of(path := save(tmp_path / "a.txt", RUNNING[:60_000]), tmp_path, **wrong), 1024, seed=1)
    advised = dict.fromkeys(wrong, int(str(error.value).split()[-1]))
    corpus = open_corpus(config_of(path, tmp_path, **advised), 1024, seed=1)
    assert all(corpus.assign(0, slot, 1).n_windows for slot in range(corpus.manifest.max_slots))
    assert len(corpus.report_batch(bytes(32), 16).tokens)


@pytest.mark.slow
def test_added_tokens_need_scheme_2_only_if_the_text_has_them(tmp_path):
    config = config_of(f"text:{save(tmp_path / 'a.txt', RUNNING)}", tmp_path)
    padding, goat = AddedToken(50257, "[PAD]"), AddedToken(50258, "🐐")
    plain = open_corpus(config, 32, seed=1, tokenizer=GPT2Tokenizer([padding]))
    assert plain.manifest == open_corpus(config, 32, seed=1).manifest
    manifest = open_corpus(config, 32, seed=1, tokenizer=GPT2Tokenizer([padding, goat])).manifest
    assert goat.id not in plain.tokens(Pool.ASSIGN, 0)  # and the cache has this page now
    miner = corpus_for(config, Manifest.from_bytes(manifest.to_bytes()))
    assert (manifest.scheme, goat.id in miner.tokens(Pool.ASSIGN, 0)) == (2, True)
    unigram, bigram = miner.simple_losses(miner.report_batch(bytes(32), 16))
    assert bigram < unigram < 5


@pytest.mark.parametrize(
    ("branch", "url"), [("main", ""), ("main", "/en"), ("refs/convert/parquet", "@refs/convert/parquet/en/*/*")]
)
def test_a_dataset_on_the_hub_is_its_files(serve, tmp_path, branch, url):
    files = {"en/train/0.parquet": parquet(DOCUMENTS[:300]), "en/test/0.csv": table(DOCUMENTS[300:]).encode()}
    hub = serve(LoopbackHub("a/b", "c" * 40, {**files, "README.md": b"# b", ".gitattributes": b"*"}, branch=branch))
    source = opened(f"hf://datasets/a/b{url}", tmp_path).source
    assert (texts(source, Pool.ASSIGN), sorted(texts(source, *HELD_OUT))) == (DOCUMENTS[:300], sorted(DOCUMENTS[300:]))
    hub.sent = 0
    assert (opened(f"hf://datasets/a/b{url}", tmp_path).source.files(), hub.sent) == (source.files(), 0)


def test_a_dataset_that_the_cache_cannot_hold_is_not_fetched_until_the_advice_is_followed(serve, tmp_path):
    hub = serve(LoopbackHub("a/b", "c" * 40, {"a.jsonl": json_lines(DOCUMENTS).encode()}))
    with pytest.raises(CorpusError, match=r"--data\.cache_gb 1$"):
        opened("hf://datasets/a/b", tmp_path, cache_gb=1e-4)
    assert hub.sent == 0
    assert every_text(opened("hf://datasets/a/b", tmp_path, cache_gb=1).source) == sorted(DOCUMENTS)


@pytest.mark.parametrize("place", [0, -1, -100])
def test_a_damaged_cache_is_noticed_and_made_anew(tmp_path, place):
    expected = pages(opened(path := save(tmp_path / "a.jsonl", json_lines(DOCUMENTS)), tmp_path).source)
    (prepared,) = tmp_path.glob(".cache/text/prepared/*")
    raw = bytearray(prepared.read_bytes())
    raw[place] ^= 1
    prepared.write_bytes(raw)
    if place == 0:
        with pytest.raises(CorpusError, match=r"damaged .* start again"):
            pages(opened(path, tmp_path).source)
    assert pages(opened(path, tmp_path).source) == expected


def test_a_read_only_cache_does_not_stop_a_run(tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.EROFS, "Read-only file system")

    path = save(tmp_path / "a.jsonl", json_lines(DOCUMENTS))
    monkeypatch.setattr(Path, "mkdir", refuse)
    assert every_text(opened(path, tmp_path).source) == sorted(DOCUMENTS)


def test_golden(tmp_path, golden):
    """The documents are those of tests/golden/README.md."""
    documents = [f"Document {i % 900}: " + "é猫 word" * (900 if i % 97 == 0 else i % 900 % 23) for i in range(1000)]
    config = config_of(save(tmp_path / "a.jsonl", json_lines(documents)), tmp_path, max_slots=4, max_pages=3, span=2)
    corpus = open_corpus(config, 64, seed=7, tokenizer=GPT2Tokenizer([AddedToken(50257, "Document 7")]))

    def page(pool, number):
        tokens = corpus.tokens(pool, number)
        size = len(b"\xff".join(text.encode() for text in corpus.source.documents(pool, number)))
        return [size, len(tokens), int(np.sum(tokens == EOT)), hashlib.sha256(tokens.astype("<u2")).hexdigest()[:16]]

    shares = {(round, slot): corpus.assign(round, slot, 40) for round, slot in ((0, 0), (1, 0), (9, 3))}
    golden(
        "scheme2.json",
        {
            "manifest": corpus.manifest.to_bytes().decode(),
            "digest": corpus.manifest.digest(),
            "pages": {pool.value: [page(pool, i) for i in range(corpus.manifest.pools[pool])] for pool in Pool},
            "assignments": [
                {
                    **asdict(share),
                    "round": round,
                    "asked": 40,
                    "sha256": hashlib.sha256(corpus.batch(share).tokens).hexdigest(),
                }
                for (round, _), share in shares.items()
            ],
        },
    )


def test_a_program_that_waits_for_another_to_read_the_text_shows_its_progress(tmp_path):
    config = config_of(save(tmp_path / "a.jsonl", json_lines(DOCUMENTS * 20)), tmp_path)
    shown, halfway, seen = [], threading.Event(), threading.Event()

    def slowly(share):
        if share > 0.4:
            halfway.set()
            assert seen.wait(TIMEOUT)

    def watch(share):
        shown.append(share)
        seen.set()

    with ThreadPoolExecutor() as pool:
        first = pool.submit(open_source, config, progress=slowly)
        assert halfway.wait(TIMEOUT)
        assert open_source(config, progress=watch).files() == first.result().files()
    assert 0 < shown[0] <= 0.4
