"""Prepare what all contestants have before the clock starts: the text, and the base model in the hub's cache."""

import hashlib
import os
import random
from dataclasses import dataclass
from pathlib import Path

from huggingface_hub import snapshot_download, try_to_load_from_cache

from benchmarks.data import dictionary
from benchmarks.race import RaceError
from benchmarks.race.rivals.recipes import BASE

DICTIONARY = "dictionary"  # the name of the default text
_TRAIN_CHARACTERS = 12_000_000  # of the dictionary
_TEST_CHARACTERS = 128_000  # eight for each scored token; English has four or five
_BASE_FILES = (
    "config.json",
    "generation_config.json",
    "merges.txt",
    "model.safetensors",
    "tokenizer.json",
    "tokenizer_config.json",
    "vocab.json",
)


@dataclass(frozen=True)
class Text:
    """A text whose paragraphs are shuffled, and split into two files."""

    folder: Path  # also has the folders of the heats on this text

    @property
    def name(self) -> str:
        """A name that differs between texts."""
        return self.folder.name

    @property
    def train(self) -> Path:
        """The file on which all contestants train."""
        return self.folder / "train.txt"

    @property
    def test(self) -> Path:
        """The file on which their weights are scored."""
        return self.folder / "test.txt"


def prepare_text(source: Path | None, folder: Path) -> Text:
    """Split the file `source`, or else the dictionary, unless `folder` already has its parts. Raises RaceError."""
    if source is None and not dictionary.SOURCE.exists():
        raise RaceError("the dictionary is missing: run `apt-get install dict-gcide`, or give --text")
    name = f"{source.stem}-{hashlib.sha256(source.read_bytes()).hexdigest()[:8]}" if source else DICTIONARY
    text = Text(folder.resolve() / name)
    if text.test.exists():
        return text

    whole = source.read_text(encoding="utf-8") if source else dictionary.text().decode()
    if len(whole) < 2 * _TEST_CHARACTERS:
        raise RaceError(f"{source} is too short: the race needs {2 * _TEST_CHARACTERS:,} characters")
    paragraphs = whole.split("\n\n")
    random.Random(0).shuffle(paragraphs)  # noqa: S311  (no secret)
    shuffled = "\n\n".join(paragraphs)
    text.folder.mkdir(parents=True, exist_ok=True)
    _write_atomically(text.train, shuffled[:-_TEST_CHARACTERS][: None if source else _TRAIN_CHARACTERS])
    _write_atomically(text.test, shuffled[-_TEST_CHARACTERS:])
    return text


def _write_atomically(path: Path, content: str) -> None:
    temporary = path.with_suffix(f".{os.getpid()}")
    temporary.write_text(content, encoding="utf-8")
    temporary.replace(path)


def download_base() -> None:
    """Put the base model into the hub's cache, unless it is there. Both jobs use its tokeniser."""
    if not all(isinstance(try_to_load_from_cache(BASE, name), str) for name in _BASE_FILES):
        snapshot_download(BASE, allow_patterns=list(_BASE_FILES))
