"""Tell by the paths of a data set's files which split each belongs to, such as `test` or `train`. No I/O."""

import re
from collections.abc import Sequence
from enum import IntEnum
from fnmatch import fnmatchcase
from itertools import takewhile
from pathlib import PurePosixPath

from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.formats.compression import without_compression
from fedgpt2.data.formats.split_column import GENERAL, HELD_OUT, SIDES, words_of
from fedgpt2.errors import UsageError


class Split(IntEnum):
    """A part of a dataset. Held-out text is taken from the lowest that there is."""

    VALIDATION = 0
    TEST = 1
    TRAIN = 2


_NAMES = {"validation": Split.VALIDATION, "valid": Split.VALIDATION, "val": Split.VALIDATION, "test": Split.TEST}
_BESIDE_TRAIN = {word: Split[side.upper()] for word, side in SIDES.items() if side in HELD_OUT}
_TRAIN = SIDES.keys() - _BESIDE_TRAIN.keys()

Words = tuple[str, ...]


def splits_of(paths: Sequence[str], held_out: str = "") -> list[Split]:
    """Return the split of each file. `held_out`: the value of `--data.held_out`; raises UsageError if it is wrong.

    Without it, `splits_by_words` decides, but a word within a title names no split.
    """
    if held_out:
        return _named(paths, held_out)
    pairs = [*zip(map(_parts, paths), splits_by_words(paths), strict=True)]
    trained = {name for names, split in pairs if split is Split.TRAIN for name in names}
    others = {_others(name) for name in trained}
    stems = {_stem(name) for name in trained if " " not in name and _TRAIN.intersection(words_of(name))}
    return [split if any(_is_split(name, others, stems) for name in names) else Split.TRAIN for names, split in pairs]


def is_held_out_alone(path: str) -> bool:
    """Whether a path names a held-out split, whatever the other files are called.

    >>> [*map(is_held_out_alone, ["dev.csv", "bank_test.csv", "test/a.txt", "the-test-of-time.txt"])]
    [True, True, True, False]
    """
    is_bare = any(_BESIDE_TRAIN.keys() & words_of(name) and not _others(name) for name in _parts(path))
    return (is_bare and _any_word(path) is not Split.TRAIN) or splits_of([path, "data"])[0] is not Split.TRAIN


def splits_by_words(paths: Sequence[str]) -> list[Split]:
    """Return the split that each file's name mentions; but some file must be left to train on.

    The name of a split must be the last word of the file's or a folder's name, numbers aside: `wiki.test.raw`,
    `validation/0001.parquet`, but not `the-test-of-time.txt`. If another file is named `train`, it may be any word.
    """
    named_train = any(_TRAIN.intersection(words_of(path)) for path in paths)
    splits = [_any_word(path) if named_train else _last_word(path) for path in paths]
    return splits if Split.TRAIN in splits else [Split.TRAIN] * len(paths)


def subsets_of(paths: Sequence[str], *, in_titles: bool) -> list[str]:
    """Return the folders that each have files for training of their own, as the subsets of a hub's dataset do.

    `in_titles`: whether `train` counts beside other words too, although it may then be a railway's.
    """

    def names_training(name: str) -> bool:
        return bool(_TRAIN.intersection(words_of(name))) and (in_titles or not _others(name.partition(".")[0]))

    folders = set()
    for path in paths:
        parts = path.split("/")
        named = (i for i, name in enumerate(parts) if names_training(name))
        folders.add("/".join(parts[: next(named, 0)]))
    return sorted(folders - {""})


def matches(path: str, pattern: str) -> bool:
    """Whether `pattern` names the file `path` or a folder of it; both are relative to the data set."""
    return path == pattern or fnmatchcase(path, pattern) or path.startswith(f"{pattern.rstrip('/')}/")


def _named(paths: Sequence[str], pattern: str) -> list[Split]:
    if pattern in (NO_FILES, OFF):
        return [Split.TRAIN] * len(paths)
    named = [matches(path, pattern) for path in paths]
    if all(named) or not any(named):
        raise UsageError(
            f"--data.held_out {pattern}: names {'all' if any(named) else 'none'} of the files, "
            f"whose paths are like {paths[-1]}"
        )
    return [Split.VALIDATION if held_out else Split.TRAIN for held_out in named]


def _is_split(name: str, others: set[Words], stems: set[Words]) -> bool:
    """Whether a name is that of a held-out split, and no title. `others`, `stems`: those of the names for training.

    It is if its other words are none, or those of a name for training. Without spaces, it also is if it begins like a
    name with `train`, if such a name begins with that word, or if it has one word before the split's and none after.
    """
    if not _BESIDE_TRAIN.keys() & words_of(name):
        return False
    own, stem = _others(name), _stem(name)
    if not own or own in others:
        return True
    return " " not in name and (bool(stems & {stem, ()}) or (own == stem and len(stem) == 1))


def _parts(path: str) -> list[str]:
    return re.split(r"[/.]", path)


def _others(name: str) -> Words:
    """Return the words of a name that say more than which part of a dataset it is."""
    return tuple(word for word in words_of(name) if word not in SIDES and word not in GENERAL)


def _stem(name: str) -> Words:
    """Return those of `_others` that stand before the name of a split."""
    return _others(" ".join(takewhile(lambda word: word not in SIDES, words_of(name))))


def _any_word(path: str) -> Split:
    """Return the split that is named last: `train_test_split/train.csv` is for training."""
    named = [word for word in words_of(path) if word in SIDES]
    return _BESIDE_TRAIN.get(named[-1], Split.TRAIN) if named else Split.TRAIN


def _last_word(path: str) -> Split:
    file = PurePosixPath(without_compression(path))
    lasts = (word for name in (file.stem, *file.parent.parts) for word in words_of(name)[-1:])
    return next((_NAMES[word] for word in lasts if word in _NAMES), Split.TRAIN)
