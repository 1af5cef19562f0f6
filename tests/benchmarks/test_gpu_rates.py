"""The steady rates of the benchmark for real GPUs."""

from itertools import accumulate

import pytest
import torch

from benchmarks.gpu.ours import has_shown_its_rate
from benchmarks.gpu.records import steady_speed
from benchmarks.gpu.rivals import clock
from benchmarks.gpu.steady import Piece, count_steady, steady_rate


def record(tokens: int, wait: float = 5.0, evaluate: float = 0.0, **others) -> dict:
    """Return a round of ten steps."""
    seconds = {"total": wait + evaluate, "wait": wait, "evaluate": evaluate, "snapshot": 0.0, "checkpoint": 0.0}
    return {"tokens": tokens, "seconds": seconds, "miners": [{"detail": "direct steps 11 to 20"}], **others}


def test_our_steady_rate_is_that_of_the_last_rounds_without_padding_and_evaluations() -> None:
    speed = steady_speed([*[record(10_000)] * 10, record(80_000), record(80_000, evaluate=2.0)], real_share=0.9)
    assert (speed.tokens_per_second, speed.step) == (pytest.approx(14_400), 7200)
    assert (speed.stage, speed.replayed) == ("", None)


def test_our_steady_rate_is_that_of_the_last_stage() -> None:
    packed = [record(80_000, stage="packed", replayed=0.0)] * 10
    compiled = [record(80_000, 2.0, stage="compiled", replayed=share) for share in (0.5, 1.0)]
    speed = steady_speed([*packed, *compiled])
    assert (speed.tokens_per_second, speed.stage, speed.replayed) == (40_000, "compiled", 0.75)


@pytest.mark.parametrize("stall", [1.0, 30.0])
@pytest.mark.parametrize("stalled_step", [0, 25, 49])
def test_a_stall_is_left_out_of_our_rounds_as_out_of_a_rivals_steps(stall, stalled_step, monkeypatch) -> None:
    seconds = [0.5 + stall * (step == stalled_step) for step in range(50)]
    rounds = [record(80_000, sum(seconds[first : first + 10])) for first in range(0, 50, 10)]
    moments = accumulate(seconds, initial=0.0)
    monkeypatch.setattr(clock.Clock, "_now", lambda _self: next(moments))
    theirs = clock.Clock(torch.device("cpu"))
    for _ in seconds:
        theirs.tick(8000)
    assert steady_speed(rounds).tokens_per_second == theirs.steady_rate(50) == 16_000


def test_a_pause_that_recurs_is_no_stall() -> None:
    assert steady_rate([*[Piece(100, 1.0)] * 9, Piece(100, 11.0)] * 5) == 50


def test_a_short_round_does_not_decide_the_rate() -> None:
    assert steady_rate([Piece(1000, 5.0), Piece(10, 0.01)]) == 200


def test_the_last_third_of_a_run_gives_its_rate() -> None:
    assert [count_steady([100] * pieces) for pieces in (1, 3, 6, 30)] == [1, 3, 5, 10]


def test_a_quick_run_ends_with_compiled_rounds_of_one_step_size_or_after_its_time() -> None:
    def is_enough(rounds: list[dict]) -> bool:
        return has_shown_its_rate(rounds, [20.0 + 5 * number for number in range(len(rounds))])

    packed, compiled = (record(80_000, stage=stage) for stage in ("packed", "compiled"))
    assert not is_enough([])
    assert not is_enough([packed, packed, compiled, compiled])
    assert not is_enough([record(20_000, stage="compiled"), compiled, compiled])
    assert is_enough([packed, compiled, compiled, compiled])
    assert not is_enough([packed] * 24)
    assert is_enough([packed] * 25)
