"""Remember which trials of the fast way have passed on this machine, so that a later run needs none.

Each is an empty file in the folder of torch's compiler, so it goes when the compiled kernels go. Its name is a digest
of the model, the device, the libraries and our own source. A fault is not remembered, since the user may mend it.
"""

import hashlib
import logging
from contextlib import suppress
from functools import cache
from importlib import metadata
from pathlib import Path

import msgspec
import torch

from fedgpt2.model.device.nvidia import driver_version
from fedgpt2.training.gradient.fast_way_trial import Request

_LOGGER = logging.getLogger(__name__)
_LIBRARIES = ("triton", "transformers", "bitsandbytes")
_PACKAGES = ("model", "training")  # of ours, whose code a trial runs


def has_passed(request: Request) -> bool:
    """Whether such a trial has passed, with sequences of any length."""
    try:
        return _file(request).exists()
    except OSError:  # the compiler will fail in that folder too, and its trial says why
        return False


def remember(request: Request) -> None:
    """Note that a trial has passed."""
    try:
        file = _file(request)
        file.parent.mkdir(exist_ok=True)
        file.touch()
    except OSError as error:
        _LOGGER.warning("the next run repeats the trial of the fast step: %s", error)


def forget(request: Request) -> None:
    """Let the next run repeat a trial."""
    with suppress(OSError):  # it was never noted
        _file(request).unlink()


def _file(request: Request) -> Path:
    from torch._inductor.runtime.cache_dir_utils import cache_dir  # takes a second

    device = torch.device(request.device)
    if device.type == "cuda":
        hardware = torch.cuda.get_device_name(device), driver_version()
    else:  # a CPU's kernels are compiled for a number of threads
        hardware = torch.backends.cpu.get_cpu_capability(), str(request.threads)
    facts = request.stage, request.shape, request.precision, hardware, _software()
    return Path(cache_dir(), "fedgpt2", hashlib.sha256(msgspec.json.encode(facts)).hexdigest())


@cache
def _software() -> str:
    digest = hashlib.sha256(torch.__version__.encode())
    for name in _LIBRARIES:
        with suppress(metadata.PackageNotFoundError):  # each is optional
            digest.update(f"{name} {metadata.version(name)}".encode())
    for package in _PACKAGES:
        for file in sorted((Path(__file__).parents[2] / package).rglob("*.py")):
            digest.update(file.read_bytes())
    return digest.hexdigest()
