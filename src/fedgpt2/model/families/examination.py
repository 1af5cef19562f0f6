"""Have a model of transformers examined in a process of its own, within limits. No torch.

Its configuration is untrusted: a number in it may make the library allocate or loop without end. A model is built in
this process only after that one has built and run it.
"""

import os
from collections.abc import Mapping
from functools import lru_cache
from subprocess import DEVNULL, PIPE
from typing import Any

import msgspec
from msgspec import Struct

from fedgpt2.errors import SetupError, UsageError, printable
from fedgpt2.model.families.description import Description, harmless
from fedgpt2.system.launch.child import Child, python_command, with_same_imports

_EXAMINER = "fedgpt2.model.families.examiner"
_PYTHON_FAILED = 1  # the exit status after a traceback
_ISOLATED = {
    "HF_HUB_OFFLINE": "1",
    "USE_HUB_KERNELS": "NO",
    "CUDA_VISIBLE_DEVICES": "",
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": "65536",  # or the heap would keep gigabytes of freed activations
}


class Traits(Struct, frozen=True):
    """How a model is computed with the installed transformers. A logit is cap * tanh(scale * z / cap)."""

    attention: str  # the name of its kernel in transformers
    logit_scale: float = 1.0
    logit_cap: float | None = None
    packs: bool = True  # whether a position 0 keeps a document from seeing the one before
    caches: bool = True  # whether it can write with a `DynamicCache`
    pads: bool = False  # whether it then ignores padding before a text, which a recurrent state may not
    shares: bool = False  # whether texts can share the computation of their common beginning


class Findings(Struct, frozen=True):
    """All that an examination has found out about a model that can be trained."""

    sizes: tuple[int, int, int, int, int]  # those of `ModelShape`
    description: Description
    traits: Traits


def examine(config: Mapping[str, Any]) -> Findings:
    """Examine the model with this config.json. It takes some seconds, once in each process. Blocking.

    Raises UsageError with the reason if the model cannot be trained, and SetupError if no process can examine it.
    """
    try:
        stated = msgspec.json.encode(harmless(dict(config)), order="sorted")
    except (RecursionError, UnicodeError) as error:
        raise UsageError("an entry is nested too deeply, or is no valid Unicode") from error
    found = _findings(stated)
    if isinstance(found, str):
        raise UsageError(printable(found))
    return found


@lru_cache(maxsize=16)
def _findings(config: bytes) -> Findings | str:
    command = python_command(_EXAMINER)
    try:
        child = Child(
            command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, environment=with_same_imports(os.environ) | _ISOLATED
        )
    except OSError as error:
        raise SetupError(f"the process that examines a model cannot be started: {error.strerror}") from error
    with child:
        reply, _ = child.process.communicate(config)
    if child.process.returncode == _PYTHON_FAILED:  # the examiner reports all errors of a model, so its imports failed
        raise SetupError(f"transformers cannot be loaded; to see why, run python -c 'import {_EXAMINER}'")
    if child.process.returncode:
        return "building it takes more memory or time than any published model needs"
    try:
        found: Findings | str = msgspec.json.decode(reply, type=Findings | str)
    except msgspec.DecodeError as error:
        return f"its tensors are too many or too large to be described to miners ({error})"
    return found
