"""The card of a data set: the YAML at the top of its README.md, whose `configs` name its subsets and splits. No I/O.

https://huggingface.co/docs/hub/datasets-manual-configuration
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import msgspec

from fedgpt2.data.files.globs import matching
from fedgpt2.data.formats.split_column import side_named
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Side

CARD = "README.md"
CARD_BYTES = 4 << 20  # that are read of it
_FRONT = re.compile(r"\s*---[ \t]*\r?\n(.*?\n)---", re.DOTALL)
_KEYS = re.compile(
    r"^(dataset_info|configs|task_categories|size_categories|pretty_name|license|language):", re.MULTILINE
)
_CONFIGS = re.compile(r"^configs:", re.MULTILINE)


class _Split(msgspec.Struct):
    split: str | int
    path: str | list[str]


class _Config(msgspec.Struct):
    config_name: str | int | float
    data_files: str | list[str | _Split] = "**"
    data_dir: str = ""
    default: bool = False


@dataclass(frozen=True)
class Subset:
    """One of the `configs`."""

    name: str
    files: Mapping[str, Side]  # path -> its side, if the card names one
    is_default: bool = False


@dataclass(frozen=True)
class Card:
    """What a card says of the files."""

    subsets: Sequence[Subset]  # those that have files

    @property
    def chosen(self) -> Subset | None:
        """The subset that the data set means as a whole: its only one, or its default."""
        meant = self.subsets if len(self.subsets) == 1 else [each for each in self.subsets if each.is_default]
        return meant[0] if meant else None


def card_of(name: str, readme: bytes, paths: Sequence[str]) -> Card | None:
    """Return the card of the data set `name`, which has files with these `paths`; None for any other README.

    Raises UnreadableTextError if its `configs` cannot be read.
    """
    front = _FRONT.match(readme.decode("utf-8-sig", "replace"))
    if not (front and _KEYS.search(front[1])):
        return None
    subsets = []
    for config in _configs(name, front[1]):
        title = str(config.config_name)
        if files := _files(config, paths):
            subsets.append(Subset(title, files, config.default or title == "default"))
    return Card(subsets)


def _configs(name: str, front: str) -> list[_Config]:
    if not _CONFIGS.search(front):
        return []
    import yaml  # imported here, since few folders need it

    try:
        listed = yaml.safe_load(front)["configs"] or []
        # Early cards list only the names.
        return msgspec.convert([each for each in listed if not isinstance(each, str)], list[_Config])
    except (yaml.YAMLError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise UnreadableTextError(
            f"{name}: the configs in its {CARD} cannot be read ({' '.join(str(error).split())[:200]}); mend them, or "
            "name its files with a glob"
        ) from error


def _files(config: _Config, paths: Sequence[str]) -> dict[str, Side]:
    files: dict[str, Side] = {}
    for entry in [config.data_files] if isinstance(config.data_files, str) else config.data_files:
        split = entry if isinstance(entry, _Split) else _Split("", entry)
        side = side_named(split.split)
        for pattern in [split.path] if isinstance(split.path, str) else split.path:
            for path in matching(f"{config.data_dir}/{pattern}", paths):
                files[path] = side if files.get(path, "") in ("", "train") else files[path]
    return files
