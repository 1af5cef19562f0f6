"""A miner of `fedgpt2 train` in the validator's process, so that both compute with one copy of a frozen base.

It gets orders, signs and is audited like any other. Two processes could share a GPU's memory only through CUDA's IPC,
which a Mac and a CPU lack.
"""

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path

from fedgpt2.api.background_loop import Background
from fedgpt2.config import MinerConfig
from fedgpt2.event_loop import Stop, Stopped, entered_off_loop, off_loop, until_stopped
from fedgpt2.miner.program import run_miner
from fedgpt2.model.device.selection import resolve
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.training.gradient.process_group import LocalRank, connected_locally

_Say = Callable[[str], object]
_ALONE = LocalRank(0, 1, "")


class MinerThread:
    """Starts the miner at once."""

    def __init__(self, config: MinerConfig, log: Path, rank: LocalRank = _ALONE, at_home: _Say | None = None) -> None:
        """`log`: the file for its lines, NAME.log. `rank`: its place among the processes of several devices.

        `at_home`: see `run_miner`.
        """
        self._name = log.stem
        self._background = Background(partial(_mine, config, log, rank, at_home))

    def ended(self) -> list[str]:
        """Return its last words if it has ended, as `ProcessGroup.ended` does."""
        outcome = self._background.ended
        return [f"{self._name} ended: {outcome.exception() or 'no error'}"] if outcome.done() else []

    def close(self) -> None:
        """End it and wait for that, unless it has `ended`. Blocking."""
        if not self.ended():
            self._background.stop()


async def _mine(config: MinerConfig, log: Path, rank: LocalRank, at_home: _Say | None, stop: Stop) -> None:
    with await off_loop(log.open, "w", encoding="utf-8") as output, suppress(Stopped):
        async with AsyncExitStack() as stack:
            connecting = entered_off_loop(connected_locally(resolve(config.device), rank))
            processes = await until_stopped(stop, stack.enter_async_context(connecting))
            say = lines_for(output, config.log.format).notice
            await run_miner(config, stop, say, processes=processes, at_home=at_home, is_host=True)
