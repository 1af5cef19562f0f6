"""The passes of the fast way give the gradient of transformers, and their layers are compiled whole and only once."""

from functools import partial

import jaxtyping
import numpy as np
import pytest
import torch
from torch.func import functional_call
from torch.nn.functional import cross_entropy
from transformers import AutoModelForCausalLM

from fedgpt2.api.language_model import open_any
from fedgpt2.batch import Batch
from fedgpt2.model.compiling import compiled_kernels
from fedgpt2.model.lora.adapters import factor_names
from fedgpt2.model.lora.frozen_base import Quantised
from fedgpt2.model.lora.layers import AdaptedLinear
from fedgpt2.model.network import build_network
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way import FastWay
from fedgpt2.types import Adapters
from tests.model.families.models import CONTEXT, MODELS
from tests.model.lora.bases import adapted, save_base, trained_weights
from tests.model.lora.conftest import _own_index  # noqa: F401  (a fixture)
from tests.support.packed_conversations import conversations, error, gradient_of, packed, unequal

UNSUITED = ("gemma2", "phi4 mini")
SUITED = ["gpt2", *(name for name in MODELS if name not in UNSUITED)]
COMPILED = ("gpt2", "llama", "qwen3", "gemma3", "phi3")


def batches():
    """Text, conversations, and conversations with a common beginning."""
    text = Batch(np.random.default_rng(0).integers(257, size=(3, CONTEXT + 1)))
    alike = packed([[(20, 3)], [(22, 9)], [(12, 12)], [(20, 1)]] * 2, CONTEXT)
    alike.tokens[:, :18] = alike.tokens[0, :18]
    return [text, unequal(CONTEXT), alike]


def networks(folder, name, *, lora):
    save_base(folder, name)
    shape = adapted(folder) if lora else None
    ours = build_network(shape, trained_weights(shape)) if lora else open_any(folder).network
    return ours, AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32).eval()


def in_transformers(ours, theirs, batch):
    """Return the loss and the gradient for the documents one by one. Adapters are merged into their matrices."""
    leaves = {name: view.clone().requires_grad_() for name, view in ours.weights.views.items()}
    prefix = "" if ours.shape.architecture else "transformer."
    tensors = {prefix + name: leaf for name, leaf in leaves.items()}
    if lora := ours.shape.lora:
        tensors = {}
        for name, matrix in ours.shape.spec().frozen.items():
            if matrix.role == "matrix":
                first, second = map(leaves.get, factor_names(name))
                change = lora.alpha / lora.rank * second @ first
                tensors[prefix + name] = theirs.get_parameter(prefix + name) + (change.T if prefix else change)
    loss = 0.0
    for tokens, learnt in conversations(Batch.from_marked(batch.marked())):
        ids = torch.from_numpy(tokens.astype(np.int64))
        logits = functional_call(theirs, tensors, ids[None, :-1]).logits[0]
        loss += cross_entropy(logits, ids[1:], reduction="none")[learnt[1:]].sum() / batch.n_targets
    return loss.item(), torch.cat([each.flatten() for each in torch.autograd.grad(loss, list(leaves.values()))])


def check(ours, theirs, stage):
    for batch in batches():
        said = []
        exact = Exact(4, "fp32", FastWay.trusting(stage), said.append)
        result, found = gradient_of(exact, ours, batch)
        loss, wanted = in_transformers(ours, theirs, batch)
        assert not said
        assert result.loss == pytest.approx(loss, rel=1e-5)
        assert error(found.flat, wanted) < 1e-4


@pytest.mark.slow
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("name", SUITED)
def test_offsets_give_the_gradient_of_transformers(name, lora, tmp_path):
    check(*networks(tmp_path, name, lora=lora), "packed")


@pytest.mark.slow
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("name", SUITED)
def test_a_network_tells_the_size_of_its_heads(name, lora, tmp_path):
    ours, theirs = networks(tmp_path, name, lora=lora)
    assert {module.head_dim for module in theirs.modules() if hasattr(module, "head_dim")} == {ours.head_size}


@pytest.mark.slow
# torch's compiler causes these, and hides them from users
@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:.*should not be instantiated")
@pytest.mark.parametrize("lora", [False, True])
@pytest.mark.parametrize("name", COMPILED)
def test_each_kind_of_layer_is_traced_whole_and_once_for_all_shapes(name, lora, tmp_path, monkeypatch, request):
    monkeypatch.setattr(jaxtyping.config, "jaxtyping_disable", True)  # the tests' type checks cannot be traced
    graphs = []

    def backend(graph, _inputs, **_options):
        graphs.append(graph)
        return graph

    monkeypatch.setattr(torch, "compile", partial(torch.compile, backend=backend))
    request.addfinalizer(compiled_kernels.cache_clear)
    compiled_kernels.cache_clear()
    torch.compiler.reset()
    check(*networks(tmp_path, name, lora=lora), "compiled")
    assert len(graphs) == 1 + (2 if name == "gemma3" else 1)  # the softmax, and the kinds of layers


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:The .grad attribute", "ignore:.*should not be instantiated")
@pytest.mark.filterwarnings("ignore:`torch.jit.script_method` is deprecated")
@pytest.mark.parametrize("bits", [4, 16])
def test_a_compiled_adapter_keeps_no_converted_matrix_for_the_backward_pass(bits, monkeypatch):
    monkeypatch.setattr(jaxtyping.config, "jaxtyping_disable", True)
    matrix = torch.randn(96, 64, generator=torch.Generator().manual_seed(0))
    layer = AdaptedLinear(64, 96, Adapters(base="0" * 64, rank=4)).to_empty(device="cpu").bfloat16()
    layer.matrix = Quantised.of(matrix, matrix.device) if bits == 4 else matrix.half()
    for factor in (layer.lora_A, layer.lora_B):
        torch.nn.init.ones_(factor["default"].weight)
    x = torch.ones(5, 64, dtype=torch.bfloat16, requires_grad=True)
    compiled = torch.compile(layer, fullgraph=True, backend="aot_eager_decomp_partition")
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda each: saved.append(each) or each, lambda each: each):
        y = compiled(x)
    assert saved
    assert not [each for each in saved if each.numel() == matrix.numel() and each.dtype == torch.bfloat16]
    torch.testing.assert_close(*(torch.autograd.grad(each.sum(), x) for each in (y, layer(x))))


@pytest.mark.slow
@pytest.mark.parametrize("name", UNSUITED)
def test_an_unsuited_model_keeps_the_plain_way(name, saved):
    ours, said = open_any(saved(name)).network, []
    _, found = gradient_of(Exact(4, "fp32", FastWay(always=True), said.append), ours, unequal(CONTEXT))
    assert found.flat.equal(gradient_of(Exact(4, "fp32"), ours, unequal(CONTEXT))[1].flat)
    assert [line.partition(":")[0] for line in said] == ["the fast step is not used"]
