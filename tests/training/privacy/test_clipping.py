"""One row changes a site's sum by at most its weight, whatever weights the host has chosen."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from peft import PeftModel
from transformers import AutoModelForCausalLM

from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.model.pretrained.adapter_weights import adapter_files
from fedgpt2.training.privacy import clipping
from fedgpt2.training.privacy.clipping import SMALLEST_NORM, Clipper
from fedgpt2.training.privacy.row_gradients import row_gradients, second_factors
from tests.training.privacy.site import adapted, flat, random_rows

FAMILIES = ["gpt2", "llama"]
PRECISIONS = ["fp32", "bf16"]


def summed(model, rows, precision="fp32", weights=None):
    result = Clipper(precision).sum(model, [[row] for row in rows], weights or [1.0] * len(rows), lambda: None)
    return flat(result.tensors.values()), result.failed


def by_autograd(base, model, rows, folder):
    """Return each row's gradient as transformers and peft compute it, for the row alone."""
    for name, content in adapter_files(model.shape, model.weights, torch.float32, None, "auto").items():
        (folder / name).write_bytes(content)
    reference = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), folder, is_trainable=True).eval()
    parameters = dict(reference.named_parameters())
    wanted = [
        next(each for path, each in parameters.items() if path.endswith(name)) for name in second_factors(model.shape)
    ]
    gradients = []
    for row in rows:
        tokens = torch.from_numpy(row.tokens.astype(np.int64))
        losses = torch.nn.functional.cross_entropy(reference(tokens[None, :-1]).logits[0], tokens[1:], reduction="none")
        gradients.append(flat(torch.autograd.grad(losses[row.learnt[1:].tolist()].sum(), wanted)).double())
    return gradients


@pytest.mark.usefixtures("in_fp32")
@pytest.mark.parametrize("family", FAMILIES)
def test_clipped_gradients_are_those_of_autograd_row_by_row(bases, family, tmp_path):
    model = adapted(bases[family], 0.05)
    rows = random_rows(20)
    exact = by_autograd(bases[family], model, rows, tmp_path)
    clipped = [gradient / gradient.norm().clamp(min=SMALLEST_NORM) for gradient in exact]
    for row, wanted in zip(rows[:6], clipped, strict=False):
        assert (summed(model, [row])[0] - wanted).norm() < 1e-3
    weights = np.linspace(0.1, 1, len(rows)).tolist()
    total, failed = summed(model, rows, weights=weights)
    assert (total - sum(weight * each for weight, each in zip(weights, clipped, strict=True))).norm() < 2e-3
    assert not failed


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
    assert 0 < summed(model, random_rows(1))[0].norm() < 0.1


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("size", [1, 1e3, 1e6])
@pytest.mark.parametrize("family", FAMILIES)
def test_weights_that_amplify_rounding_let_one_row_change_no_other(bases, family, size, precision):
    model = adapted(bases[family], size)
    rows = random_rows(40, lengths=(10, 22))
    without, _ = summed(model, rows, precision)
    for planted in random_rows(3, seed=1, lengths=(10, 60)):
        change = summed(model, [planted, *rows], precision)[0] - without
        assert change.norm() <= 1
        assert (change - summed(model, [planted], precision)[0]).norm() < 1e-4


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
    for size in (1e3, 1e6, 1e9):
        first.copy_(size * (torch.linalg.pinv(seen["inputs"]) @ cancelling).T)
        assert 0.99 < summed(model, [row], precision)[0].norm() <= 1


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("family", FAMILIES)
def test_a_row_that_overflows_counts_as_zero_and_touches_no_other(bases, family, precision):
    model = adapted(bases[family], 0.05)
    rows = random_rows(12, lengths=(10, 16))
    planted = Example(np.array([5, 6, 250, 7, 8, 9], np.uint16), np.arange(6) > 2)
    (name,) = model.shape.without_lora().spec().names("embedding")
    embedding = model.get_submodule(name.removesuffix(".weight"))
    overflowing = embedding.register_forward_hook(lambda _, read, rows: rows / (read[0] != 250)[..., None])
    with overflowing:
        with_row, failed = summed(model, [*rows[:5], planted, *rows[5:]], precision)
        without, _ = summed(model, rows, precision)
    assert failed == 1
    assert without.norm() > 1
    assert (with_row - without).norm() < 1e-5


def test_a_row_that_exhausts_the_memory_counts_as_zero(bases):
    model = adapted(bases["gpt2"], 0.05)
    rows = random_rows(5, lengths=(10, 16))

    def allocate(_module, read):
        if read[0].shape[1] > 40:
            raise torch.OutOfMemoryError

    with model.get_submodule("wte").register_forward_pre_hook(allocate):
        with_row, failed = summed(model, [*random_rows(1, lengths=(50, 51)), *rows])
    assert failed == 1
    assert torch.equal(with_row, summed(model, rows)[0])


@pytest.mark.parametrize("error", [IndexError, RuntimeError])
def test_a_row_on_which_the_model_fails_takes_no_other_with_it_and_raises_nothing(bases, error):
    model = adapted(bases["gpt2"], 0.05)
    planted, *rows = random_rows(8, lengths=(10, 16))

    def trip(_module, read):
        if any(row[:8].tolist() == planted.tokens[:8].tolist() for row in read[0]):
            raise error

    with model.get_submodule("wte").register_forward_pre_hook(trip):
        with_row, failed = summed(model, [planted, *rows])
        assert np.isnan(Clipper("fp32").mean_loss(model, [planted], [], lambda: None))
    assert failed == 1
    assert (with_row - summed(model, rows)[0]).norm() < 1e-5


def test_a_model_that_mixes_the_rows_of_a_pass_gets_them_one_by_one(bases):
    model = adapted(bases["gpt2"], 0.05)
    planted, *rows = random_rows(8, lengths=(10, 16))
    with model.get_submodule("wte").register_forward_hook(lambda _, _read, rows: rows + 9 * rows.mean(0)):
        assert (summed(model, [planted, *rows])[0] - summed(model, rows)[0]).norm() <= 1


def of_persons(model, persons, precision="fp32"):
    return flat(Clipper(precision).sum(model, persons, [1.0] * len(persons), lambda: None).tensors.values())


@pytest.mark.usefixtures("in_fp32")
@pytest.mark.parametrize("held", [1, 1 << 27])
def test_the_rows_of_a_person_are_added_up_and_then_clipped(bases, tmp_path, monkeypatch, held):
    monkeypatch.setattr(clipping, "_MAX_HELD", held)
    model = adapted(bases["gpt2"], 0.05)
    rows = random_rows(10)
    exact = by_autograd(bases["gpt2"], model, rows, tmp_path)
    persons = [slice(0, 1), slice(1, 6), slice(6, 8), slice(8, 10)]
    wanted = sum(F.normalize(sum(exact[each]), dim=0) for each in persons)
    assert (of_persons(model, [rows[each] for each in persons]) - wanted).norm() < 2e-3


@pytest.mark.parametrize("precision", PRECISIONS)
@pytest.mark.parametrize("size", [1, 1e6])
def test_a_person_with_many_rows_changes_no_other(bases, size, precision):
    model = adapted(bases["llama"], size)
    persons = [random_rows(1 + seed % 4, seed, lengths=(10, 22)) for seed in range(12)]
    planted = random_rows(50, seed=99, lengths=(10, 30))
    change = of_persons(model, [*persons[:5], planted, *persons[5:]], precision) - of_persons(model, persons, precision)
    assert change.norm() <= 1
    assert (change - of_persons(model, [planted], precision)).norm() < 1e-4
