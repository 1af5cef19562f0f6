"""Fetch the weights with which a new run begins, with a progress bar, and so that Ctrl-C ends the download."""

from collections.abc import Callable
from typing import TypeVar

from fedgpt2.config import Model
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.state import FlatState
from fedgpt2.observe.observer import Observer
from fedgpt2.observe.text import announced
from fedgpt2.pretrained.folder import initial_weights, with_base

__all__ = ["fetch_base", "fetch_initial_weights"]

T = TypeVar("T")


async def fetch_initial_weights(model: Model, stop: Stop, observer: Observer) -> FlatState | None:
    """Return the weights that `--model.init` names, if any. Raises Stopped, and what `initial_weights` raises."""
    return await _fetch(initial_weights, model, stop, observer)


async def fetch_base(model: Model, stop: Stop, observer: Observer) -> Model:
    """Return the settings with the digest of the adapters' base, if any. Raises Stopped, and as `with_base` does."""
    return await _fetch(with_base, model, stop, observer) if model.shape.lora else model


async def _fetch(
    fetch: Callable[[Model, Callable[[float], None]], T], model: Model, stop: Stop, observer: Observer
) -> T:
    async with announced(f"fetching the weights of {model.init}", observer.waiting) as show:

        def progress(share: float) -> None:
            # Python waits for the hub's threads when it exits, so they must end too.
            if stop.is_set():
                raise Stopped
            show(share)

        return await until_stopped(stop, off_loop(fetch, model, progress))
