"""Models that only transformers knows train in a protected run, with a pass for each row."""

import pytest
import torch
import torch.nn.functional as F

from fedgpt2.data.packing.examples import padded
from fedgpt2.model.network import build_network
from fedgpt2.training.privacy.adapter_init import fit_first_factors
from fedgpt2.training.privacy.held_out_loss import held_out_loss
from fedgpt2.training.privacy.row_gradients import joined, row_gradients, second_factors
from tests.model.families.any_type import save_random, small_config
from tests.model.families.conftest import examined_here  # noqa: F401
from tests.training.privacy.home import go_on
from tests.training.privacy.site import adapted, flat, random_rows
from tests.training.privacy.test_clipping import LAST_BITS, in_peft, summed_loss, summing

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("in_fp32", "examined_here")]


# recurrent layers; shared keys and an embedding for each layer; a scan; modules that keep their last state
@pytest.mark.parametrize("kind", ["qwen3_5_text", "gemma4_text", "mamba", "recurrent_gemma"])
def test_rows_get_the_gradient_and_loss_of_the_library_and_none_changes_the_next(kind, tmp_path):
    base = save_random(tmp_path / "base", small_config(kind))
    model = adapted(base)
    rows = random_rows(4, lengths=(8, 20))
    fit_first_factors(model, rows, "fp32")
    squares = joined(row_gradients(model, padded(rows, 20), "fp32")).square().sum(1)
    assert 0.7 < squares.mean() < 1.01  # a layer may have no effect on the loss

    for name in second_factors(model.shape):
        model.weights.views[name].normal_(std=0.05)
    summed = summing(model, longest=20)
    first, _ = summed(rows[:1])
    reference, wanted = in_peft(base, model, tmp_path)
    losses = [summed_loss(reference, row) for row in rows]
    exact = [flat(torch.autograd.grad(loss, wanted, materialize_grads=True)).double() for loss in losses]
    units = [rows[0], rows[1], rows[2:]]
    passes = []
    layer = model.get_submodule(second_factors(model.shape)[0].rpartition(".")[0])
    with layer.register_forward_hook(lambda *_: passes.append(1)):
        total, faults = summed(units)
    assert not faults
    assert len(passes) == len(rows)
    assert (total - F.normalize(torch.stack([*exact[:2], sum(exact[2:])])).sum(0)).norm() < 2e-3
    assert (total - sum(summed([unit])[0] for unit in units[::-1])).norm() < LAST_BITS

    targets = sum(row.learnt.sum() for row in rows)
    for some, loss in ((rows, sum(losses) / targets), (rows[1:2], losses[1] / rows[1].learnt.sum())):
        assert held_out_loss(model, some, "fp32", go_on) == pytest.approx(loss.item(), rel=1e-4)
    assert torch.equal(summed(rows[:1])[0], first)
    assert torch.equal(summing(build_network(model.shape, model.weights), longest=20, anew=True)(rows[:1])[0], first)
    assert torch.cosine_similarity(summing(model, "bf16", 20)(rows[:1])[0], first, 0) > 0.8  # it is coarse
