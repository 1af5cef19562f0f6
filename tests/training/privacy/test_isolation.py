"""No bit of a row's gradient depends on its place in a pass, on the size of the pass, or on the other rows."""

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file

from fedgpt2.config import Model
from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.training.privacy import isolation
from fedgpt2.training.privacy.isolation import NotApart, RowsApart
from fedgpt2.training.privacy.row_gradients import row_gradients
from tests.model.families.models import MODELS, save_model
from tests.training.privacy.site import adapted, random_rows
from tests.training.privacy.test_clipping import summing


@pytest.fixture
def three_threads():
    """Threads divide a tensor in the middle of a row."""
    before = torch.get_num_threads()
    torch.set_num_threads(3)
    yield
    torch.set_num_threads(before)


@pytest.mark.usefixtures("three_threads")
@pytest.mark.parametrize("family", ["gpt2", *(name for name in MODELS if name != "150000 tokens")])
def test_a_row_has_the_same_bits_in_every_place_and_pass(bases, family, tmp_path):
    sizes = {} if family == "phi4 mini" else {"hidden_size": 64}  # from which products are shared
    base = bases[family] if family == "gpt2" else save_model(tmp_path, family, intermediate_size=133, **sizes)
    model = adapted(base, 0.3)
    rows = random_rows(16, lengths=(17, 22))

    def gradients(some, precision):
        tensors = row_gradients(model, padded(some, 20), precision, full=len(rows))
        return torch.cat([each.flatten(1) for each in tensors], 1)

    for precision in ("fp32", "bf16"):
        wanted = gradients(rows, precision)
        assert torch.equal(gradients(rows[::-1], precision), wanted.flip(0))
        assert torch.equal(gradients(rows[5:7], precision), wanted[5:7])


def test_a_base_that_hides_its_amplifier_from_trials_does_not_break_the_bound(tmp_path):
    """Twelve pairs of equal neurons cancel, unless one of a pair falls into the scalar end of SiLU's vector."""
    save_model(tmp_path, intermediate_size=33, num_hidden_layers=1)
    base = load_file(tmp_path / "model.safetensors")
    mlp = "model.layers.0.mlp"
    base["model.norm.weight"] *= 100
    base["model.layers.0.post_attention_layernorm.weight"].fill_(2.0**-30)
    base[f"{mlp}.gate_proj.weight"].zero_()
    base[f"{mlp}.up_proj.weight"][20:32] = base[f"{mlp}.up_proj.weight"][:12]
    base[f"{mlp}.up_proj.weight"] *= 2.0**30
    base[f"{mlp}.down_proj.weight"].zero_()
    base[f"{mlp}.down_proj.weight"][:12, :12] = 2.0**36 * torch.eye(12)
    base[f"{mlp}.down_proj.weight"][:12, 20:32] = -(2.0**36) * torch.eye(12)
    save_file(base, tmp_path / "model.safetensors", metadata={"format": "pt"})
    model = adapted(tmp_path)
    first, second = (model.weights.views[f"{mlp}.gate_proj.lora_{factor}.default.weight"] for factor in "AB")
    first.normal_(std=2.0**28, generator=torch.Generator().manual_seed(0))
    second.normal_(std=0.5, generator=torch.Generator().manual_seed(1))
    second[20:32] = second[:12]

    draw = np.random.default_rng(0)
    rows = [Example(draw.integers(200, size=21, dtype=np.uint16), np.arange(21) == 20) for _ in range(251)]
    summed = summing(model, longest=20, anew=True)
    with_row, without = (summed(some)[0] for some in (rows, rows[1:]))
    assert 0.99 < (with_row - without).norm() <= 1


@pytest.mark.usefixtures("three_threads")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("size", [1.0, 2.0**-130])
def test_narrow_and_subnormal_products_do_not_depend_on_the_pass(dtype, size):
    draw = torch.Generator().manual_seed(0)
    for terms, outputs in [(1, 9), (2, 17), (14, 2), (70, 3), (65, 67)]:
        left = torch.randn(30 * 17, terms, generator=draw).to(dtype)
        right = (size * torch.randn(outputs, terms, generator=draw)).to(dtype).T

        def product(some, right=right):
            with RowsApart(rows=len(some) // 17, length=17, full=30):
                return some @ right

        whole = product(left)
        assert torch.equal(product(left.roll(17, 0)), whole.roll(17, 0))
        assert torch.equal(product(left[-34:]), whole[-34:])


def backwards(left, right):
    """A kernel that adds the terms in another order."""
    return left.flip(1) @ right.flip(0)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
class TestKernels:
    @pytest.fixture
    def multiply_with(self, monkeypatch, dtype):
        def multiply(kernel, lines, change=lambda left: left):
            isolation._rounding.cache_clear()
            monkeypatch.setattr(isolation, "_multiply", lambda left, right, *_: kernel(left, right))
            left, right = torch.randn(2, 64, 64, generator=torch.Generator().manual_seed(0)).to(dtype)
            left = change(left[:lines])
            with RowsApart(rows=lines // 8, length=8, full=8):
                return left @ right

        yield multiply
        isolation._rounding.cache_clear()

    def test_a_kernel_that_treats_its_last_line_otherwise_is_not_shared(self, multiply_with):
        def uneven(left, right):
            return torch.cat([(left @ right)[:-1], (left @ right)[-1:] + 2.0**-4])

        moved = multiply_with(uneven, 64, lambda left: left.roll(8, 0))
        assert torch.equal(moved, multiply_with(uneven, 64).roll(8, 0))

    def test_a_kernel_that_reads_into_the_next_line_is_not_shared(self, multiply_with):
        def overreaching(left, right):
            return left @ right + 0 * left.roll(-1, 0)[:, :1]

        beside_nan = multiply_with(overreaching, 64, lambda left: left.index_fill(0, torch.arange(8, 16), torch.nan))
        assert torch.equal(beside_nan[:8], multiply_with(overreaching, 64)[:8])

    def test_a_small_pass_gets_the_kernel_of_a_full_one(self, multiply_with):
        sizes = []

        def by_size(left, right):
            sizes.append(len(left))
            return left @ right if len(left) == 64 else backwards(left, right)

        assert torch.equal(multiply_with(by_size, 64)[:16], multiply_with(by_size, 16))
        assert sizes[-1] == 64


def test_an_operation_across_the_rows_is_refused():
    rows = torch.ones(4, 3)
    for mix in (lambda: rows.mean(0), lambda: rows.cumsum(0), lambda: rows.sort(0)):
        with pytest.raises(NotApart), RowsApart(rows=4, length=1, full=4):
            mix()


def test_fused_attention_is_refused():
    heads = torch.ones(4, 2, 3, 8)
    with pytest.raises(NotApart, match="scaled_dot_product"), RowsApart(rows=4, length=3, full=4):
        torch.nn.functional.scaled_dot_product_attention(heads, heads, heads, is_causal=True)


def test_a_row_that_shifts_the_others_among_the_passes_changes_no_rounding_of_their_sum(tmp_path):
    torch.manual_seed(0)
    tiny = Model("1x1x4x1x257")
    weights = FlatState(tiny.shape.schema())
    weights.flat.normal_(std=0.5)
    write_model(tmp_path / "base", tiny, CustomTokenizer(train_bpe([], 257), END_OF_TEXT), weights)
    model = adapted(tmp_path / "base", rank=1)
    rows = [Example(np.array([1 + number % 199, 0], np.uint16), np.array([False, True])) for number in range(1100)]
    summed = summing(model, longest=1)

    def total(some):
        return summed(some)[0]

    assert (total(rows) - total(rows[1:]) - total(rows[:1])).norm() < 1e-9 * total(rows[:1]).norm()
