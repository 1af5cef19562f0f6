"""The clipped gradients of a protected site on a GPU."""

import tempfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
import torch.nn.functional as F
import transformers

from fedgpt2.data.packing.examples import padded
from fedgpt2.model.network import build_network
from fedgpt2.training.privacy import clipping, pass_sizes
from fedgpt2.training.privacy import row_gradients as passes
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.isolation import RowsApart
from fedgpt2.training.privacy.row_gradients import ReplayedRows, joined, row_gradients
from tests.gpu import second_device
from tests.gpu.federation import ON_CUDA, REAL
from tests.gpu.isolated import isolated
from tests.model.families.models import save_model
from tests.training.privacy.site import adapted, flat, random_rows, save_bases

pytestmark = pytest.mark.slow

FUSED = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
BACKWARD = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward


def models(folder, family, device="cuda:1", **sizes):
    """Start the emulator, and return the same network with adapters on the CPU and on the device."""
    transformers.logging.disable_progress_bar()
    base = save_bases(Path(folder))["gpt2"] if family == "gpt2" else save_model(Path(folder), family, **sizes)
    here = adapted(base, 0.3)
    if device != REAL:
        second_device.install(kind=device.partition(":")[0])
    else:  # these are the tests by which a release comes onto that list
        passes.TESTED_TORCH += (".".join(torch.__version__.split(".")[:2]),)
    return here, build_network(here.shape, here.weights.to(device))


def summing(model, precision="fp32"):
    """Return a function that gives the sum of some units, of which none may fail. A unit is a row, or a list."""
    clipper = Clipper(model, precision, 32)

    def summed(units):
        result = clipper.sum(model, [each if isinstance(each, list) else [each] for each in units], lambda: None)
        assert not result.faults
        return flat(result.tensors.values())

    return summed


def passes_in(work):
    """Return the number of passes in which `work` computes its rows."""
    with patch.object(clipping, "padded", wraps=padded) as padding:
        work()
    return padding.call_count


def use_memory_efficient_kernel():
    """Let attention under a mask address its output as CUDA's memory-efficient kernel does.

    The forward pass lays it out as [rows, tokens, heads, width]. The backward pass assumes that distance between two
    tokens, whatever the tensor's stride is (`o_strideM` in torch's mem_eff_attention/kernel_backward.h).
    """
    attention, dispatch = F.scaled_dot_product_attention, second_device._dispatch

    def attend(q, k, v, attn_mask=None, scale=None, **options):
        if attn_mask is None or not isinstance(q, second_device.OnDevice):
            return attention(q, k, v, attn_mask=attn_mask, scale=scale, **options)
        bias = torch.where(attn_mask, 0.0, -torch.inf).to(v.dtype)
        return FUSED(q.to(v.dtype), k.to(v.dtype), v, attn_mask=bias, scale=scale)[0]

    def run(func, args, kwargs):
        if func.overloadpacket is BACKWARD:
            out = args[4].inner
            memory = F.pad(torch.empty(0, dtype=out.dtype).set_(out.untyped_storage()), (0, out.numel()))
            strides = (*out.stride()[:2], out.shape[1] * out.shape[3], 1)
            read = memory.as_strided(out.shape, strides, out.storage_offset())
            args = (*args[:4], second_device.OnDevice(read, args[4].number), *args[5:])
        result = dispatch(func, args, kwargs)
        if func.overloadpacket is FUSED:
            out = result[0].inner.transpose(1, 2).contiguous().transpose(1, 2)
            return second_device.OnDevice(out, result[0].number), result[1]
        return result

    F.scaled_dot_product_attention, second_device._dispatch = attend, run


@pytest.mark.parametrize("family", ["mistral", "gemma3"])
@isolated
def test_a_row_that_fills_a_sliding_window_reads_no_other_row(family):
    with tempfile.TemporaryDirectory() as folder:
        here, model = models(folder, family)
    use_memory_efficient_kernel()
    rows = random_rows(13, lengths=(18, 22))
    summed = summing(model)
    with_row, without = (summed(some) for some in (rows, rows[1:]))
    assert passes_in(lambda: summed(rows)) == 1
    assert 0.99 < (with_row - without).norm() <= 1
    assert torch.cosine_similarity(with_row, summing(here)(rows), 0) > 0.999


@pytest.mark.parametrize("family", ["gpt2", "llama", "mistral"])
@isolated
def test_a_row_has_the_same_bits_in_every_place_although_fused_attention_adds_in_any_order(family):
    with tempfile.TemporaryDirectory() as folder:
        _, model = models(folder, family, hidden_size=64, intermediate_size=80)
    second_device.state.atomics = True
    use_memory_efficient_kernel()
    rows = random_rows(4, lengths=(17, 22))

    def gradients(some, **options):
        tensors = row_gradients(model, padded(some, 20, len(rows)), "bf16", full=len(rows), **options)
        return torch.cat([each.flatten(1) for each in tensors], 1).cpu()

    wanted = gradients(rows)
    assert wanted.any(1).all()
    assert torch.equal(gradients(rows[::-1]), wanted.flip(0))
    assert torch.equal(gradients(rows[1:3])[:2], wanted[1:3])
    assert torch.equal(gradients(rows, recomputing=True), wanted)


@pytest.mark.parametrize(("family", "precision"), [("gpt2", "bf16"), ("mistral", "bf16"), ("gemma3", "fp32")])
@isolated
def test_one_more_person_moves_the_sum_by_at_most_the_bound(family, precision):
    """`make test-gpu` runs this on a real card. The rows are longer than the sliding windows of these models."""
    with tempfile.TemporaryDirectory() as folder:
        here, model = models(folder, family, REAL or "cuda:1")
    persons = [random_rows(1 + seed % 3, seed, lengths=(18, 30)) for seed in range(9)]
    total = summing(model, precision)
    assert passes_in(lambda: total(persons)) < len(persons)
    whole = total(persons)
    for number in (0, 4):
        change = whole - total(persons[:number] + persons[number + 1 :])
        assert 0.99 < change.norm() <= 1
    exact = (summing(each)(persons[2]) for each in (model, here))  # bf16 is coarse for such adapters
    assert torch.cosine_similarity(*exact, 0) > 0.99


@ON_CUDA
@pytest.mark.parametrize("precision", ["bf16", "fp32"])
@pytest.mark.parametrize("family", ["gpt2", "llama", "gemma3"])
@isolated
def test_a_replayed_row_has_the_same_bits_in_every_place_and_follows_the_weights(family, precision):
    """`make test-gpu` runs this on a real card, with the width of a real model."""
    sizes = {"hidden_size": 576, "intermediate_size": 1536} if REAL and family != "gpt2" else {}
    with tempfile.TemporaryDirectory() as folder:
        _, model = models(folder, family, REAL or "cuda:1", **sizes)
    rows = random_rows(64 if REAL else 4, lengths=(18, 30))
    replayed = ReplayedRows(model, precision)

    def batch(order):
        return padded([rows[number] for number in order], 32)

    places = np.arange(len(rows))
    replayed.add(model, batch(places), row_gradients(model, batch(places), precision, full=len(rows)))
    model.weights.flat.mul_(1.5)
    wanted = joined(row_gradients(model, batch(places), precision, full=len(rows))).cpu()
    assert wanted.any(1).all()
    for shift in (0, 1, len(rows) // 2):
        order = np.roll(places, shift)
        assert torch.equal(joined(replayed.gradients(model, batch(order))).cpu(), wanted[order])


@isolated
def test_rows_are_computed_one_at_a_time_if_a_replay_changes_them():
    with tempfile.TemporaryDirectory() as folder:
        _, model = models(folder, "gpt2")
    rows = random_rows(3, lengths=(10, 17))
    wanted = summing(model)(rows)
    torch.cuda.CUDAGraph.replay = lambda _: None
    assert (summing(model)(rows) - wanted).norm() < 1e-3 * wanted.norm()


@pytest.mark.parametrize("outputs", [1, 2, 16])
@isolated
def test_a_batched_product_that_adds_its_last_pair_in_another_order_is_not_used(outputs):
    second_device.install()
    bmm = torch.bmm
    torch.bmm = lambda left, right: torch.cat([bmm(left[:-1], right[:-1]), bmm(left[-1:].flip(2), right[-1:].flip(1))])
    row = torch.randn(32, 96)
    rows, factor = row.repeat(4, 1).to("cuda:1"), torch.randn(96, outputs).to("cuda:1")
    with RowsApart(4, 32, 4):
        first, *_, last = torch.split(rows @ factor, 32)
    assert torch.equal(first.cpu(), last.cpu())


@isolated
def test_the_host_waits_once_in_a_step():
    with tempfile.TemporaryDirectory() as folder:
        _, model = models(folder, "gpt2")
    pass_sizes.GPU_TOKENS = 4 * 32
    rows = random_rows(12, lengths=(10, 17))
    summed = summing(model, "bf16")
    summed(rows)  # tries the kernels
    for count in (1, 3):
        with second_device.label(f"{count} passes"):
            summed(rows[: 4 * count])
        counts = second_device.counts[f"{count} passes"]
        assert (counts["syncs"], counts["d2h"], counts["replays"]) == (1, 1, 2 * count)


@pytest.mark.parametrize("device", ["cuda:1", "mps"])
@isolated
def test_rows_are_clipped_as_on_a_cpu_and_one_that_overflows_counts_as_zero(device):
    with tempfile.TemporaryDirectory() as folder:
        both = models(folder, "gpt2", device)
    rows = random_rows(5, lengths=(10, 17))

    clipped_sum = clipping._clipped_sum

    def spoilt(gradients, rows):
        gradients[0][1].fill_(torch.nan)
        gradients[-1][3].fill_(1e30)
        return clipped_sum(gradients, rows)

    clipping._clipped_sum = spoilt
    units = [[row] for row in rows]
    wanted, found = (Clipper(model, "fp32", 16).sum(model, units, lambda: None) for model in both)
    assert found.faults == wanted.faults == [clipping.OVERFLOW] * 2
    wanted, found = (flat(each.tensors.values()) for each in (wanted, found))
    assert (found - wanted).norm() < 0.03 * wanted.norm()  # a GPU holds the base in 16 bits
