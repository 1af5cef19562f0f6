"""The BOS token stands where transformers puts it."""

import json
from contextlib import closing
from itertools import pairwise

import pytest
import torch
from tokenizers import Tokenizer, processors
from transformers import AutoTokenizer

import fedgpt2
from fedgpt2.api.evaluation.loss_sequences import evaluated_text
from fedgpt2.api.language_model import open_any
from fedgpt2.config import Data, DataSource
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import divide, open_source
from fedgpt2.data.token_cache import TokenCache, pack
from fedgpt2.model.pretrained.tokenizer import read_tokenizer
from tests.model.families.chat_model import ADDS_BEGIN, BEGIN, END, save_chat_model
from tests.model.families.models import in_transformers
from tests.model.pretrained.folders import change_json


@pytest.fixture(scope="module")
def initial(tmp_path_factory):
    return save_chat_model(tmp_path_factory.mktemp("begin"))


@pytest.fixture(scope="module")
def model(initial):
    return open_any(initial)


def documents(folder, form="document {}"):
    (folder / "a.jsonl").write_text("".join(json.dumps({"text": form.format(i)}) + "\n" for i in range(2000)))
    return {"source": str(folder / "a.jsonl"), "cache": str(folder / "cache")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("processor", "stated", "begin"),
    [
        (ADDS_BEGIN, False, BEGIN),
        (processors.Sequence([processors.ByteLevel(), ADDS_BEGIN]), True, BEGIN),
        (processors.RobertaProcessing(("<|endoftext|>", END), ("<go>", BEGIN)), False, BEGIN),
        (processors.ByteLevel(), True, None),
    ],
)
def test_the_post_processor_decides(tmp_path, processor, stated, begin):
    save_chat_model(tmp_path, processor)
    change_json(tmp_path / "tokenizer_config.json", add_bos_token=stated)
    tokenizer, _ = read_tokenizer(tmp_path)
    assert tokenizer.begin == begin
    assert tokenizer.encode_prompt("So")[:2] == AutoTokenizer.from_pretrained(tmp_path).encode("So")[:2]
    assert tokenizer.encode_prompt("<go>So").count(BEGIN) == 1


def test_without_tokenizer_json_the_configuration_decides(initial, tmp_path):
    Tokenizer.from_file(str(initial / "tokenizer.json")).model.save(str(tmp_path))
    (tmp_path / "tokenizer_config.json").write_text('{"tokenizer_class": "GPT2Tokenizer", "add_bos_token": true}')
    tokenizer, _ = read_tokenizer(tmp_path)
    assert tokenizer.begin == END
    assert tokenizer.encode_prompt("So") == AutoTokenizer.from_pretrained(tmp_path).encode("So")


@pytest.mark.slow
@pytest.mark.parametrize("form", ["document {}", "<go>document {}<|endoftext|>"])
def test_each_document_has_one_begin_and_one_end(model, tmp_path, form):
    config = Data(**documents(tmp_path, form))
    with closing(divide(open_source(config), config, 32, 0, tokenizer=model.tokenizer, shuffled=True)) as corpus:
        text = model.tokenizer.decode(corpus.tokens(Pool.ASSIGN, 0).tolist()).decode()
    whole = text.split("<|endoftext|><go>document ")[1:-1]
    assert whole
    assert all(number.isdecimal() for number in whole)


def test_one_cache_holds_the_tokens_with_and_without_a_beginning(model, tmp_path):
    source = open_source(Data(**documents(tmp_path)))
    new = TokenCache(source, tokenizer=model.tokenizer, begin=BEGIN).get(Pool.ASSIGN, 0)
    bare = TokenCache(source, tokenizer=model.tokenizer).get(Pool.ASSIGN, 0)
    assert BEGIN in new
    assert bare.tolist() == new[new != BEGIN].tolist()


def test_a_token_that_both_ends_and_begins_stands_once(model):
    source = SampleSource.load()
    tokens = TokenCache(source, tokenizer=model.tokenizer, begin=END).get(Pool.ASSIGN, 0)
    assert tokens.tolist() == pack(source.documents(Pool.ASSIGN, 0), model.tokenizer).tolist()


@pytest.mark.slow
def test_evaluate_gives_the_loss_of_transformers(initial, tmp_path):
    text = "The mill stands near the river."
    (tmp_path / "a.txt").write_text(text)
    tokens = torch.tensor([AutoTokenizer.from_pretrained(initial).encode(text)])
    found = fedgpt2.evaluate(initial, DataSource(str(tmp_path / "a.txt"), cache=str(tmp_path / "cache")))
    assert found.loss == pytest.approx(in_transformers(initial)(tokens, labels=tokens).loss.item(), abs=1e-5)
    assert found.bytes == len(text)


@pytest.mark.slow
@pytest.mark.parametrize(("only_held_out", "most"), [(False, None), (False, 4), (True, 4), (True, 10_000)])
def test_every_evaluated_window_begins_once(model, tmp_path, only_held_out, most):
    text = evaluated_text(model, DataSource(**documents(tmp_path)), most, 32, only_held_out=only_held_out)
    windows = [window for batch in text.windows for window in batch.tokens.tolist()]
    assert windows
    assert all(BEGIN in window[:2] and (BEGIN, BEGIN) not in pairwise(window) for window in windows)
