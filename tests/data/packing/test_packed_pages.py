"""From a file of conversations to pages of packed sequences."""

from collections import Counter
from dataclasses import replace

import numpy as np
import pytest
import tokenizers

from fedgpt2.batch import Batch
from fedgpt2.config import Data
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.examples import examples_of, in_pieces
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.data.reading_report import COPIES, CUT_AT_TURN, CUT_IN_TURN, NO_ANSWER, NO_ROOM
from fedgpt2.data.sources import corpus_for, divide, notices, open_corpus, open_source
from fedgpt2.errors import CorpusError, Refused, UsageError
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, GPT2Tokenizer, merges, vocabulary
from fedgpt2.model.tokenizer.interface import END_OF_TEXT as END
from fedgpt2.types import AddedToken
from tests.data.writers import lines, save

WORDS = ["mill", "river", "goat", "naïve", "冬の道", "🙂", "12.5", "a\nb"]
PAIRS = [[f"What follows {i}?", f"It is {i + 1}."] for i in range(50)]


def record(turns):
    return {"messages": [{"role": ("user", "assistant")[i % 2], "content": text} for i, text in enumerate(turns)]}


def expected(turns):
    """The text of a conversation in the plain template, and its learnt part."""
    text = "\n\n".join(f"Assistant: {turn}{END}" if i % 2 else f"User: {turn}" for i, turn in enumerate(turns))
    return text, "".join(f" {answer}{END}" for answer in turns[1::2])


def settings(folder, conversations, *records, **more):
    save(folder / "data" / "train.jsonl", lines([*map(record, conversations), *records]))
    return Data(source=str(folder / "data"), cache=str(folder / "cache"), **more)


def unpacked(corpus, pools=Pool):
    """The text and the learnt part of each document in the pages. It checks the form of every row."""
    found = []
    pages = [corpus.page_rows(pool, page) for pool in pools for page in range(corpus.manifest.pools[pool])]
    batch = Batch.from_marked(np.concatenate(pages))
    assert batch.starts[:, 0].all()
    assert batch.learnt.any(axis=1).all()
    assert not (batch.starts & batch.learnt).any()
    cuts = np.flatnonzero(batch.starts)[1:]
    for tokens, learnt in zip(np.split(batch.tokens.ravel(), cuts), np.split(batch.learnt.ravel(), cuts), strict=True):
        if learnt.any():
            found.append(tuple(corpus.tokenizer.decode(part.tolist()).decode() for part in (tokens, tokens[learnt])))
        else:
            assert (tokens == corpus.tokenizer.end_of_text).all()
    return found


def test_offsets_are_those_of_the_library():
    library = tokenizers.ByteLevelBPETokenizer(vocabulary(), [tuple(merge.split()) for merge in merges()])
    library.add_special_tokens([END, tokenizers.AddedToken("<é>", lstrip=True, rstrip=True)])
    ours = GPT2Tokenizer([AddedToken(50257, "<é>", lstrip=True, rstrip=True, special=True)]).for_prompts()
    rng = np.random.default_rng(0)
    texts = ["".join(rng.choice([*WORDS, " ", " ", "\r\n", END, "<é> x"], count)) for count in range(80)]
    for text, (tokens, offsets) in zip(texts, ours.encode_with_offsets(texts), strict=True):
        theirs = library.encode(text)
        assert tokens.tolist() == theirs.ids
        assert [*map(tuple, offsets.tolist())] == theirs.offsets


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(each, marks=pytest.mark.slow(ci=False)) for each in (1, 2, 3))])
def test_each_conversation_is_once_in_the_pages_whole_and_with_its_answers_marked(tmp_path, seed):
    rng = np.random.default_rng(seed)
    conversations = [
        [" ".join([str(number), *rng.choice(WORDS, rng.integers(1, 20))]) for _ in range(rng.integers(2, 7))]
        for number in range(rng.integers(50, 400))
    ]
    tokenizer = CustomTokenizer(train_bpe([" ".join(WORDS * 2)], 280), END) if seed % 2 else GPT2_TOKENIZER
    corpus = open_corpus(settings(tmp_path, conversations), 1024, seed, tokenizer=tokenizer)
    assert sorted(unpacked(corpus)) == sorted(map(expected, conversations))
    account = corpus.source.header.account
    epoch = Batch.from_marked(
        np.concatenate([corpus.page_rows(Pool.ASSIGN, page) for page in range(corpus.manifest.pools[Pool.ASSIGN])])
    )
    assert account.trained == len(unpacked(corpus, [Pool.ASSIGN]))
    assert account.held_out == len(unpacked(corpus, [Pool.REPORT, Pool.SCORE]))
    assert account.held_out == pytest.approx(len(conversations) / 10, abs=len(conversations) ** 0.5)
    assert (account.packing.sequences, account.packing.targets) == (corpus.count_epoch(), epoch.n_targets)


@pytest.mark.parametrize(("loss", "learnt"), [("assistant", " good"), ("all", " one again good")])
def test_an_unwanted_answer_is_never_learnt(loss, learnt):
    text = Rendered("Ask one bad again good")
    text.unwanted = ((8, 11),)
    text.learnt = ((18, 22),)
    (example,) = examples_of([["", text]], GPT2_TOKENIZER, loss, begin=7)
    assert example.tokens.tolist() == GPT2_TOKENIZER.encode(text).tolist()
    assert GPT2_TOKENIZER.decode(example.tokens[example.learnt].tolist()).decode() == learnt


def test_what_is_too_long_is_cut_and_counted(tmp_path):
    long = "goat " * 30_000 + "end"  # more than two pages of text
    odd = [["One?", "Yes.", "Two?", long, "Three?", "No."], ["Tell!", long], [long, "Lost."], ["Anyone?"]]
    corpus = open_corpus(settings(tmp_path, [*odd, *PAIRS], seq_len=32), 1024, 1)
    found = Counter(unpacked(corpus)) - Counter(map(expected, PAIRS))
    assert found.pop(expected(["One?", "Yes."])) == 1
    ((text, learnt),) = found
    assert text == "User: Tell!\n\nAssistant:" + learnt
    assert set(learnt.split()) == {"goat"}
    account = corpus.source.header.account
    assert account.packing.cut == {CUT_AT_TURN: 1, CUT_IN_TURN: 1}
    assert account.left_out == {NO_ROOM: 1, NO_ANSWER: 1}
    assert account.trained + account.held_out == 52
    needed = len(GPT2_TOKENIZER.for_prompts().encode(expected(odd[0])[0])) - 1
    assert any(f"--data.seq_len {needed} " in line for line in notices(corpus.source))


def test_a_plain_document_among_conversations_is_learnt_whole(tmp_path):
    book = " ".join(np.random.default_rng(0).choice(WORDS[:3], 30_000))
    config = settings(tmp_path, PAIRS, seq_len=64)
    save(tmp_path / "data" / "book.txt", book)
    pieces = Counter(unpacked(open_corpus(config, 1024, 1))) - Counter(map(expected, PAIRS))
    learnt = " ".join(part for _, part in pieces.elements()).replace(END, " END")
    assert Counter(learnt.split()) == Counter([*book.split(), "END", "END"])  # its held-out end is a document too


def test_every_piece_of_plain_text_begins_with_the_bos_token():
    (document,) = examples_of([["", "one two three four five"]], GPT2_TOKENIZER, "assistant", begin=7)
    pieces = [*in_pieces(document, 3, begin=7)]
    assert [piece.tokens[0] for piece in pieces] == [7, 7, 7]
    assert [token for piece in pieces for token in piece.tokens[piece.learnt]] == [*document.tokens[1:]]


@pytest.mark.slow
def test_a_held_out_file_is_used_and_has_no_copy_in_training_even_after_a_cut(tmp_path):
    config = settings(tmp_path, [*PAIRS, [*PAIRS[0], "More?", "goat " * 50]], seq_len=32)
    save(tmp_path / "data" / "validation.jsonl", lines(map(record, PAIRS[:3])))
    corpus = open_corpus(config, 1024, 1)
    assert sorted(unpacked(corpus, [Pool.SCORE, Pool.REPORT])) == sorted(map(expected, PAIRS[:3]))
    assert sorted(unpacked(corpus, [Pool.ASSIGN])) == sorted(map(expected, PAIRS[3:]))
    assert corpus.source.header.account.left_out == {COPIES: 4}


def test_another_copy_gives_the_pages_of_the_manifest_or_is_refused(tmp_path):
    config = settings(tmp_path / "leader", PAIRS, loss="all")
    corpus = open_corpus(config, 1024, 5)
    manifest = Manifest.from_bytes(corpus.manifest.to_bytes())
    assert all(text == "User" + learnt for text, learnt in unpacked(corpus))
    assert unpacked(corpus_for(settings(tmp_path / "miner", PAIRS), manifest)) == unpacked(corpus)
    assert open_corpus(config, 16, 5, begun=manifest).manifest == manifest
    with pytest.raises(Refused, match="sha256"):
        corpus_for(settings(tmp_path / "other", [*PAIRS[1:], ["What?", "That."]]), manifest)
    with pytest.raises(UsageError, match="began with all"):
        open_corpus(replace(config, loss="assistant"), 1024, 5, begun=manifest)


def test_the_preparation_shows_progress_and_is_done_once(tmp_path):
    config = settings(tmp_path, PAIRS)
    shares = []
    corpus = divide(open_source(config), config, 1024, 1, progress=shares.append)
    assert shares == sorted(shares)
    assert shares[-1] == 1
    for again in (config, replace(config, seq_len=corpus.manifest.seq_len)):
        cached = divide(open_source(again), again, 1024, 1, progress=lambda _: pytest.fail("prepared again"))
        assert (cached.manifest, notices(cached.source)) == (corpus.manifest, notices(corpus.source))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("conversations", "seq_len", "advice"),
    [(PAIRS, 4, "--data.seq_len"), ([pair[:1] for pair in PAIRS], 0, "--data.loss all"), (PAIRS[:2] * 9, 0, "more")],
)
def test_a_data_set_with_nothing_to_learn_is_refused_with_advice(tmp_path, conversations, seq_len, advice):
    with pytest.raises(CorpusError, match=advice):
        open_corpus(settings(tmp_path, conversations, seq_len=seq_len), 1024, 1)


@pytest.mark.parametrize("kind", ["conversations", "sentences", "words"])
def test_fifty_short_examples_are_enough(tmp_path, kind):
    records = {
        "conversations": map(record, PAIRS),
        "sentences": ({"text": " ".join(pair * 3)} for pair in PAIRS),
        "words": ({"text": answer} for _, answer in PAIRS),
    }
    config = settings(tmp_path, [], *records[kind])
    corpus = open_corpus(config, 1024, 1)
    assert corpus.count_epoch() >= 12
    assert corpus.source.header.account.trained >= 40
    assert corpus.report_batch(bytes(32), 4).n_targets
    assert corpus.score_batch(corpus.score_picks(bytes(32), 1, [], 4)).n_targets
    assert corpus.manifest.by_slots() is None
    assert corpus_for(config, corpus.manifest).count_epoch() == corpus.count_epoch()


def test_in_shuffled_epochs_a_sequence_may_be_longer_than_a_page_but_not_than_the_held_out_text(tmp_path):
    config = settings(tmp_path, [], *({"text": " ".join(pair * 9)} for pair in PAIRS), seq_len=256)
    corpus = divide(open_source(config), config, 1024, 1, shuffled=True)
    assert corpus.manifest.by_slots() is None
    assert corpus.report_batch(bytes(32), 1).seq_len == 256
    with pytest.raises(CorpusError, match=r"--data\.seq_len"):
        divide(open_source(config), replace(config, seq_len=1024), 1024, 1, shuffled=True)
