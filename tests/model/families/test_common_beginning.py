"""A beginning that conversations or prompts have in common is computed once, and changes nothing but rounding."""

import threading

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from fedgpt2.batch import Batch
from fedgpt2.config import Model
from fedgpt2.model.batch_decoding import Decoding
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.loss import mean_loss, part_losses, part_sizes
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.pretrained.initial_model import initial_weights, sized
from fedgpt2.training.gradient.exact import Exact
from tests.model.families.models import in_transformers, save_model

WIDE = {"max_position_embeddings": 128}
FAMILIES = {
    "llama": WIDE,
    "qwen3": WIDE,
    "smollm3": WIDE,
    "gemma2": WIDE | {"sliding_window": 64},
    "mistral": WIDE | {"sliding_window": 64},
}


def conversations(seed):
    """Two system messages; a row that repeats another, one that continues it, and one without a target."""
    rng = np.random.default_rng(seed)
    systems = [rng.integers(1, 200, 14).tolist() for _ in range(2)]
    rows = [systems[number % 3 // 2] + rng.integers(1, 200, rng.integers(2, 5)).tolist() for number in range(8)]
    rows += [rows[0], [*rows[1], 7, 8]]
    return [(row, [at >= len(row) - 2 for at in range(len(row))]) for row in rows] + [(rows[2], [False] * len(rows[2]))]


def packed(rows, length=41):
    tokens = np.zeros((-(-len(rows) // 2), length), np.uint16)
    learnt, starts = np.zeros((2, *tokens.shape), np.bool_)
    for sequence in range(len(tokens)):
        at = 0
        for row, mask in rows[2 * sequence : 2 * sequence + 2]:
            tokens[sequence, at : at + len(row)] = row
            learnt[sequence, at : at + len(row)] = mask
            starts[sequence, at] = True
            at += len(row)
        starts[sequence, at] = True
    return Batch(tokens, learnt, starts)


def network_of(folder):
    model = sized(Model(init=str(folder)))
    return build_network(model.shape, initial_weights(model))


def gradient(network, batch):
    out = network.weights.empty_like()
    return Exact(2, "fp32")(network, batch, out=out, stop=threading.Event()).loss, out


def has_pack(network, batch):
    return any(each.pack for each in DeviceBatch.of(batch, network.device).passes(2, network))


@pytest.mark.parametrize("family", FAMILIES)
def test_the_gradient_is_that_of_transformers_on_each_conversation_alone(tmp_path, family):
    folder = save_model(tmp_path, family, **FAMILIES[family])
    network = network_of(folder)
    rows = conversations(0)
    batch = packed(rows)
    assert has_pack(network, batch)
    loss, ours = gradient(network, batch)

    theirs = in_transformers(folder)
    total = 0
    for row, mask in rows:
        tokens, counts = torch.tensor(row), torch.tensor(mask[1:])
        logits = theirs(tokens[None]).logits[0, :-1]
        total += F.cross_entropy(logits[counts], tokens[1:][counts], reduction="sum") / batch.n_targets
    total.backward()
    assert loss == pytest.approx(total.item(), rel=1e-5)
    for name, parameter in theirs.named_parameters():
        torch.testing.assert_close(ours.views[name], parameter.grad, atol=2e-5, rtol=1e-3)


@pytest.mark.parametrize("seed", range(5))
def test_gpt2_has_the_same_gradient_and_losses_without_packs(seed):
    shape = Model("2x2x32x128x200").shape
    network = build_network(shape, random_weights(shape, seed))
    batch = packed(conversations(seed))

    def results():
        how = {"micro_batch": 2, "precision": "fp32"}
        losses = [mean_loss(network, batch, **how), *part_losses(network, batch, part_sizes(batch), **how)]
        return torch.cat([torch.tensor(losses), gradient(network, batch)[1].flat])

    assert has_pack(network, batch)
    with_packs = results()
    network.max_shared = 0
    torch.testing.assert_close(with_packs, results(), atol=1e-5, rtol=1e-4)


def test_a_narrow_window_and_different_beginnings_rule_packs_out(tmp_path):
    rows = conversations(0)
    assert not has_pack(network_of(save_model(tmp_path / "narrow", "mistral")), packed(rows))
    different = [([number + 1] * 20, [False] * 19 + [True]) for number in range(8)]
    assert not has_pack(network_of(save_model(tmp_path / "wide", "llama", **WIDE)), packed(different))


@pytest.mark.parametrize("family", ["gpt2", "llama", "gemma2", "mistral"])
def test_prompts_with_a_common_beginning_get_their_own_logits_also_beyond_a_sliding_window(tmp_path, family):
    if family == "gpt2":
        shape = Model("2x2x32x128x200").shape
        network = build_network(shape, random_weights(shape, 0))
    else:
        window = {} if family == "llama" else {"sliding_window": 19}
        network = network_of(save_model(tmp_path, family, **WIDE, **window))
    common = list(range(20, 32))
    prompts = [[*common, 5], [*common, 1, 2, 3, 4], common, [*common, 9, 9]]
    together = Decoding(network, prompts, "fp32")
    alone = [Decoding(network, [prompt], "fp32") for prompt in prompts]
    for step in range(7):
        expected = torch.cat([each.next_logits() for each in alone])
        torch.testing.assert_close(together.next_logits(), expected, atol=1e-4, rtol=1e-4)
        for each in (together, *alone):
            each.append(torch.full((len(each.tokens),), 40 + step))
        if step == 1:
            together.keep([0, 2, 3])
            del alone[1]
