"""The validator's arithmetic on an emulated GPU gives what it gives on the CPU."""

import math
from dataclasses import replace

import numpy as np
import pytest
import torch

from fedgpt2.config import Codec, Model, Ranking, ValidatorConfig
from fedgpt2.errors import DeviceError
from fedgpt2.model.device.selection import device_errors
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.precision_check import Finding
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator import machine_requirements
from fedgpt2.validator.aggregation import history
from fedgpt2.validator.aggregation.backdoor_in_gradients import excesses
from fedgpt2.validator.aggregation.gram import inner, norm
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.registry import RULES
from fedgpt2.validator.aggregation.rules import PlainFunction
from fedgpt2.validator.aggregation.sparse import matrix
from fedgpt2.validator.audit.trace_matching import Query, token_matches, whiten
from fedgpt2.validator.audit.trace_statistics import EXACT, plan_audit
from fedgpt2.validator.step import device_memory, evaluation
from fedgpt2.validator.step.device_memory import PINNED_BODIES, Contributions, working_bytes
from fedgpt2.validator.step.device_needs import checked_buffers
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.validator.aggregation.test_sparse import TOKENS, WIDTH, assert_near, drawn

D = 150_001
TINY = Model("tiny")
BODY = FlatState(TINY.shape.schema()).flat.nbytes
kinds = pytest.mark.parametrize("kind", ["cuda", "mps"])


def rows_on(kind, n=5):
    """Rows on the CPU, and the same rows of which the last two have found no room on the device."""
    rows = list(torch.randn(n, D, generator=torch.Generator().manual_seed(0)))
    return rows, [*(row.to(kind) for row in rows[:-2]), *rows[-2:]]


@pytest.mark.slow
@kinds
@isolated
def test_every_rule_gives_the_aggregate_of_the_cpu(kind):
    second_device.install(kind=kind)
    rows, mixed = rows_on(kind)
    own = Pipeline((), PlainFunction(lambda block, _f: torch.from_numpy(np.median(block.numpy(), 0))))
    for rule in (*(RULES[name] for name in RULES.names), own):
        wanted, found = torch.empty(D), torch.empty(D, device=kind)
        assert rule(mixed, None, 1, found).weights == pytest.approx(rule(rows, None, 1, wanted).weights, abs=1e-4)
        torch.testing.assert_close(found.cpu(), wanted, atol=1e-4, rtol=0)


@pytest.mark.slow
@kinds
@isolated
def test_projections_and_inner_products_are_those_of_the_cpu(kind):
    second_device.install(kind=kind)
    rows, mixed = rows_on(kind)
    torch.testing.assert_close(history.project(mixed, b"k" * 32), history.project(rows, b"k" * 32))
    assert np.abs(inner(mixed, 2) - inner(rows, 2)).max() < 1e-6 * D
    assert inner([row * 1e25 for row in mixed], 1) == pytest.approx(inner([row * 1e25 for row in rows], 1))


@pytest.mark.slow
@kinds
@isolated
def test_sparse_rows_give_the_results_of_the_cpu_wherever_they_are(kind):
    second_device.install(kind=kind)
    rng = np.random.default_rng(0)
    rows = [drawn(rng, count) for count in (3000, 0, 2000, 4000, 2500, 3500)]
    rows[3], rows[5], size = rows[3].to_dense(), rows[5].to_dense(), len(rows[0])
    mixed, texts = [*(row.to(kind) for row in rows[:-2]), *rows[-2:]], list(rng.integers(TOKENS, size=(6, 2, 30)))
    for name in ("default", "mean", "nnm_median"):
        wanted, found = torch.empty(size), torch.empty(size, device=kind)
        assert_near(RULES[name](mixed, None, 1, found).weights, RULES[name](rows, None, 1, wanted).weights)
        assert_near(found.cpu(), wanted)
    assert_near(history.project(mixed, b"k" * 32), history.project(rows, b"k" * 32))
    assert_near(inner(mixed, 4), inner(rows, 4))
    assert_near(*(excesses([matrix(row, WIDTH) for row in each], texts) for each in (mixed, rows)))


@pytest.mark.slow
@kinds
@isolated
def test_a_norm_is_finite_if_and_only_if_all_values_are(kind):
    second_device.install(kind=kind)
    (row, *_), _ = rows_on(kind)
    for scale in (0.0, 1e-42, 1e-25, 1.0, 1e20, 5e37):
        wanted = float((row * scale).double().norm())
        assert norm((row * scale).to(kind)) == pytest.approx(wanted, rel=1e-6, abs=0)
    for bad in (math.nan, math.inf, -math.inf):
        row[-1] = bad
        assert not math.isfinite(FlatState({"a": (D,)}, row.to(kind)).norm())


@kinds
@isolated
def test_the_device_holds_as_many_contributions_as_fit(kind):
    second_device.install(kind=kind, memory=working_bytes(TINY.shape) + 2 * BODY + 1000)
    contributions = Contributions(TINY.shape, torch.device(kind, 0))
    assert [contributions.row(i) is not None for i in range(4)] == [True, True, False, False]
    assert contributions.row(1) is contributions.row(1)


@isolated
def test_memory_that_another_program_took_leaves_contributions_on_the_host():
    second_device.install()
    contributions = Contributions(TINY.shape, torch.device("cuda:0"))
    second_device.state.memory = BODY
    assert [contributions.row(i) is not None for i in range(3)] == [True, False, False]


@pytest.mark.parametrize(("bodies", "pinned"), [(10, PINNED_BODIES), (42, 8)])
@isolated
def test_pinned_memory_for_receiving_grows_with_the_machine_and_not_with_the_miners(bodies, pinned):
    second_device.install()
    device_memory.physical_memory = lambda: bodies * BODY
    lease = Contributions(TINY.shape, torch.device("cuda:0")).receiving(MemoryPool().lease)
    for _ in range(2):
        buffers = [torch.frombuffer(lease(str(slot), BODY), dtype=torch.uint8) for slot in range(12)]
    assert [each.is_pinned() for each in buffers] == [slot < pinned for slot in range(12)]
    assert second_device.counts["other"]["pinned_bytes"] == pinned * BODY
    assert lease("0", BODY + 1).nbytes == BODY + 1


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("codecs", [{}, {"state": "bf16"}, {"update": "int4"}])
@isolated
def test_the_estimate_covers_what_gpt2_small_takes_on_the_device(codecs):
    FlatState.norm = lambda _self: 1.0  # the tensors have no values
    evaluation.measure_precision = lambda _model, _batch, precision, **_bounds: Finding(precision, precision)
    config = ValidatorConfig(codec=Codec(**codecs))
    estimate = (
        machine_requirements.device_bytes(config) - checked_buffers(config)["audit gradients"].size
    )  # see the next test
    second_device.install(numbers=False, memory=machine_requirements.device_bytes(config))  # audits would use any more
    windows = np.zeros((16, 1025), np.uint16)
    schema = config.model.shape.schema()
    start = FlatState(schema, torch.empty(sum(map(math.prod, schema.values())), device="cuda:0"))
    training = Training(config, start.device, start)
    assert second_device.state.live <= estimate - working_bytes(config.model.shape) / 2
    if config.codec.sends_updates:  # such a run may begin to stream
        training.stream_from(start.empty_like())
    training.optimizer.prepare(training.aggregate)
    training.trial(0.1, windows)
    training.evaluation.gradient(training.before, windows[:2])
    share = second_device.state.peak / estimate
    assert 0.85 < share <= 0.95, share  # leaves room for fragmentation


def audit_gpt2_small(times):
    """Audit two orders of 524,288 tokens on a GPU with so many `times` the estimated memory; return the estimate."""
    config = ValidatorConfig(ranking=Ranking(rule="verified"))
    second_device.install(numbers=False, memory=times * machine_requirements.device_bytes(config))
    shape, schema = config.model.shape, config.model.shape.schema()
    start = FlatState(schema, torch.empty(sum(map(math.prod, schema.values())), device="cuda:0"))
    training, audit = Training(config, start.device, start), plan_audit(shape, EXACT, 512, 1024, doubt=True)
    chosen = np.zeros((2 * audit.windows, 1024), np.bool_)
    chosen[:, -((2 * audit.spans + audit.held_out) * audit.span // len(chosen)) :] = True
    factors = training.evaluation.factors(
        start, np.zeros((len(chosen), 1025), np.uint16), chosen, TINY.shape.spec().names("matrix", layer=0)
    )
    white = {name: whiten(each, EXACT.damping) for name, each in factors.items()}
    query = Query(training.aggregate.views, torch.arange(int(chosen.sum()), device="cuda:0"))
    token_matches(white, [replace(query, muted=True), *[query] * 8])
    return machine_requirements.device_bytes(config)


@pytest.mark.slow(ci=False)
@isolated
def test_the_estimate_covers_the_audits_of_gpt2_small():
    estimate = audit_gpt2_small(1)
    assert second_device.state.peak <= 0.95 * estimate


@pytest.mark.slow
@isolated
def test_audits_use_spare_memory_and_leave_half_of_it():
    estimate = audit_gpt2_small(3)
    assert 1.25 * estimate < second_device.state.peak <= 2 * estimate


@pytest.mark.slow
@kinds
@isolated
def test_the_matches_of_an_audit_are_those_of_the_cpu(kind):
    second_device.install(kind=kind)
    weights, windows = initialise(TINY.shape, 0), np.random.default_rng(0).integers(0, 50257, (4, 33), np.uint16)
    chosen, sent = np.arange(128).reshape(4, 32) % 3 > 0, [initialise(TINY.shape, seed).views for seed in (1, 2, 3)]

    def matches(device):
        state = FlatState(weights.schema, weights.flat.to(device))
        factors = token_factors(
            GPT2(TINY.shape, state).bind(state), windows, chosen, TINY.shape.spec().names("matrix", layer=0)
        )
        white = {name: whiten(each, EXACT.damping) for name, each in factors.items()}
        rows = torch.arange(int(chosen.sum()), device=device)
        return torch.cat(token_matches(white, [Query(each, rows[i:], i == 1) for i, each in enumerate(sent)])).cpu()

    torch.testing.assert_close(matches(kind), matches("cpu"), atol=1e-2, rtol=1e-3)


@pytest.mark.slow
@kinds
@isolated
def test_a_device_with_too_little_memory_is_refused_in_one_line(kind):
    config, device = ValidatorConfig(model=TINY, ranking=Ranking(rule="verified")), torch.device(kind, 0)
    needed = machine_requirements.device_bytes(config)
    second_device.install(kind=kind, memory=needed + 2 * BODY)
    assert machine_requirements.check_device(config, device, 2).endswith("free")
    assert "room there for 2 of the contributions" in machine_requirements.check_device(config, device, 3)
    second_device.state.memory = needed - 1
    assert "the CPU aggregates and steps" in machine_requirements.check_device(config, device, 1)
    second_device.state.memory = machine_requirements.device_bytes(config, lean=True) - 1
    with pytest.raises(
        DeviceError, match=rf"^this run needs .* on {device}, .* are free: .*with more, --device cpu.*$"
    ):
        machine_requirements.check_device(config, device, 1)
    adapted = replace(config, model=Model('tiny+lora{"rank":4}'))  # its audits stay on the device
    second_device.state.memory = machine_requirements.device_bytes(adapted, lean=True) - 1
    with pytest.raises(DeviceError, match=r"--ranking\.rule off"):
        machine_requirements.check_device(adapted, device, 1)


@kinds
@isolated
def test_running_out_of_memory_later_is_one_line_and_other_errors_stay_as_they_are(kind):
    second_device.install(kind=kind, memory=1000)
    device = torch.device(kind, 0)
    with pytest.raises(DeviceError, match=f"^{device} has too little free memory.*$"), device_errors(device):
        torch.empty(1000, device=device)
    with pytest.raises(RuntimeError, match="must match"), device_errors(device):
        torch.ones(2, device=device).add_(torch.ones(3, device=device))
    second_device.state.fault = lambda: torch.AcceleratorError("CUDA error: unspecified launch failure")
    with pytest.raises(DeviceError, match="no longer computes"), device_errors(device):
        torch.ones(2, device=device).sum()
