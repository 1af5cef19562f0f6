"""What a miner keeps between the rounds of a run: after restarts, repeated rounds, damage, and for other runs."""

from pathlib import Path

import msgspec
import pytest
import torch

from fedgpt2.compat.algorithms.local_state import LocalState
from fedgpt2.errors import DiskFullError
from fedgpt2.model.state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.messages import LocalSteps, Order, Receipt
from fedgpt2.training.optim.flat import FlatOptimizer, local_optimizer
from tests.miner.test_orders import ORDER

CPU = torch.device("cpu")


def at(number: int, run: str = "a", sender: str = ORDER.sender) -> Order:
    local = LocalSteps(steps=1, lr=0.1)
    return msgspec.structs.replace(ORDER, round=number, run_id=run * 64, sender=sender, local=local)


def receipt(number: int, weight: float) -> Receipt:
    return Receipt(
        run_id="a" * 64,
        round=number,
        sender=ORDER.sender,
        receiver=ORDER.receiver,
        work_id="b" * 64,
        status="admitted",
        weight=weight,
        applied=True,
        model="c" * 64,
        ledger_head="d" * 64,
    )


def state(folder: Path | None) -> LocalState:
    return LocalState(folder, CPU)


def work(kept: LocalState, order: Order) -> tuple[bytes, ...]:
    """Answer an order: the state changes by values that depend on the round; returns it."""
    kept.begin(order)
    gradient = kept.residual.empty_like()
    gradient.flat.normal_(generator=torch.Generator().manual_seed(order.round))
    kept.optimizer.prepare(gradient)
    kept.optimizer.step(0.1)
    kept.residual.flat.add_(gradient.flat)
    kept.save(order)
    return contents(kept)


def contents(kept: LocalState) -> tuple[bytes, ...]:
    tensors = (kept.residual.flat, *kept.optimizer.tensors().values())
    return (str(kept.optimizer.steps).encode(), *(tensor.numpy().tobytes() for tensor in tensors))


@pytest.fixture
def steady(tmp_path: Path) -> dict[int, tuple[bytes, ...]]:
    """The state after each of five rounds without an interruption."""
    kept = state(tmp_path / "steady")
    return {number: work(kept, at(number)) for number in range(1, 6)}


@pytest.mark.slow
def test_a_restart_changes_nothing(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    for number in range(1, 6):
        assert work(state(tmp_path / "often"), at(number)) == steady[number]


@pytest.mark.slow
def test_a_repeated_round_starts_from_the_state_before_it(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    kept = state(tmp_path / "back")
    for number in (1, 2, 3, 4, 3, 3, 4, 5):
        assert work(kept, at(number)) == steady[number]


@pytest.mark.slow
def test_a_run_that_goes_far_back_keeps_its_oldest_state(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    kept = state(tmp_path / "far")
    for number in range(1, 6):
        work(kept, at(number))
    kept.begin(at(1))
    assert contents(kept) == steady[2]
    work(kept, at(1))
    assert [path.name for path in tmp_path.glob("far/*/*")] == ["round-000001"]


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("unused", [{1}, {3}, {1, 3}, {1, 2, 3, 4}, {2, 4}])
def test_unused_answers_take_nothing_from_the_next_ones(tmp_path: Path, unused: set[int], *, restarts: bool) -> None:
    """Here each answer adds a vector to the residual; two rounds later, those of unused answers are gone."""
    kept = state(tmp_path)
    added = {number: vector(number) for number in range(1, 8)}
    for number in added:
        for _ in range(2):  # each round is repeated
            kept = state(tmp_path) if restarts else kept
            work(kept, at(number))
            counted = [each for n, each in added.items() if n <= number and not (n in unused and n <= number - 2)]
            torch.testing.assert_close(kept.residual.flat, sum(counted), rtol=1e-4, atol=1e-5)
        if number > 1:  # the receipt comes while the next round is computed
            kept.take_receipt(receipt(number - 1, weight=0.0 if number - 1 in unused else 0.5))


def vector(number: int) -> torch.Tensor:
    """What `work` adds to the residual in a round."""
    like = FlatState(ORDER.model.schema()).flat
    return like.normal_(generator=torch.Generator().manual_seed(number))


def test_the_effect_of_an_unused_answer_is_undone_once(tmp_path: Path) -> None:
    kept = state(tmp_path)
    for number in (1, 2, 3):
        work(kept, at(number))
    kept.take_receipt(receipt(2, weight=0.0))
    kept.begin(at(4))  # not answered
    once = contents(kept)
    kept.begin(at(5))
    assert contents(kept) == once


@pytest.mark.slow
def test_runs_share_nothing(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    kept = state(tmp_path / "runs")
    for number in (1, 2, 3):
        for run in "ab":
            assert work(kept, at(number, run)) == steady[number]
    for run in "cdef":
        work(kept, at(1, run))
    assert len(list((tmp_path / "runs").iterdir())) == 3


@pytest.mark.slow
def test_a_damaged_state_is_left_out(
    tmp_path: Path, steady: dict[int, tuple[bytes, ...]], caplog: pytest.LogCaptureFixture
) -> None:
    for number in (1, 2, 3):
        work(state(tmp_path), at(number))
    next(tmp_path.glob("*/round-000003/optimizer.safetensors")).write_bytes(b"")
    kept = state(tmp_path)
    kept.begin(at(4))
    assert contents(kept) == steady[2]
    assert "going on without it" in caplog.text


def test_without_a_folder_nothing_is_saved() -> None:
    kept = state(None)
    first = work(kept, at(1))
    assert work(kept, at(2)) != first
    assert work(kept, at(1)) == first


def test_a_new_run_begins_with_an_empty_state() -> None:
    kept = state(None)
    kept.begin(at(7))
    assert isinstance(kept.residual, FlatState)
    assert not kept.residual.flat.any()
    assert kept.optimizer.steps == 0


@pytest.mark.slow
def test_a_validator_cannot_touch_the_state_for_another(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    """It may name the other's `run_id`, which is no secret."""
    kept = state(tmp_path / "two")
    for number in (1, 2, 3):
        for run in "abcd":
            work(kept, at(number, run, sender="5Other"))
        assert work(kept, at(number)) == steady[number]


@pytest.mark.slow
def test_a_model_that_does_not_fit_harms_no_other_run(tmp_path: Path, steady: dict[int, tuple[bytes, ...]]) -> None:
    def new(weights: FlatState, spec: ModelSpec) -> FlatOptimizer:
        if weights.schema["wpe.weight"][0] > ORDER.model.block_size:
            raise RuntimeError("out of memory")
        return local_optimizer(weights, spec)

    kept = LocalState(tmp_path / "small", CPU, new)
    larger = msgspec.structs.replace(ORDER.model, block_size=64)
    for number in (1, 2, 3):
        assert work(kept, at(number)) == steady[number]
        with pytest.raises(RuntimeError):
            kept.begin(msgspec.structs.replace(at(number, "b"), model=larger))


def test_a_full_disk_costs_the_state_and_not_the_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(*_: object) -> str:
        raise DiskFullError("no space left")

    monkeypatch.setattr("fedgpt2.system.storage.checkpoints.save", full)
    kept = state(tmp_path)
    first = work(kept, at(1))
    kept.begin(at(2))
    assert contents(kept) == first
    assert "no space left; going on without" in caplog.text
    assert list(tmp_path.iterdir()) == []
