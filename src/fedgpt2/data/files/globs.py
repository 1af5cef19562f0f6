"""Match paths with glob patterns, in which only `**` crosses folders. No I/O."""

import glob
import os
from collections.abc import Collection, Iterable, Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import PurePosixPath


def matching(pattern: str, paths: Iterable[str]) -> list[str]:
    """Return the relative `paths` that a pattern names.

    >>> matching("./**/a*", ["a.txt", "x/y/a.txt", "a/b.txt"])
    ['a.txt', 'x/y/a.txt']
    """
    parts = PurePosixPath(pattern.lstrip("/")).parts
    return [path for path in paths if matches_parts(path.split("/"), parts)]


def matches_parts(path: Sequence[str], pattern: Sequence[str]) -> bool:
    """Whether the components of a path match those of a glob."""
    if not pattern:
        return not path
    if pattern[0] == "**":
        return any(matches_parts(path[skipped:], pattern[1:]) for skipped in range(len(path) + 1))
    return bool(path) and fnmatchcase(path[0], pattern[0]) and matches_parts(path[1:], pattern[1:])


def pattern_for(wanted: Collection[str], paths: Sequence[str]) -> str:
    """Return a file or a pattern that names exactly the `wanted` ones of `paths`; "" if no simple one does.

    >>> pattern_for(["train/en.csv", "test/en.csv"], ["train/en.csv", "test/en.csv", "train/de.csv"])
    't*/en.csv'
    """
    return next((each for each in _patterns(sorted(wanted)) if {*matching(each, paths)} == {*wanted}), "")


def _patterns(paths: Sequence[str]) -> Iterator[str]:
    if len({path.count("/") for path in paths}) == 1:
        yield "/".join(map(_shared, zip(*(path.split("/") for path in paths), strict=True)))
    yield f"{glob.escape(os.path.commonpath(paths))}/**/{_shared([path.rpartition('/')[2] for path in paths])}".lstrip(
        "/"
    )


def _shared(names: Sequence[str]) -> str:
    """Return a pattern with the beginning and the end that all names have."""
    start = os.path.commonprefix(names)  # noqa: RUF071  (they are no paths)
    end = os.path.commonprefix([name[len(start) :][::-1] for name in names])[::-1]  # noqa: RUF071
    return glob.escape(start) if len({*names}) == 1 else f"{glob.escape(start)}*{glob.escape(end)}"
