"""Check that transformers, peft and bitsandbytes are installed in supported versions. No torch."""

import os
import re
from functools import cache
from importlib import import_module, metadata, util

from fedgpt2.errors import SetupError
from fedgpt2.model.families.description import ARCHITECTURE_NAME

INSTALL = (  # a validator also gives this advice to its miners, and does not know how they were installed
    'run python -m pip install -e ".[transformers]" in the project\'s folder, or give uvx --with "transformers<6"'
)
# the lowest version of each optional package, and the first that is too new, as in pyproject.toml
_VERSIONS = {"transformers": ((5, 25), (6, 0)), "peft": ((0, 22), (1, 0)), "bitsandbytes": ((0, 51), (1, 0))}


@cache
def is_installed(package: str) -> bool:
    """Whether transformers, peft or bitsandbytes is installed in a supported version. It is not imported."""
    if util.find_spec(package) is None:
        return False
    return is_supported(package, metadata.version(package))


def is_supported(package: str, version: str) -> bool:
    """Whether this `version` of transformers, peft or bitsandbytes is one that pyproject.toml allows."""
    lowest, too_new = _VERSIONS[package]
    return lowest <= tuple(map(int, re.findall(r"\d+", version)[:2])) < too_new


def has_transformers() -> bool:
    """Whether transformers is installed in a supported version. It is not imported."""
    return is_installed("transformers")


@cache
def import_library() -> None:
    """Import what transformers imports if it is there. Raises SetupError if that was built for another torch."""
    os.environ.setdefault("USE_HUB_KERNELS", "NO")  # some models would download code
    for package in filter(util.find_spec, ("torchvision", "torchaudio")):
        try:
            import_module(package)
        except (AttributeError, ImportError, OSError, RuntimeError) as error:
            raise SetupError(
                f"transformers imports {package}, which does not fit the installed torch ({str(error)[:80]}): "
                "run python -m pip uninstall -y torchvision torchaudio"
            ) from error


def require_library(architecture: str) -> None:
    """Raise SetupError unless transformers is installed. It is not imported, which would take seconds."""
    if not has_transformers():
        kind = "this model" if architecture == ARCHITECTURE_NAME else f"a model of the type {architecture}"
        raise SetupError(f"{kind} needs transformers 5.25 or a later 5: {INSTALL}")
