"""What a program says while it waits."""

import asyncio
from collections.abc import Iterator

import pytest

from fedgpt2.reporting.observe import waiting
from fedgpt2.reporting.observe.waiting import Phase, announced, report_progress

WEIGHTS = "round 1: sending the weights to 2 miners"


async def said(monkeypatch: pytest.MonkeyPatch, *phases: Phase | None, retracting: bool = False) -> list[str]:
    """The lines for these phases, seen one after the other, a second apart."""
    lines: list[str] = []
    looks: Iterator[Phase | None] = iter(phases)
    over = asyncio.Event()

    def look() -> Phase | None:
        try:
            return next(looks)
        except StopIteration:
            over.set()
            return None

    async def second(_seconds: float) -> None:
        await pause(0)

    pause = asyncio.sleep
    monkeypatch.setattr(waiting, "_PAUSE", 1.0)
    monkeypatch.setattr(waiting.asyncio, "sleep", second)
    task = asyncio.create_task(report_progress(look, lines.append, lines.remove if retracting else None))
    await over.wait()
    task.cancel()
    return lines


@pytest.mark.usefixtures("virtual_clock")
async def test_a_long_start_is_said_until_it_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    lines: list[str] = []
    monkeypatch.setattr(waiting, "_PAUSE", 0.01)
    async with announced("reading the text", lines.append):
        await asyncio.sleep(0.1)
    count = len(lines)
    await asyncio.sleep(0.05)
    assert 2 <= count == len(lines)
    assert lines[0] == "reading the text, 0:00"


async def test_a_line_is_retracted_when_its_wait_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    computing = Phase("round 1: computing")
    assert await said(monkeypatch, computing, computing, None, retracting=True) == []


async def test_weights_on_their_way_have_bytes_rate_and_time_left(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = (0, 10_000, 2_010_000, 4_010_000, 4_010_000)
    assert await said(monkeypatch, *(Phase(WEIGHTS, size, 996_000_000) for size in sizes)) == [
        f"{WEIGHTS}: 10.0 kB of 996.0 MB, 10.0 kB/s",
        f"{WEIGHTS}: 2.0 MB of 996.0 MB, 2.0 MB/s, 8:16 left",
        f"{WEIGHTS}: 4.0 MB of 996.0 MB, 2.0 MB/s, 8:15 left",
        f"{WEIGHTS}: 4.0 MB of 996.0 MB, 0 B/s",
    ]


async def test_what_is_over_soon_and_what_was_said_is_not_said(monkeypatch: pytest.MonkeyPatch) -> None:
    quick = [Phase(f"round {number}: waiting for 2 miners") for number in range(5)]
    assert await said(monkeypatch, *quick, None, *[Phase("round 9: computing")] * 4) == ["round 9: computing"]
