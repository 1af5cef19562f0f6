"""Adapters compute what transformers does with the merged weights."""

import gc

import pytest
import torch
import torch.nn.functional as F

from fedgpt2.model.lora.adapters import NEW_TOKENS, factor_names
from fedgpt2.model.lora.frozen_base import Quantised, is_loaded, load_base
from fedgpt2.model.lora.memory import base_bytes
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.training.gradient.exact import Exact
from tests.model.families.models import MODELS, in_transformers
from tests.model.lora.bases import WINDOWS, adapted, gradient_of, save_base, trained_weights

CPU = torch.device("cpu")
TOKENS = torch.from_numpy(WINDOWS)


@pytest.fixture(params=["fp32", "bf16"])
def held_in(request, monkeypatch):
    """The precision in which this CPU is faster."""
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base.native_precision", lambda _device: request.param)
    return request.param


def merged_logits(folder, shape, trained):
    model = in_transformers(folder).float()
    merged = {}
    for name, values in model.named_parameters():
        published = name.removeprefix("transformer.")
        spec = shape.spec().frozen[published]
        if spec.role == "matrix":
            a, b = (trained[each] for each in factor_names(published))
            matrix = values.detach().T if spec.output_axis else values.detach()
            if shape.lora.bits == 4:
                matrix = Quantised.of(matrix, CPU).to(torch.float32)
            matrix = matrix + 32 / 4 * b @ a
            merged[name] = matrix.T if spec.output_axis else matrix
        elif spec.role in NEW_TOKENS:
            merged[name] = values.index_add(0, torch.tensor(shape.lora.tokens), trained[NEW_TOKENS[spec.role]])
    return torch.func.functional_call(model, merged, TOKENS[:, :-1]).logits


def compare(folder, **changes):
    shape = adapted(folder, tokens=(3, 7), **changes)
    network = build_network(shape, trained_weights(shape))
    trained = {name: values.clone().requires_grad_() for name, values in network.weights.views.items()}
    logits = merged_logits(folder, shape, trained)
    loss = F.cross_entropy(logits.flatten(0, 1), TOKENS[:, 1:].flatten())
    loss.backward()

    close = {"atol": 1e-4, "rtol": 1e-3}
    torch.testing.assert_close(network.logits(network(TOKENS[:, :-1])), logits, **close)
    torch.testing.assert_close(network.logits(network.reader()(TOKENS[0, :-1]))[0], logits[0, -1], **close)
    assert mean_loss(network, WINDOWS, micro_batch=1, precision="fp32") == pytest.approx(loss.item(), rel=1e-5)
    expected = {name: values.grad for name, values in trained.items()}
    torch.testing.assert_close(dict(gradient_of(network).views), expected, **close)
    return network


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gpt2", *(name for name in MODELS if name != "150000 tokens")])
def test_logits_and_gradients_are_those_of_the_merged_model(name, tmp_path):
    compare(save_base(tmp_path, name))


@pytest.mark.slow
def test_a_base_in_any_type_computes_in_any_precision(held_in, tmp_path):
    network = compare(save_base(tmp_path, vocab_size=17_000 + (held_in == "bf16")))  # a base of its own
    assert network.head.dtype.itemsize == {"fp32": 4, "bf16": 2}[held_in]
    assert F.cosine_similarity(gradient_of(network).flat, gradient_of(network, Exact(2, "bf16")).flat, 0) > 0.99


@pytest.mark.slow
def test_four_bits_give_gradients_after_an_evaluation_and_take_the_estimated_bytes(tmp_path):
    network = compare(save_base(tmp_path, "untied"), bits=4)
    base = load_base(network.shape, CPU)
    exact = load_base(adapted(tmp_path), CPU)
    size = sum(each.nbytes for each in base.others.values())
    for name, matrix in base.matrices.items():
        size += matrix.packed.nbytes + matrix.scales.nbytes
        assert 0.05 < (matrix.to(torch.float32) - exact.matrices[name]).norm() / exact.matrices[name].norm() < 0.12
    assert size == base_bytes(network.shape, network.head.dtype.itemsize)


@pytest.mark.slow
def test_new_adapters_change_nothing_and_all_networks_share_one_base(tmp_path):
    shape = adapted(save_base(tmp_path, vocab_size=300))
    first = build_network(shape, random_weights(shape, 0))
    second = build_network(shape, random_weights(shape, 1))
    torch.testing.assert_close(first.logits(first(TOKENS)), in_transformers(tmp_path).float()(TOKENS).logits)
    assert first.head.data_ptr() == second.head.data_ptr()
    del first, second
    gc.collect()
    assert not is_loaded(shape, CPU)
