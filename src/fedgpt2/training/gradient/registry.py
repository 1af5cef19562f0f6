"""The gradient strategies by name. To add one, write it in a file of its own and register it here."""

from collections.abc import Callable

import torch

from fedgpt2.config import Gradient
from fedgpt2.errors import UsageError
from fedgpt2.model.precision_check import CHECKED
from fedgpt2.registry import Registry
from fedgpt2.training.gradient.distributed import Distributed
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.plugin import Plugin
from fedgpt2.training.gradient.process_group import Processes
from fedgpt2.training.gradient.strategy import Strategy, obeys_masks

STRATEGIES: Registry[Callable[[Gradient, torch.device], Strategy]] = Registry("strategy")
STRATEGIES.register("exact", Exact.build)
STRATEGIES.register("plugin", Plugin.build)


def build(
    config: Gradient,
    device: torch.device,
    processes: Processes | None = None,
    say: Callable[[str], None] | None = None,
    *,
    waits: bool = False,
    least_cosine: float = CHECKED,
) -> Strategy:
    """Return the strategy for these settings and this device. Raises UsageError.

    `processes`: those that torchrun has started; the strategy uses all of them. `say` prints a line for the operator.
    `waits`: a gradient waits for the trial of the fast way, which otherwise runs in the background.
    `least_cosine`: see `measure_precision`.
    """
    factory = STRATEGIES.get(config.strategy, "--gradient.strategy")
    if config.plugin and config.strategy != "plugin":
        raise UsageError(f"--gradient.plugin {config.plugin}: not used without --gradient.strategy plugin")
    strategy = factory(config, device)
    if isinstance(strategy, Exact):
        strategy.say = say or strategy.say
        strategy.least_cosine = least_cosine
        if strategy.fast_way is not None:
            strategy.fast_way.waits = waits
    return Distributed(strategy, processes) if processes else strategy


def takes_masks(config: Gradient) -> bool:
    """Whether a miner with these settings takes batches with masks.

    Blocking: a plugin is loaded, in a process that ends at once. Raises UsageError if that fails.
    """
    return config.strategy == "exact" or obeys_masks(build(config, torch.device("cpu")))
