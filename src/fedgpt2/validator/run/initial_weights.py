"""Fetch the weights with which a new run begins, with a progress bar, and so that Ctrl-C ends the download."""

from fedgpt2.config import Model
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.state import FlatState
from fedgpt2.observe.observer import Observer
from fedgpt2.observe.text import announced
from fedgpt2.pretrained.folder import initial_weights

__all__ = ["fetch_initial_weights"]


async def fetch_initial_weights(model: Model, stop: Stop, observer: Observer) -> FlatState | None:
    """Return the weights that `--model.init` names, if any. Raises Stopped, and what `initial_weights` raises."""
    async with announced(f"fetching the weights of {model.init}", observer.waiting) as show:

        def progress(share: float) -> None:
            # Python waits for the hub's threads when it exits, so they must end too.
            if stop.is_set():
                raise Stopped
            show(share)

        return await until_stopped(stop, off_loop(initial_weights, model, progress))
