"""The loss and gradient of packed conversations are those that transformers gives for them one by one."""

import pytest
import torch
from torch.nn.functional import cross_entropy

from fedgpt2.api.language_model import open_any
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.loss import add_gradient, mean_loss
from fedgpt2.model.network import Kernels, Network
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.types import ModelShape
from tests.model.families.models import CONTEXT, MODELS, in_transformers
from tests.support.packed_conversations import conversations, error, gradient_of, unequal

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=300, vocab_size=257)  # two blocks of queries


@pytest.fixture(scope="module", params=["gpt2", *MODELS])
def pair(request, saved):
    """A model here and in transformers, and a batch for it."""
    if request.param != "gpt2":
        folder = saved(request.param)
        return open_any(folder).network, in_transformers(folder), unequal(CONTEXT)
    from transformers import GPT2Config, GPT2LMHeadModel

    ours = GPT2(SHAPE, initialise(SHAPE, 0))
    theirs = GPT2LMHeadModel(GPT2Config(vocab_size=257, n_positions=300, n_embd=16, n_layer=2, n_head=2)).eval()
    theirs.transformer.load_state_dict(ours.weights.views)
    return ours, theirs, unequal(SHAPE.block_size)


def with_kernels(model, batch, kernels):
    out = model.weights.empty_like()
    model.bind_grads(out)
    tensors = DeviceBatch.of(batch, model.device)
    add_gradient(model, tensors, out, divisor=batch.n_targets, precision="fp32", check=lambda: None, kernels=kernels)
    model.bind_grads(None)
    return out.flat


@pytest.mark.slow
def test_a_batch_equals_its_conversations_one_by_one(pair):
    ours, theirs, batch = pair
    loss = 0.0
    for tokens, learnt in conversations(batch):
        ids = torch.from_numpy(tokens)
        losses = cross_entropy(theirs(ids[None, :-1]).logits[0], ids[1:], reduction="none")
        loss += losses[learnt[1:]].sum() / batch.n_targets
    loss.backward()
    wanted = ours.weights.empty_like()
    for name, parameter in theirs.named_parameters():
        wanted.views[name.removeprefix("transformer.")].copy_(parameter.grad)

    for micro_batch in (1, 4):
        result, found = gradient_of(Exact(micro_batch, "fp32"), ours, batch)
        assert result.loss == pytest.approx(loss.item(), rel=1e-6)
        assert result.tokens == len(batch) * batch.seq_len
        assert error(found.flat, wanted.flat) < 1e-5
        assert mean_loss(ours, batch, micro_batch=micro_batch, precision="fp32") == pytest.approx(result.loss)
    assert error(with_kernels(ours, batch, Kernels.recomputing()), wanted.flat) < 1e-5


def test_an_architecture_without_attention_masks_computes_the_same():
    class OneByOne(GPT2):
        packed_states = Network.packed_states

    batch = unequal(16)
    models = [kind(SHAPE, initialise(SHAPE, 0)) for kind in (OneByOne, GPT2)]
    assert error(*(gradient_of(Exact(4, "fp32"), model, batch)[1].flat for model in models)) < 1e-5
    names = SHAPE.spec().names("matrix", layer=1)
    torch.testing.assert_close(*(token_factors(model, batch, batch.loss_mask, names) for model in models))
