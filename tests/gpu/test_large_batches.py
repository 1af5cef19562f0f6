"""On a CUDA card, measuring a model takes passes as large as the free memory allows."""

import io
import tempfile
from contextlib import redirect_stderr
from pathlib import Path

import numpy as np
import pytest
import torch
import transformers
from msgspec import structs

import fedgpt2
from fedgpt2.model import inference_pass_size
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.generation import Sampling, write_each
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.likelihood import likelihoods
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.types import ModelShape
from fedgpt2.validator.step import evaluation
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.support.packed_conversations import packed
from tests.training.privacy.site import save_bases

pytestmark = pytest.mark.slow

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=64, vocab_size=257)


def noting_passes():
    """Return a list that gets the sequences of each pass without a gradient through a GPT-2."""
    rows, embed = [], torch.nn.Embedding.forward

    def noted(table, tokens):
        if table.num_embeddings >= 257 and not torch.is_grad_enabled():
            rows.append(len(tokens))
        return embed(table, tokens)

    torch.nn.Embedding.forward = noted
    return rows


def on(device):
    weights = initialise(SHAPE, 0)
    weights.flat.normal_(std=0.3, generator=torch.Generator().manual_seed(0))
    return GPT2(SHAPE, weights.to(device))


def prompts(count, length):
    return np.random.default_rng(0).integers(256, size=(count, length)).tolist()


@isolated
def test_passes_follow_the_free_memory_of_a_card_and_stay_small_on_a_cpu():
    second_device.install()
    model, sizes = on("cuda"), []
    for free in (2**36, 2**27, 2**20):
        second_device.state.taken = {0: 2**36 - free}
        sizes.append(inference_pass_size.forward_tokens(model, 64, 1024))
    assert sizes[0] > sizes[1] > sizes[2] == 1024 == inference_pass_size.forward_tokens(on("cpu"), 64, 1024)


@isolated
def test_likelihoods_are_those_of_the_cpu_even_if_the_memory_is_gone_after_all():
    second_device.install()
    rows = noting_passes()
    pairs = [(each[: 1 + number % 20], each[20:]) for number, each in enumerate(prompts(200, 40))]
    wanted = likelihoods(on("cpu"), pairs)
    assert max(rows) < 50

    model = on("cuda")
    for memory, is_whole in ((None, True), (4_000_000, False)):
        second_device.state.memory = memory
        inference_pass_size.usable_memory = lambda _device: 2**36
        rows.clear()
        found = likelihoods(model, pairs)
        assert (rows[0], len(rows) == 1) == (len(pairs), is_whole)
        assert [each.greedy for each in found] == [each.greedy for each in wanted]
        assert [each.log_probability for each in found] == pytest.approx([each.log_probability for each in wanted])


@isolated
def test_many_questions_are_answered_together_as_on_the_cpu():
    second_device.install()
    rows = noting_passes()
    tokenizer = CustomTokenizer(train_bpe([], 257), END_OF_TEXT)
    sampling = Sampling(tokens=3, temperature=0.0, top_k=0, generator=torch.Generator())
    wanted = write_each(on("cpu"), tokenizer, prompts(300, 6), sampling)
    assert max(rows) == 64
    assert write_each(on("cuda"), tokenizer, prompts(300, 6), sampling) == wanted
    assert max(rows) == 300


@isolated
def test_evaluate_gives_the_loss_of_the_cpu_in_fewer_passes():
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder, redirect_stderr(io.StringIO()):
        model = save_bases(Path(folder))["gpt2"]
        second_device.install()
        rows = noting_passes()
        texts = [f"text number {number} " * 40 for number in range(20)]
        wanted = fedgpt2.evaluate(model, texts, seq_len=64, device="cpu")
        assert max(rows) == 64
        found = fedgpt2.evaluate(model, texts, seq_len=64, device="cuda")
    assert max(rows) > 128
    assert (found.tokens, found.loss) == (wanted.tokens, pytest.approx(wanted.loss, abs=0.02))


@isolated
def test_a_run_measures_its_validation_loss_in_one_pass():
    second_device.install(capabilities=[(8, 0)])
    evaluation._SAMPLE_TOKENS = 2
    rows = noting_passes()
    with tempfile.TemporaryDirectory() as folder:
        fedgpt2.train(
            observer=Observer(),
            rounds=1,
            device="cuda",
            model={"preset": "1x1x4x64", "vocabulary": 300},
            data={"source": "sample"},
            run={"dir": folder, "eval_windows": 200},
            validator={"port": 0},
            dashboard={"port": 0},
        )
    assert max(rows) == 200


@isolated
def test_a_large_pass_of_a_small_model_is_not_divided_into_many_packs():
    second_device.install()
    batch = packed([[(50, 10)]] * 400, 64)
    batch.tokens[:, :45] = batch.tokens[0, :45]
    shape = structs.replace(SHAPE, n_embd=512, block_size=2048)
    models = (GPT2(shape, FlatState(shape.schema()).to(device)) for device in ("cpu", "cuda"))
    on_cpu, on_card = (DeviceBatch.of(batch, model.device).passes(400, model) for model in models)
    assert all(each.pack for each in on_cpu)
    assert len(on_cpu) > len(on_card) == 1
