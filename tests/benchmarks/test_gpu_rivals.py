"""The rivals of the benchmark for real GPUs: their batches, their attention and their graphs."""

import os
import random
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch

from benchmarks import ROOT
from benchmarks.gpu.inputs import FEW, Inputs
from benchmarks.gpu.rivals.batches import IGNORED, Document, epochs_of, passes_of, steps_of, targets_in, tokens_in
from benchmarks.gpu.rivals.loop import Loop
from benchmarks.gpu.rivals.order import FLAT, PADDED, Order
from benchmarks.gpu.rivals.static_batches import Packer, PassShape
from benchmarks.gpu.rows import ROWS, TINY, tiny
from tests.gpu.isolated import isolated

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> str:
    """The inputs of the tiny rows."""
    made = tmp_path_factory.mktemp("inputs")
    Inputs(made, FEW).make([tiny(ROWS[name]) for name in ("lora-135m", "full-135m", "pretrain")])
    return str(made)


@pytest.fixture(autouse=True)
def _as_in_a_process_of_its_own(monkeypatch):
    monkeypatch.setenv("USE_HUB_KERNELS", "NO")
    monkeypatch.setattr(torch.backends.cuda, "enable_cudnn_sdp", lambda _enabled: None)
    with torch.random.fork_rng():
        yield


def order_of(folder: str, name: str, **changes) -> Order:
    inputs = Inputs(Path(folder), FEW)
    row = tiny(ROWS[name])
    order = Order(
        rival="plain",
        is_trial=False,
        model=str(inputs.model(TINY)) if row.shape else "",
        gpt2=list(row.gpt2),
        data=str(inputs.data(row)),
        sequence=row.sequence,
        rank=row.rank,
        rate=1e-2,
        layouts=[PADDED],
        steps=[],
        small_pass=256,
    )
    return replace(order, **changes)


def gradient_of(loop: Loop, documents: list[Document], layout: str) -> torch.Tensor:
    loop._accumulate(documents, layout)
    gradient = torch.cat([each.grad.flatten() for each in loop._weights]).cpu()
    loop._clear_gradients()
    return gradient


def difference(found: torch.Tensor, wanted: torch.Tensor) -> float:
    return float((found - wanted).norm() / wanted.norm())


def quieten_transformers() -> None:
    os.environ["USE_HUB_KERNELS"] = "NO"
    import transformers

    transformers.logging.disable_progress_bar()
    transformers.logging.set_verbosity_error()


def documents_of_many_lengths() -> list[Document]:
    return [Document(np.zeros(length, np.int64), 1) for length in np.random.default_rng(0).integers(20, 400, 500)]


@pytest.mark.parametrize("layout", [PADDED, FLAT])
def test_steps_have_the_sizes_asked_for(layout: str) -> None:
    sizes = list(range(1000, 9000, 50))
    tokens = [tokens_in(step) for step in steps_of(documents_of_many_lengths(), sizes, layout)]
    assert tokens == pytest.approx(sizes, abs=800)
    assert sum(tokens) == pytest.approx(sum(sizes), abs=400)


def test_padded_steps_have_little_padding() -> None:
    steps = list(steps_of(documents_of_many_lengths(), [8192] * 64, PADDED))
    computed = sum(len(step) * max(len(each.tokens) for each in step) for step in steps)
    assert computed < 1.05 * sum(map(tokens_in, steps))


def test_passes_keep_every_document_once() -> None:
    step = documents_of_many_lengths()[:40]
    passes = passes_of(step, 2000)
    assert [id(each) for part in passes for each in part] == [id(each) for each in step]
    assert max(map(tokens_in, passes)) < 2400


def test_static_rows_are_nearly_full_and_skip_no_document() -> None:
    documents = documents_of_many_lengths()
    shape = PassShape.fitting(documents, FLAT, 8000)
    packer = Packer(epochs_of(documents, random.Random(0)))  # noqa: S311
    parts = [packer.draw(shape) for _ in range(20)]
    assert all(0.98 * shape.tokens < tokens_in(part) <= shape.tokens for part in parts)
    assert {id(each) for part in parts for each in part} == set(map(id, documents))
    assert len(shape.passes_of([each for part in parts for each in part])) == 20


@pytest.mark.parametrize("lengths", [[2], [100, 100, 56], [100, 100], [2] * 6])
def test_each_token_of_a_static_row_is_in_a_document_that_the_kernel_takes(lengths: list[int]) -> None:
    part = [Document(np.ones(length, np.int64), 1) for length in lengths]
    tensors = PassShape(FLAT, tokens=256, max_documents=6, longest=100).tensors_of(part, CPU)
    offsets = tensors.pop("cu_seq_lens_q")
    assert {each.shape for each in tensors.values()} == {(1, 256)}
    assert (offsets.dtype, len(offsets), offsets[0], offsets[-1]) == (torch.int32, 10, 0, 256)
    assert offsets.diff().tolist()[: len(lengths)] == lengths
    assert 0 <= offsets.diff().min() <= offsets.diff().max() <= 100
    assert (tensors["labels"] != IGNORED).sum() == targets_in(part)


def test_a_short_pass_of_text_is_padded_with_rows() -> None:
    part = [Document(np.ones(16, np.int64), 1)] * 3
    tensors = PassShape.fitting(part, PADDED, 70).tensors_of(part, CPU)
    assert tensors["input_ids"].shape == (4, 16)
    assert (tensors["labels"] != IGNORED).sum(1).tolist() == [15, 15, 15, 0]


@pytest.mark.slow
def test_the_rivals_import_nothing_of_the_product() -> None:
    code = "import sys, benchmarks.gpu.rivals.work, benchmarks.gpu.rivals.attention; exit('fedgpt2' in sys.modules)"
    subprocess.run([sys.executable, "-c", code], cwd=ROOT, check=True)


@pytest.mark.slow
def test_the_share_of_targets_is_that_of_the_rivals(folder: str) -> None:
    documents = Loop(order_of(folder, "lora-135m")).documents
    share = Inputs(Path(folder), FEW).target_share(tiny(ROWS["lora-135m"]))
    assert share == pytest.approx(targets_in(documents) / tokens_in(documents))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "layout"), [("lora-135m", FLAT), ("full-135m", PADDED)])
def test_static_steps_have_the_sum_asked_for(folder: str, name: str, layout: str) -> None:
    sizes = [*range(128, 1024, 64), *[1024] * 30]
    tokens = list(map(tokens_in, Loop(order_of(folder, name, is_static=True)).steps(sizes, layout)))
    assert sum(tokens) == pytest.approx(sum(sizes), abs=512)
    assert np.median(tokens) == pytest.approx(1024, rel=0.1)


@pytest.mark.slow
@pytest.mark.parametrize("is_static", [False, True])
def test_a_flat_row_has_the_loss_and_the_gradient_of_padded_rows(folder: str, is_static: bool) -> None:
    padded, flat = (Loop(order_of(folder, "lora-135m", is_static=each)) for each in (False, is_static))
    step = next(flat.steps([1024], FLAT))[:-2]
    inputs = flat._shape.tensors_of(step, CPU) if is_static else flat._inputs(step, FLAT)
    assert flat._loss(inputs).item() == pytest.approx(padded._loss(padded._inputs(step, PADDED)).item(), abs=1e-3)
    assert difference(gradient_of(flat, step, FLAT), gradient_of(padded, step, PADDED)) < 0.03


@pytest.mark.slow
@pytest.mark.parametrize("query_type", [torch.bfloat16, torch.float32])
def test_the_call_of_the_kernels_fits_their_schema(query_type: torch.dtype) -> None:
    from benchmarks.gpu.rivals.attention import attend

    heads = [(9, query_type), (3, query_type), (3, torch.bfloat16)]
    inputs = [torch.empty(1, count, 256, 64, dtype=dtype, device="meta", requires_grad=True) for count, dtype in heads]
    offsets = torch.empty(7, dtype=torch.int32, device="meta")
    attended, _ = attend(None, *inputs, None, scaling=0.125, dropout=0.0, cu_seq_lens_q=offsets, max_length_q=100)
    assert (attended.shape, attended.dtype) == ((1, 256, 9, 64), torch.bfloat16)
    assert [each.shape for each in torch.autograd.grad(attended.sum(), inputs)] == [each.shape for each in inputs]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "layout"), [("lora-135m", FLAT), ("full-135m", PADDED), ("pretrain", PADDED)])
@isolated
def test_a_replayed_pass_has_the_gradient_of_a_plain_one(folder: str, name: str, layout: str) -> None:
    from tests.gpu import second_device
    from tests.gpu.everywhere.sitecustomize import install

    install(is_rival=True)
    quieten_transformers()
    plain = Loop(order_of(folder, name))
    graphed = Loop(order_of(folder, name, rival="graphed", is_static=True))
    steps = list(graphed.steps([512] * 5, layout))
    steps[-1] = [*steps[-1], *steps[0][:1]]  # a further pass, which is mostly padding
    for step in steps:
        assert difference(gradient_of(graphed, step, layout), gradient_of(plain, step, PADDED)) < 0.03

    counts = second_device.counts["other"]
    assert counts["captures"] == 1
    before = counts.copy()
    graphed.step(steps[0], layout, 1e-3)
    assert counts["replays"] > before["replays"]
    assert counts["syncs"] == before["syncs"]


@pytest.mark.slow
@pytest.mark.parametrize("rival", ["compiled", "graphed"])
@isolated
def test_all_layers_and_flat_steps_share_one_compiled_graph(folder: str, rival: str) -> None:
    from torch._dynamo.utils import counters

    from benchmarks.gpu.rivals import attention
    from tests.gpu.everywhere import flash_attention

    quieten_transformers()
    flash_attention.install()
    attention._has_kernels = lambda _value: True
    torch._dynamo.config.error_on_recompile = True
    compile_ = torch.compile
    torch.compile = lambda function, **options: compile_(function, backend="aot_eager", fullgraph=True, **options)

    plain = Loop(order_of(folder, "lora-135m"))
    loop = Loop(order_of(folder, "lora-135m", rival=rival, is_static=rival == "graphed"))
    for step in loop.steps([1024] * 4, FLAT):
        assert difference(gradient_of(loop, step, FLAT), gradient_of(plain, step, PADDED)) < 0.03
    assert counters["stats"]["unique_graphs"] == 2  # a layer, and the loss


@pytest.mark.slow
@pytest.mark.parametrize("is_static", [False, True])
def test_a_rival_without_memory_divides_its_step_and_then_recomputes(folder: str, is_static: bool) -> None:
    order = order_of(folder, "full-135m", is_static=is_static, small_pass=128)

    def after_a_step(most_rows: int, most_recomputed_rows: int) -> Loop:
        loop = Loop(order)

        def refuse(_module, arguments) -> None:
            if torch.is_grad_enabled() and len(arguments[0]) > (most_recomputed_rows if loop.recomputes else most_rows):
                raise torch.OutOfMemoryError

        loop.model.lm_head.register_forward_pre_hook(refuse)
        loop.step(next(loop.steps([8 * 128], PADDED)), PADDED, order.rate)
        return loop

    whole, divided, recomputed = after_a_step(8, 8), after_a_step(3, 8), after_a_step(0, 8)
    with pytest.raises(torch.OutOfMemoryError, match="single sequence"):
        after_a_step(0, 0)
    assert (divided.recomputes, recomputed.recomputes) == (False, True)
    assert divided.held_out_loss() == pytest.approx(whole.held_out_loss(), abs=2e-3)
    assert recomputed.held_out_loss() == pytest.approx(whole.held_out_loss(), abs=2e-3)
