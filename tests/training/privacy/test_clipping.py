"""One unit changes a site's sum by at most 1, whatever weights the host has chosen."""

import gc
import re
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from peft import PeftModel

from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.model.pretrained.adapter_weights import adapter_files
from fedgpt2.training.privacy import clipping
from fedgpt2.training.privacy.clipping import OVERFLOW, SMALLEST_NORM, Clipper
from fedgpt2.training.privacy.row_gradients import TESTED_TORCH, row_gradients, second_factors
from tests.model.families.models import in_transformers
from tests.training.privacy.home import go_on
from tests.training.privacy.site import adapted, clipper_for, flat, random_rows

FAMILIES = ["gpt2", "llama"]
PRECISIONS = ["fp32", "bf16"]
LAST_BITS = 1e-12  # of a sum in fp64; a change of any row's gradient in fp32 is far larger


def summing(model, precision="fp32", longest=60, *, anew=False):
    """Return a function that gives the sum of some units, and their faults. A unit is a row, or a list of rows.

    `anew`: whether the passes are fitted to this very model and moment, and not to any earlier one of its shape.
    """
    clipper = (Clipper if anew else clipper_for)(model, precision, longest)

    def summed(units):
        result = clipper.sum(model, [each if isinstance(each, list) else [each] for each in units], go_on)
        return flat(result.tensors.values()), result.faults

    return summed


def in_peft(base, model, folder):
    """Return the model as transformers and peft compute it, and its second factors."""
    for name, content in adapter_files(model.shape, model.weights, torch.float32, None, "auto").items():
        (folder / name).write_bytes(content)
    reference = PeftModel.from_pretrained(in_transformers(base), folder, is_trainable=True).eval()
    parameters = dict(reference.named_parameters())
    wanted = [
        next(each for path, each in parameters.items() if path.endswith(name)) for name in second_factors(model.shape)
    ]
    return reference, wanted


def summed_loss(reference, row):
    tokens = torch.from_numpy(row.tokens.astype(np.int64))
    losses = F.cross_entropy(reference(tokens[None, :-1], use_cache=False).logits[0], tokens[1:], reduction="none")
    return losses[row.learnt[1:].tolist()].sum()


def by_autograd(base, model, rows, folder):
    """Return each row's gradient as transformers and peft compute it, for the row alone."""
    reference, wanted = in_peft(base, model, folder)
    return [flat(torch.autograd.grad(summed_loss(reference, row), wanted)).double() for row in rows]


@pytest.mark.usefixtures("in_fp32")
@pytest.mark.parametrize("family", FAMILIES)
def test_clipped_gradients_are_those_of_autograd_row_by_row(bases, family, tmp_path):
    model = adapted(bases[family], 0.05)
    rows = random_rows(20)
    exact = by_autograd(bases[family], model, rows, tmp_path)
    clipped = [gradient / gradient.norm().clamp(min=SMALLEST_NORM) for gradient in exact]
    summed = summing(model)
    for row, wanted in zip(rows[:6], clipped, strict=False):
        assert (summed([row])[0] - wanted).norm() < 1e-3
    total, faults = summed(rows)
    assert (total - sum(clipped)).norm() < 2e-3
    assert not faults


@pytest.mark.parametrize("family", FAMILIES)
def test_recomputing_the_activations_changes_no_gradient(bases, family):
    model = adapted(bases[family], 0.05)
    batch = padded(random_rows(3), 32)
    torch.testing.assert_close(
        row_gradients(model, batch, "fp32", recomputing=True), row_gradients(model, batch, "fp32")
    )


def test_a_short_gradient_is_not_blown_up_to_the_whole_norm(bases):
    model = adapted(bases["gpt2"])
    model.weights.flat.mul_(1e-6)
    assert 0 < summing(model)(random_rows(1))[0].norm() < 0.1


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("size", [1, 1e3, 1e6])
@pytest.mark.parametrize("family", FAMILIES)
def test_weights_that_amplify_rounding_let_one_row_change_no_other(bases, family, size, precision):
    model = adapted(bases[family], size)
    rows = random_rows(40, lengths=(10, 22))
    summed = summing(model, precision)
    without, _ = summed(rows)
    for planted in random_rows(3, seed=1, lengths=(10, 60)):
        change = summed([planted, *rows])[0] - without
        assert change.norm() <= 1
        assert (change - summed([planted])[0]).norm() < 1e-4


@pytest.mark.parametrize("precision", PRECISIONS)
def test_tokens_whose_gradients_cancel_do_not_escape_the_bound(bases, precision):
    model = adapted(bases["gpt2"])  # with B = 0, the host may choose A freely
    (row,) = random_rows(1, lengths=(33, 34))
    layer = model.get_submodule("h.0.mlp.c_proj")
    seen = {}

    def keep(_module, inputs, output):
        seen["inputs"] = inputs[0][0].detach().double()
        output.register_hook(lambda errors: seen.update(errors=errors[0].double()))

    with layer.register_forward_hook(keep):
        row_gradients(model, padded([row], 32), precision)
    # The layer has fewer outputs than the row has tokens, so some sums of their errors are 0.
    cancelling = torch.linalg.svd(seen["errors"]).U[:, -4:]
    first = model.weights.views["h.0.mlp.c_proj.lora_A.default.weight"]
    summed = summing(model, precision)
    for size in (1e3, 1e6, 1e9):
        first.copy_(size * (torch.linalg.pinv(seen["inputs"]) @ cancelling).T)
        assert 0.99 < summed([row])[0].norm() <= 1


def failing_units():
    """Return some units, and two that have the token 250: a single row, and a person with one such row."""
    units = [*random_rows(12, lengths=(10, 16)), *(random_rows(3, seed, lengths=(10, 16)) for seed in (1, 2))]
    row = Example(np.array([5, 6, 250, 7, 8, 9], np.uint16), np.arange(6) > 2)
    return units, (row, [*random_rows(2, 3, lengths=(10, 16)), row, *random_rows(1, 4, lengths=(20, 21))])


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_unit_with_a_row_that_overflows_counts_as_zero_and_touches_no_other(bases, family, precision):
    model = adapted(bases[family], 0.05)
    summed = summing(model, precision)
    units, planted = failing_units()
    without, _ = summed(units)
    assert without.norm() > 1
    (name,) = model.shape.without_lora().spec().names("embedding")
    embedding = model.get_submodule(name.removesuffix(".weight"))
    with embedding.register_forward_hook(lambda _, read, rows: rows / (read[0] != 250)[..., None]):
        for unit in planted:
            with_unit, faults = summed([*units[:5], unit, *units[5:]])
            assert faults == [OVERFLOW]
            assert (with_unit - without).norm() < LAST_BITS


@pytest.mark.parametrize("error", [IndexError, RuntimeError, TypeError, AssertionError, torch.OutOfMemoryError])
def test_a_unit_with_a_row_on_which_the_model_fails_counts_as_zero_and_touches_no_other(bases, error):
    model = adapted(bases["gpt2"], 0.05)
    summed = summing(model)
    units, planted = failing_units()
    without, _ = summed(units)

    def trip(_module, read):
        if 250 in read[0].flatten().tolist():
            raise error("the cause")

    with model.get_submodule("wte").register_forward_pre_hook(trip):
        for unit in planted:
            with_unit, (cause,) = summed([*units[:5], unit, *units[5:]])
            assert error.__name__ in cause
            assert "the cause" in cause
            assert (with_unit - without).norm() < LAST_BITS


def test_a_row_that_exhausts_the_memory_counts_as_zero(bases):
    model = adapted(bases["gpt2"], 0.05)
    summed = summing(model)
    rows = random_rows(5, lengths=(10, 16))

    def allocate(_module, read):
        if read[0].shape[1] > 40:
            raise torch.OutOfMemoryError

    with model.get_submodule("wte").register_forward_pre_hook(allocate):
        with_row, faults = summed([*random_rows(1, lengths=(50, 51)), *rows])
    assert len(faults) == 1
    assert torch.equal(with_row, summed(rows)[0])


def test_a_model_that_mixes_the_rows_of_a_pass_gets_them_one_by_one(bases):
    model = adapted(bases["gpt2"], 0.05)
    planted, *rows = random_rows(8, lengths=(10, 16))
    with model.get_submodule("wte").register_forward_hook(lambda _, _read, rows: rows + 9 * rows.mean(0)):
        summed = summing(model, longest=16, anew=True)
        assert 0.99 < (summed([planted, *rows])[0] - summed(rows)[0]).norm() <= 1


def test_the_pinned_torch_is_one_on_which_shared_passes_are_tested():
    """After an upgrade, add the release once the tests of isolation pass with it, on a real card too."""
    requirements = (Path(__file__).parents[3] / "requirements.txt").read_text()
    assert re.search(r"(?m)^torch==(\d+\.\d+)", requirements)[1] in TESTED_TORCH


@pytest.mark.parametrize("release", [f"{TESTED_TORCH[0]}.1+cpu", f"{TESTED_TORCH[0]}0.0"], ids=["tested", "later"])
def test_rows_share_a_pass_only_on_a_tested_release_of_torch(bases, monkeypatch, release):
    model = adapted(bases["gpt2"], 0.05)
    monkeypatch.setattr(torch, "__version__", release)
    summed = summing(model, longest=16, anew=True)
    sizes = []
    with model.get_submodule("wte").register_forward_pre_hook(lambda _, read: sizes.append(len(read[0]))):
        assert not summed(random_rows(4, lengths=(10, 16)))[1]
    assert len(sizes) == (1 if release.endswith("cpu") else 4)


@pytest.mark.usefixtures("in_fp32")
@pytest.mark.parametrize("held", [1, 1 << 27])
def test_the_rows_of_a_person_are_added_up_and_then_clipped(bases, tmp_path, monkeypatch, held):
    monkeypatch.setattr(clipping, "_HELD_VALUES", held)
    model = adapted(bases["gpt2"], 0.05)
    rows = random_rows(10)
    exact = by_autograd(bases["gpt2"], model, rows, tmp_path)
    persons = [slice(0, 1), slice(1, 6), slice(6, 8), slice(8, 10)]
    wanted = sum(F.normalize(sum(exact[each]), dim=0) for each in persons)
    assert (summing(model, longest=32, anew=True)([rows[each] for each in persons])[0] - wanted).norm() < 2e-3


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("size", [1, 1e6])
def test_a_person_with_many_rows_changes_no_other(bases, size, precision):
    summed = summing(adapted(bases["llama"], size), precision)
    persons = [random_rows(1 + seed % 4, seed, lengths=(10, 22)) for seed in range(12)]
    planted = random_rows(50, seed=99, lengths=(10, 30))
    change = summed([*persons[:5], planted, *persons[5:]])[0] - summed(persons)[0]
    assert change.norm() <= 1
    assert (change - summed([planted])[0]).norm() < 1e-4


def test_the_sums_of_persons_are_freed_without_the_garbage_collector(bases):
    summed = summing(adapted(bases["gpt2"]))

    def tensors():
        return sum(type(each) is torch.Tensor for each in gc.get_objects())

    summed([random_rows(3)])
    gc.collect()
    gc.disable()
    try:
        before = tensors()
        summed([random_rows(3)])
        assert tensors() <= before
    finally:
        gc.enable()
