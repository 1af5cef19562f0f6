"""The run that `fedgpt2 plan` is asked about, and its memory. Of a published model, no weights are downloaded."""

from dataclasses import replace

from fedgpt2.api.run_export import exported_init
from fedgpt2.api.settings import warn
from fedgpt2.api.shared_gpu import host_bytes
from fedgpt2.config import Model, ReversePort, ValidatorConfig
from fedgpt2.config.forecast import ForecastSettings
from fedgpt2.errors import UsageError
from fedgpt2.pretrained.folder import sized
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.validator.miners.memory import miner_bytes
from fedgpt2.ways import way_of_strategy

__all__ = ["gpu_bytes", "planned_model"]


def planned_model(given: ForecastSettings) -> Model:
    """Return the model with its sizes and adapters. Raises UsageError. Blocking."""
    init = given.model.init
    if init and not given.tokens:
        raise UsageError("--model.init needs --tokens: those of your data set times its epochs, such as --tokens 20M")
    return sized(exported_init(Model(given.model.preset, init), warn), given.lora)


def gpu_bytes(run: ValidatorConfig) -> dict[str, int]:
    """Return the least memory on the GPU of the "host" of a resolved run, and on that of each other "miner"."""
    with_friends = replace(run, validator=ReversePort(invite=True))
    return {"host": host_bytes(with_friends), "miner": miner_bytes(run, 1, way_of_strategy(STREAMING))}
