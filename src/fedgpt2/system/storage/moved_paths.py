"""Find a file or folder that has moved together with its project. The caller must check what is in it."""

import os
from collections.abc import Callable
from pathlib import Path

_MAX_DEPTH = 4  # of either path below the project's folder


def moved_to(former: str, near: Path, exists: Callable[[Path], bool] = os.path.exists) -> list[Path]:
    """Return the existing paths that end like the path `former`, and begin at `near` or a folder above it.

    Those that share more with `former` come first. `exists` tests a path, which may be a pattern.
    """
    names = [name for name in Path(former).parts if name not in (os.sep, os.pardir)][-_MAX_DEPTH:]
    roots = [near.resolve(), *near.resolve().parents[:_MAX_DEPTH]]
    places = (root.joinpath(*names[first:]) for first in range(len(names)) for root in roots)
    return list(dict.fromkeys(filter(exists, places)))
