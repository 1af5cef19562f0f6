"""`fedgpt2 evaluate` on a user's files."""

import json
import math
from dataclasses import replace

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.cli.main import main
from fedgpt2.config import DataSource
from fedgpt2.data.evaluation_stream import Stream, read_whole
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.token_cache import TokenCache, pack
from fedgpt2.errors import CorpusError
from fedgpt2.model.chat.template import PLAIN
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from tests.model.chat.templates import CHATML
from tests.model.pretrained.folders import bare_model

BOOK = " ".join(f"The naïve goat {i} sees 猫." for i in range(8000))  # several pages


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("evaluate") / "model"
    bare_model(folder)
    return folder


@pytest.fixture
def source(tmp_path):
    """A function that writes files, name -> text, and returns the setting that names them all."""

    def write(files):
        (tmp_path / "text").mkdir()
        for name, text in files.items():
            (tmp_path / "text" / name).write_text(text, encoding="utf-8")
        return DataSource(str(tmp_path / "text"), cache=str(tmp_path / "cache"))

    return write


def stream_of(config):
    return Stream(TokenCache(read_whole(Files.of(config, lambda _: None), PLAIN)))


@pytest.mark.slow
@pytest.mark.parametrize("text", ["Hi", "Hi you", BOOK[:700]], ids=["one token", "two", "windows"])
def test_the_loss_is_that_of_every_token(model, source, text):
    found = fedgpt2.evaluate(model, source({"test.txt": text}), seq_len=8)
    network, tokens = open_any(model).network, torch.tensor(pack([text]).tolist())
    windows = [tokens[start : start + 9] for start in range(0, len(tokens) - 1, 8)]
    logits = torch.cat([network.logits(network(window[None, :-1]))[0] for window in windows])
    assert (found.tokens, found.bytes) == (len(tokens) - 1, len(text.encode()))
    assert found.loss == pytest.approx(float(F.cross_entropy(logits, tokens[1:])), rel=1e-5)
    assert found.bits_per_byte == pytest.approx(found.loss * found.tokens / found.bytes / math.log(2))
    assert math.isfinite(found.unigram_loss + found.bigram_loss)


@pytest.mark.parametrize("most", [None, 10**12])
def test_windows_go_on_across_pages_and_files_and_nothing_is_held_out(source, most):
    stream = stream_of(source({"test.txt": "A test.", "train.txt": BOOK}))
    windows = list(stream.windows(1000, most))
    assert stream.pages > 2
    assert {len(window) for window in windows[:-1]} == {1001}
    assert np.concatenate([window[1:] for window in windows]).tolist() == pack(["A test.", BOOK])[1:].tolist()


@pytest.mark.parametrize("most", [2, 10])
def test_a_sample_is_spread_over_the_text(source, most):
    stream = stream_of(source({"a.txt": BOOK}))
    texts = [GPT2_TOKENIZER.decode(each[1:].tolist()).decode(errors="ignore") for each in stream.windows(30, most)]
    places = [BOOK.index(text) / len(BOOK) for text in texts]
    assert places == pytest.approx([i / most for i in range(most)], abs=0.03)


def test_the_simple_models_do_not_know_the_text_on_which_they_are_measured(source):
    words = np.random.default_rng(0).choice([f"{number}" for number in range(10, 100)], 3000)
    unigram, bigram = stream_of(source({"a.txt": " ".join(words)})).simple_losses()
    assert min(unigram, bigram) > math.log(90)


def test_conversations_are_measured_in_the_model_s_template_and_losses_are_named(source, tmp_path, capsys):
    bare_model(tmp_path / "model")
    (tmp_path / "model" / "chat_template.jinja").write_text(CHATML.replace("<|im_start|>", ""))  # or it would not fit
    row = {"messages": [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": "So."}], "tag": "a b"}
    found = fedgpt2.evaluate(tmp_path / "model", source({"a.jsonl": json.dumps(row) + "\n"}))
    assert found.bytes == len("So.<|im_end|>\n")
    assert "tag (1 values)" in capsys.readouterr().err


@pytest.mark.slow
def test_the_advice_for_a_training_text_measures_its_held_out_part(model, source, capsys):
    config = source({"a.txt": BOOK[:12_000]})
    flags = ["evaluate", "--model", str(model), "--data.source", config.source, "--data.cache", config.cache, "--json"]
    assert main([*flags, "--windows", "1"]) == 0
    assert "--only_held_out" in capsys.readouterr().err
    assert main([*flags, "--only_held_out", "--windows", str(10**12)]) == 0
    assert 1000 < json.loads(capsys.readouterr().out)["bytes"] < 3000  # both held-out pools


def test_named_held_out_files_are_the_only_ones_measured(model, source):
    config = source({"a.txt": BOOK[:30_000], "b.txt": "x " * 10_000})
    found = fedgpt2.evaluate(model, replace(config, held_out="b.txt"))
    assert found.bytes == 2 * found.tokens


def test_a_file_without_text_is_refused(model, source):
    with pytest.raises(CorpusError, match="no text"):
        fedgpt2.evaluate(model, source({"a.txt": " \n"}))
