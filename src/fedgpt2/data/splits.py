"""Tell by their names which files of a dataset are held out."""

import re
from collections.abc import Sequence
from enum import IntEnum
from pathlib import PurePosixPath

from fedgpt2.data.formats.compression import without_compression

__all__ = ["Split", "splits_of"]


class Split(IntEnum):
    """A part of a dataset. Held-out text is taken from the lowest that there is."""

    VALIDATION = 0
    TEST = 1
    TRAIN = 2


_NAMES = {"validation": Split.VALIDATION, "valid": Split.VALIDATION, "val": Split.VALIDATION, "test": Split.TEST}
_BESIDE_TRAIN = {**_NAMES, "dev": Split.VALIDATION, "eval": Split.VALIDATION, "testing": Split.TEST}
_TRAIN = {"train", "training"}


def splits_of(paths: Sequence[str]) -> list[Split]:
    """Return the split of each file. If none would be left to train on, the names count for nothing.

    The name of a split must be the last word of the file's or a folder's name, numbers aside: `wiki.test.raw`,
    `validation/0001.parquet`, but not `the-test-of-time.txt`. If another file is named `train`, it may be any word.
    """
    named_train = any(_TRAIN.intersection(_words(path)) for path in paths)
    splits = [_any_word(path) if named_train else _last_word(path) for path in paths]
    return splits if Split.TRAIN in splits else [Split.TRAIN] * len(paths)


def _any_word(path: str) -> Split:
    """Return the split that is named last: `train_test_split/train.csv` is for training."""
    named = [word for word in _words(path) if word in _BESIDE_TRAIN or word in _TRAIN]
    return _BESIDE_TRAIN.get(named[-1], Split.TRAIN) if named else Split.TRAIN


def _last_word(path: str) -> Split:
    file = PurePosixPath(without_compression(path))
    lasts = (word for name in (file.stem, *file.parent.parts) for word in _words(name)[-1:])
    return next((_NAMES[word] for word in lasts if word in _NAMES), Split.TRAIN)


def _words(name: str) -> list[str]:
    return [word for word in re.findall(r"[^\W\d_]+", name.lower()) if word != "of"]  # as in test-00000-of-00001
