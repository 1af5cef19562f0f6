"""A long conversation is tokenised in pieces, and has the tokens and the mask that it would have as a whole."""

import random

import numpy as np
import pytest
import tokenizers
from tokenizers import pre_tokenizers, processors

from fedgpt2.data.packing import long_texts
from fedgpt2.data.packing.examples import examples_of
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.interface import END_OF_TEXT

WORDS = ["mill", "river", "naïve", "冬の道", "🙂", "12345", "\n\n", "   ", END_OF_TEXT]


def text_of(seed):
    return " ".join(random.Random(seed).choices(WORDS, k=2000))  # noqa: S311


def trained_tokenizer(kind):
    made = tokenizers.Tokenizer(tokenizers.models.BPE())
    if kind == "trimmed":
        made.pre_tokenizer, made.post_processor = pre_tokenizers.ByteLevel(), processors.ByteLevel(trim_offsets=True)
        made.decoder = tokenizers.decoders.ByteLevel()
    else:  # it puts a space before a text, as Llama 2's does
        made.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first")
    trainer = tokenizers.trainers.BpeTrainer(vocab_size=50, special_tokens=[END_OF_TEXT], show_progress=False)
    made.train_from_iterator([text_of(0)], trainer)
    return CustomTokenizer(made.to_str().encode(), 0)


def in_small_pieces(monkeypatch):
    monkeypatch.setattr(long_texts, "_PIECE", 500)
    monkeypatch.setattr(long_texts, "_MARGIN", 50)


@pytest.mark.parametrize("kind", ["gpt2", "trimmed", "metaspace"])
def test_pieces_give_the_example_of_the_whole(monkeypatch, kind):
    tokenizer = GPT2_TOKENIZER if kind == "gpt2" else trained_tokenizer(kind)
    text = Rendered(text_of(1))
    text.learnt, text.unwanted, text.turns = ((10, 700), (3000, len(text))), ((900, 1001),), (700, 1001, len(text))
    pages = [["A short one.", text, text_of(2)]]
    wholes = list(examples_of(pages, tokenizer, "assistant", None))
    in_small_pieces(monkeypatch)
    for whole, pieced in zip(wholes, examples_of(pages, tokenizer, "assistant", None), strict=True):
        assert np.array_equal(whole.tokens, pieced.tokens)
        assert np.array_equal(whole.learnt, pieced.learnt)
        assert whole.turns == pieced.turns


@pytest.mark.parametrize("run", ["a", " ", "🙂", "12", "-" * 64])
def test_an_unbroken_run_loses_nothing_and_no_piece_is_long(monkeypatch, run):
    in_small_pieces(monkeypatch)
    text = f"Look: {(run * 3000)[:3000]} and so on."
    (pieces,) = map(list, long_texts.encoded_in_pieces([text], GPT2_TOKENIZER))
    assert GPT2_TOKENIZER.decode(np.concatenate([tokens for tokens, _ in pieces]).tolist()).decode() == text
    assert max(np.ptp(offsets) for _, offsets in pieces) <= 500
