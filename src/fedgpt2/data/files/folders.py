"""Which files of a folder are its data, by the same rules on this machine and on the hub. No I/O."""

import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath

from fedgpt2.data.files.card import CARD, Subset, card_of
from fedgpt2.data.files.globs import pattern_for
from fedgpt2.data.files.held_out_names import Split, splits_of, subsets_of
from fedgpt2.data.formats.split_column import HELD_OUT
from fedgpt2.terminal import shell_flags

_NAMED_SUBSETS = 10
_NOT_DATA = "not data"
# files in a folder that describe the text, or that other programs leave there
_BESIDE = re.compile(
    r"(readme|licen[cs]e)(\.\w+)?|(.*/)?(dataset_infos?\.json|dataset_dict\.json|_success|thumbs\.db|desktop\.ini)"
    r"|(.*/)?(\.|__macosx/).*",
    re.IGNORECASE,
)
_BESIDE_ARROW = re.compile(r"state\.json|cache-[0-9a-f]{16}.*\.arrow")  # in a folder of `save_to_disk`
_BESIDE_TOKENS = re.compile(r"prepare\.py|input\.txt|readme\.md")  # nanoGPT's; the text has the held-out part too


@dataclass(frozen=True)
class Folder:
    """What the files of a folder are, by their paths."""

    beside: Mapping[str, str] = field(default_factory=dict)  # those that are no part of the data, each with the reason
    splits: Mapping[str, Split] = field(default_factory=dict)  # of those whose split the card names
    doubt: str = ""  # why it is no single data set, with advice


def folder_of(source: str, paths: Sequence[str], read_card: Callable[[], bytes], *, is_published: bool) -> Folder:
    """Sort the files of the folder `source`. `is_published`: whether it is on the hub; a card shows that it was.

    Raises UnreadableTextError for a damaged card, and what `read_card` raises.
    """
    described = _described(paths)
    card = card_of(source, read_card(), [path for path in paths if path not in described]) if CARD in paths else None
    is_published = is_published or card is not None
    described |= {path for path in paths if is_published and path.endswith(".py")}  # which load or have made the data
    beside = dict.fromkeys(sorted(described), _NOT_DATA)
    data = [path for path in paths if path not in beside]
    if card and (chosen := card.chosen):
        beside |= {path: f"not in the card's subset {chosen.name}" for path in data if path not in chosen.files}
        return Folder(beside, {path: Split[side.upper()] for path, side in chosen.files.items() if side})
    subsets = card.subsets if card and card.subsets else _by_folders(data, is_published=is_published)
    return Folder(beside, doubt=_doubt(source, subsets, data, paths) if len(subsets) > 1 else "")


def _by_folders(paths: Sequence[str], *, is_published: bool) -> list[Subset]:
    names = subsets_of(paths, in_titles=is_published)
    return [Subset(name, {path: "" for path in paths if path.startswith(f"{name}/")}) for name in names]


def _doubt(source: str, subsets: Sequence[Subset], data: Sequence[str], paths: Sequence[str]) -> str:
    names = ", ".join(each.name for each in subsets[:_NAMED_SUBSETS]) + ", …" * (len(subsets) > _NAMED_SUBSETS)
    flags = next(filter(None, (_flags_for(each, data, paths) for each in subsets)), {})
    one = shell_flags({flag: f"{source}/{value}" for flag, value in flags.items()})
    advice = f"choose one, such as {one}" if one else "put the files of one into a folder of their own"
    joined = pattern_for(data, paths)
    return f"has {len(subsets):,} subsets, which may repeat each other ({names}); {advice}" + (
        joined and f", or join them all with {shell_flags({'--data.source': f'{source}/{joined}'})}"
    )


def _flags_for(subset: Subset, data: Sequence[str], paths: Sequence[str]) -> dict[str, str]:
    """Return the flags that name the files of a subset and keep its splits, relative to the folder; {} if none do."""
    files = sorted(subset.files)
    held_out = [path for path in files if subset.files[path] in HELD_OUT]
    folder = os.path.commonpath(files)
    is_whole = files == [path for path in data if path.startswith(f"{folder}/")]
    by_names = splits_of([path.removeprefix(f"{folder}/") for path in files])
    named = {path for path, split in zip(files, by_names, strict=True) if split is not Split.TRAIN}
    if named.issuperset(held_out) or held_out == files:
        flags = {"--data.source": folder if is_whole else pattern_for(files, paths)}
    else:
        trained = [path for path in files if path not in held_out]
        flags = {"--data.source": pattern_for(trained, paths), "--data.held_out": pattern_for(held_out, paths)}
    return flags if all(flags.values()) else {}


def _described(names: Sequence[str]) -> set[str]:
    """Return the paths of the files in a folder that are no part of the text."""
    paths = [*map(PurePosixPath, names)]
    saved = {path.parent for path in paths if path.suffix == ".arrow"} & {
        path.parent for path in paths if path.name == "state.json"
    }
    of_arrow = {str(path) for path in paths if path.parent in saved and _BESIDE_ARROW.fullmatch(path.name)}
    prepared = {path.parent for path in paths if path.name == "train.bin"}
    of_tokens = {str(path) for path in paths if path.parent in prepared and _BESIDE_TOKENS.fullmatch(path.name)}
    return of_arrow | of_tokens | {name for name in names if _BESIDE.fullmatch(name)}
