"""With real weights, an honest miner on a GPU passes the exact check of a host on a CPU. It needs the hub.

The CPU imitates tensor cores: it rounds the inputs and the result of a product to 16 bits, and sums in fp32.
In this way, SmolLM2-135M keeps bf16, the published GPT-2 gets fp16, and Pythia-160M gets fp32. The first two are near
the limit, so another text or LoRA may give the other 16-bit type.
"""

import sys
from itertools import combinations

import numpy as np
import pytest
import torch
from tests.support.packed_conversations import gradient_of
from torch.utils._python_dispatch import TorchDispatchMode

from fedgpt2.batch import Batch
from fedgpt2.config import Lora, Model
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from fedgpt2.model.device.precision import dtype_of
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.precision_check import measure_precision
from fedgpt2.model.pretrained.initial_model import initial_tokenizer, initial_weights, sized, with_base
from fedgpt2.protocol.step_log import folded
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.validator.audit.exact import _agreement
from fedgpt2.validator.ranking.verified.log_checks import exact_share

PRODUCTS = (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.bmm)
NEEDS_FP32 = {"EleutherAI/pythia-160m": True, "openai-community/gpt2": False, "HuggingFaceTB/SmolLM2-135M": False}


class TensorCores(TorchDispatchMode):
    def __torch_dispatch__(self, operation, _types, args=(), kwargs=None):
        options = dict(kwargs or {})
        if operation.overloadpacket not in PRODUCTS or args[-1].itemsize != 2:
            return operation(*args, **options)
        out = options.pop("out", None)
        result = operation.overloadpacket(*(each.float() for each in args), **options)
        return result.to(args[-1].dtype) if out is None else out.copy_(result)


def imitate_gpu(monkeypatch):
    def arithmetic(_device, precision):
        return torch.autocast("cpu", dtype_of(precision), enabled=precision != "fp32")

    monkeypatch.setattr("fedgpt2.model.loss.arithmetic", arithmetic)
    monkeypatch.setattr("fedgpt2.model.precision_check._WITH_FP16", "cpu")
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base.native_precision", lambda _: "bf16")
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base._LOADED", {})


@pytest.mark.parametrize("lora", [Lora(), Lora(16)], ids=["all weights", "adapters"])
@pytest.mark.parametrize("name", NEEDS_FP32)
def test_the_default_precision_is_exact_enough(name, lora, monkeypatch):
    monkeypatch.setattr("fedgpt2.model.lora.frozen_base.native_precision", lambda _: "fp32")
    settings = with_base(sized(Model(init=name), lora))
    weights = initial_weights(settings) or random_weights(settings.shape, 0)
    tokenizer = initial_tokenizer(settings)
    texts = [" ".join(SampleSource.load().documents(Pool.ASSIGN, page))[:2000] for page in (0, 10, 20)]
    batches = [Batch(tokenizer.encode(text)[None, :129]) for text in texts]
    host = build_network(settings.shape, weights)
    exact = [gradient_of(Exact(1, "fp32"), host, batch)[1].flat for batch in batches]

    imitate_gpu(monkeypatch)
    friend = build_network(settings.shape, weights)
    with TensorCores():
        rounded = [gradient_of(Exact(1, "bf16", if_coarse="refine"), friend, batch)[1].flat for batch in batches]
    finding = measure_precision(friend, batches[0], "bf16")
    pairs = zip(rounded, exact, strict=True)
    cosine = min(float(torch.cosine_similarity(one[::7].double(), other[::7].double(), 0)) for one, other in pairs)
    sketcher = Sketcher("ab" * 32, 1)
    claimed, true = (folded(np.stack([sketcher(each).double() for each in part])) for part in (rounded, exact))
    check = min(_agreement(claimed[i], true[i], true[j]) for i, j in combinations(range(len(batches)), 2))
    sys.stdout.write(f"{name}, rank {lora.rank}: {finding}, cosine {cosine:.4f}, check {check:.4f}\n")
    assert (finding.precision == "fp32") == NEEDS_FP32[name]
    assert cosine >= 0.99
    assert exact_share(check, short_answers=False) == 1
