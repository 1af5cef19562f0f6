"""A tokeniser other than GPT-2's: the library's tokens, their bytes, and the limits for a file from another machine."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import psutil
import pytest
import tokenizers

from fedgpt2.errors import TokenizerError
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import LIMITS, CustomTokenizer, Limits
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.model.tokenizer.ref import MOST_BYTES, MOST_TOKENS
from tests.model.tokenizer.tokenizer_files import HARMED_TEXT, changed, harmful, paragraphs

TEXTS = [*paragraphs("cyrillic", 3, seed=1), "", " ", "猫 \x00 🙂\r\n", f"а{END_OF_TEXT}б"]  # noqa: RUF001


@pytest.fixture(scope="module")
def tokenizer():
    return CustomTokenizer(train_bpe(paragraphs("cyrillic", 200), 600), END_OF_TEXT)


def test_it_gives_the_tokens_of_the_library_and_their_bytes(tokenizer):
    theirs = tokenizers.Tokenizer.from_buffer(tokenizer.file)
    assert (tokenizer.size, tokenizer.end_of_text) == (600, theirs.token_to_id(END_OF_TEXT))
    for text, tokens in zip(TEXTS, tokenizer.encode_each(TEXTS), strict=True):
        assert tokens.tolist() == theirs.encode(text).ids
        assert b"".join(tokenizer.decode([token]) for token in tokens.tolist()) == text.encode()
        assert tokenizer.text_bytes(tokens) == len(text.replace(END_OF_TEXT, "").encode())


def test_the_same_text_gives_the_same_file(tokenizer):
    assert train_bpe(paragraphs("cyrillic", 200), 600) == tokenizer.file


def test_threads_get_their_own_tokens(tokenizer):
    texts = paragraphs("cyrillic", 100)
    with ThreadPoolExecutor(4) as threads:
        assert [tokenizer.decode(tokens.tolist()).decode() for tokens in threads.map(tokenizer.encode, texts)] == texts


def test_padding_truncation_and_dropout_are_not_applied(tokenizer):
    theirs = tokenizers.Tokenizer.from_buffer(tokenizer.file)
    theirs.enable_truncation(5)
    theirs.enable_padding(length=1000)
    theirs.model.dropout = 0.5
    loaded = CustomTokenizer(theirs.to_str().encode(), END_OF_TEXT)
    assert np.array_equal(loaded.encode(TEXTS[0]), tokenizer.encode(TEXTS[0]))


@pytest.mark.slow
@pytest.mark.parametrize(("size", "dtype"), [(1 << 16, np.uint16), ((1 << 16) + 1, np.uint32)])
def test_tokens_are_as_wide_as_the_largest_id_needs(size, dtype):
    model = json.loads(changed())["model"]
    tokens = CustomTokenizer(changed(model=model | {"vocab": model["vocab"] | {"a": size - 1}}), 0).encode("a")
    assert (tokens.tolist(), tokens.dtype) == ([size - 1], dtype)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "cause"),
    [
        ("backtracking", "takes more than"),
        pytest.param("endless growth", "takes more than|too much memory", marks=pytest.mark.slow(ci=False)),
        ("tenfold growth", "too long"),
        ("panic", "cannot encode"),
    ],
)
def test_a_harmful_file_fails_in_one_line_and_then_works_for_other_text(name, cause, capfd):
    limits = LIMITS if name == "tenfold growth" else Limits(encode_seconds=0.3, seconds_per_megabyte=0.0)
    tokenizer = CustomTokenizer(harmful()[name], END_OF_TEXT, limits)
    with pytest.raises(TokenizerError, match=cause) as raised:
        tokenizer.encode(HARMED_TEXT)
    assert "\n" not in str(raised.value)
    assert capfd.readouterr().err == ""
    assert len(tokenizer.encode("")) == 0


def test_loading_has_a_time_limit():
    # The kernel looks at the limit only on its ticks, up to 10 ms apart, so loading must take several of them.
    model = json.loads(changed())["model"]
    further = {f"word{number}": len(model["vocab"]) + number for number in range(100_000)}
    large = changed(model=model | {"vocab": model["vocab"] | further})
    with pytest.raises(TokenizerError, match="cannot be loaded: it takes more than"):
        CustomTokenizer(large, END_OF_TEXT, Limits(load_seconds=1e-6))


def test_invalid_and_oversized_files_are_refused():
    model = json.loads(changed())["model"]
    far = changed(model=model | {"vocab": model["vocab"] | {"a": MOST_TOKENS}})
    for file, cause in ((b"{}", "loaded"), (b"\xff", "loaded"), (far, "tokens"), (bytes(MOST_BYTES + 1), "at most")):
        with pytest.raises(TokenizerError, match=cause):
            CustomTokenizer(file, 0)


@pytest.mark.slow
def test_a_file_must_be_what_its_reference_states(tokenizer):
    ref = tokenizer.name
    assert CustomTokenizer.named(ref, tokenizer.file).name == ref
    with pytest.raises(TokenizerError, match="digest"):
        CustomTokenizer.named(ref, changed())
    with pytest.raises(TokenizerError, match="600 tokens, not 300"):
        CustomTokenizer.named(replace(ref, size=300), tokenizer.file)


def test_its_process_ends_with_it():
    before = {*psutil.Process().children()}
    tokenizer = CustomTokenizer(changed(), END_OF_TEXT)
    (process,) = {*psutil.Process().children()} - before
    del tokenizer
    assert not process.is_running()
