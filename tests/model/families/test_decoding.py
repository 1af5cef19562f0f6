"""Many prompts in batches get the texts that each gets alone, and those of transformers."""

from dataclasses import replace

import pytest
import torch

from fedgpt2.api.language_model import open_any
from fedgpt2.model.batch_decoding import batches_of
from fedgpt2.model.generation import Sampling, write, write_each
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.types import ModelShape
from tests.model.families.any_type import save_random, small_config
from tests.model.families.models import in_transformers, save_model

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=16, vocab_size=31)
LENGTHS = (3, 9, 1, 9, 14, 5, 22, 9)
PROMPTS = [[1 + (7 * number + 3 * place) % 29 for place in range(length)] for number, length in enumerate(LENGTHS)]


class Uncached(GPT2):
    """A model that can only compute whole texts, as an architecture of a plugin may."""

    can_pad = False
    batch_reader = Network.batch_reader


def gpt2(kind=GPT2):
    weights = initialise(SHAPE, 2)
    weights.flat.add_(0.3 * torch.randn(len(weights.flat), generator=torch.Generator().manual_seed(0)))
    return kind(SHAPE, weights)


def sampling(seed=5, **settings):
    usual = Sampling(tokens=12, temperature=0.0, top_k=0, generator=torch.Generator().manual_seed(seed))
    return replace(usual, **settings)


def alone(model, prompt, **settings):
    return "".join(write(model, GPT2_TOKENIZER, prompt, sampling(**settings)))


@pytest.mark.parametrize("kind", [GPT2, Uncached])
@pytest.mark.parametrize("settings", [{"repetition_penalty": 2.0}, {"temperature": 1.0, "ends": (4, 11, 20)}])
def test_each_prompt_gets_the_text_that_it_gets_alone_also_past_the_context(kind, settings):
    model = gpt2(kind)
    found = write_each(model, GPT2_TOKENIZER, PROMPTS, sampling(**settings))
    assert [each.text for each in found] == [alone(model, prompt, **settings) for prompt in PROMPTS]
    assert [each.is_cut for each in found] == [len(each.text) == 12 for each in found]  # a token is one character
    assert len({each.text for each in found}) > 4


def test_a_repeated_prompt_gets_the_following_seeds():
    found = write_each(gpt2(), GPT2_TOKENIZER, [PROMPTS[0]] * 2, sampling(temperature=2.0))
    assert [each.text for each in found] == [alone(gpt2(), PROMPTS[0], seed=seed, temperature=2.0) for seed in (5, 6)]
    assert found[0] != found[1]


def test_a_text_ends_before_a_stop():
    whole = alone(gpt2(), PROMPTS[0], temperature=2.0)
    (found,) = write_each(gpt2(), GPT2_TOKENIZER, PROMPTS[:1], sampling(temperature=2.0), [whole[4:6]])
    assert found.text == whole.partition(whole[4:6])[0]
    assert not found.is_cut


def test_a_batch_that_fills_the_gpu_is_halved():
    class Small(GPT2):
        def logits(self, hidden):
            if len(hidden) > 3:
                raise torch.OutOfMemoryError("CUDA out of memory")
            return super().logits(hidden)

    shares = []
    found = write_each(gpt2(Small), GPT2_TOKENIZER, PROMPTS, sampling(temperature=1.0), progress=shares.append)
    assert found == write_each(gpt2(), GPT2_TOKENIZER, PROMPTS, sampling(temperature=1.0))
    assert shares == sorted(shares)
    assert shares[-1] == 1


def test_long_texts_come_in_smaller_batches():
    short, long = (list(batches_of([20] * 200, tokens, can_pad=True)) for tokens in (10, 2000))
    assert len(short[0]) > 8 * len(long[0])
    assert [number for batch in long for number in batch] == list(range(200))


def assert_as_in_transformers(folder):
    ours = open_any(folder)
    theirs = in_transformers(folder)
    expected = []
    for prompt in PROMPTS:
        tokens = theirs.generate(torch.tensor([prompt]), max_new_tokens=6, do_sample=False, eos_token_id=None)
        expected.append(tokens[0, len(prompt) :].tolist())
    ends = (ours.tokenizer.end_of_text, expected[1][2])  # so that one text leaves its batch early
    found = write_each(ours.network, ours.tokenizer, PROMPTS, sampling(tokens=6, ends=ends))
    for written, tokens in zip(found, expected, strict=True):
        length = min((tokens.index(end) for end in ends if end in tokens), default=6)
        assert written.text == ours.tokenizer.decode(tokens[:length]).decode(errors="replace")
    return ours.network


@pytest.mark.slow
@pytest.mark.parametrize("name", ["llama", "gemma2", "phi4 mini"])
def test_rotary_and_sliding_attention_give_the_texts_of_transformers(name, tmp_path):
    network = assert_as_in_transformers(save_model(tmp_path, name))
    assert network.can_pad == (name != "phi4 mini")


@pytest.mark.slow
@pytest.mark.usefixtures("examined_here")
@pytest.mark.parametrize("kind", ["mamba", "lfm2", "qwen3_5_text"])
def test_a_recurrent_state_gives_the_texts_of_transformers(kind, tmp_path):
    assert assert_as_in_transformers(save_random(tmp_path, small_config(kind))).can_pad
