"""Run a miner from Python: until it is stopped, or beside the caller's own work."""

import os
import sys
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Self

from fedgpt2.api.background_loop import Background, run
from fedgpt2.api.settings import from_python
from fedgpt2.config import MinerConfig
from fedgpt2.miner import program
from fedgpt2.protocol.identity.invitation_links import SCHEME
from fedgpt2.reporting.observe.log_format import lines_for
from fedgpt2.reporting.observe.miner_lines import MinerScreen
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training.gradient.process_group import connected


def run_miner(
    config: MinerConfig | str | os.PathLike[str] | None = None,
    *,
    observer: Observer | None = None,
    handle_signals: bool = False,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> Path | None:
    """Compute gradients for validators until stopped, as `fedgpt2 miner` does.

    Returns the folder of the model that the miner has kept at the end of a run; None if it has got none.
    If torchrun has started several processes, the first one runs the miner, and the others help it to compute.
    """
    chosen = _chosen(config, settings)
    say = (observer or lines_for(sys.stdout, chosen.log.format)).notice
    screen = observer if isinstance(observer, MinerScreen) else MinerScreen(say)
    with connected(chosen.device) as processes:
        if processes is not None and processes.rank:
            program.assist(chosen, processes)
        else:
            run(
                lambda stop: program.run_miner(chosen, stop, say, processes=processes, screen=screen),
                handle_signals=handle_signals,
            )
    return screen.model


def _chosen(config: MinerConfig | str | os.PathLike[str] | None, settings: dict[str, Any]) -> MinerConfig:
    """Return the settings of a call. With a link, the device is `auto` by default, as for `fedgpt2 join`."""
    has_link = SCHEME in str(settings.get("validator", ""))
    return from_python(MinerConfig(device="auto") if has_link else MinerConfig(), config, settings)


class RunningMiner:
    """A miner in a thread of this process. Leaving its context stops it."""

    address: str
    """What a validator needs in `axons` to use this miner."""

    def __init__(self, background: Background[int], address: str) -> None:
        self._background = background
        self.address = address

    def stop(self) -> None:
        """End the miner. Raises the error that has ended it, if any."""
        self._background.stop()

    def wait(self) -> None:
        """Let the miner work until Ctrl-C, or until another thread stops it."""
        self._background.wait()
        self._background.ended.result()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.stop()


def start_miner(
    config: MinerConfig | str | os.PathLike[str] | None = None,
    *,
    observer: Observer | None = None,
    **settings: Any,  # noqa: ANN401  (each has the type of its setting)
) -> RunningMiner:
    """Start a miner in a thread of this process, and return when it accepts orders.

    It computes gradients or takes local steps, as each order asks. Miners in one process need a hotkey each.
    """
    chosen = _chosen(config, settings)
    say = (observer or lines_for(sys.stdout, chosen.log.format)).notice
    address: Future[Any] = Future()

    def ready(entry: str) -> None:
        if not address.done():  # a miner with a link is ready again if it has had to take another key
            address.set_result(entry)

    background = Background(lambda stop: program.run_miner(chosen, stop, say, ready=ready))
    background.wait(address)
    if not address.done():
        background.ended.result()  # raises the reason
    return RunningMiner(background, address.result())
