"""A run's recipe: from which model it began, on which data it trains, and in which template. All functions block.

Resuming, evaluating, exporting and going on take these facts from the recipe, and not from today's files. It can
confirm a guess of the text, so it stays in the run's directory; an export has only the part that may be published.
The functions raise RunDirectoryError, and UsageError for the files of `--model.init`.
"""

import logging
import os
from collections.abc import Iterator
from dataclasses import replace
from importlib import metadata
from pathlib import Path, PurePath
from typing import Any, TypeVar

import msgspec
from msgspec import UNSET, structs

from fedgpt2.config import DataSource, Model, ValidatorConfig, path_of
from fedgpt2.config.data import READING
from fedgpt2.data.assignment import Permutation
from fedgpt2.data.conversations import Rendered
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest, has_same_held_out, read_manifest
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS, PageSource, Pool
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.reading import Reading
from fedgpt2.data.rows import PROTECTED_SHARE
from fedgpt2.data.sides import HELD_OUT_SHARE, Seen, Sides, SplitRule
from fedgpt2.data.store import Store
from fedgpt2.data.tokens import identity
from fedgpt2.errors import RunDirectoryError, TokenizerError
from fedgpt2.model.chat.template import PLAIN, ChatTemplate, plain_template
from fedgpt2.model.pretrained.extras import Extras, Usage
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.tokenizer.custom import CustomTokenizer, train_bpe
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT, Tokenizer
from fedgpt2.run.migration.rows import as_stored, respelt_rows, stored_source
from fedgpt2.run.migration.steps import deduced_recipe, is_earlier, release_of, run_info
from fedgpt2.run.recipe_file import KEPT_ROWS, Recipe, stored_recipe
from fedgpt2.run.run_info import read_info
from fedgpt2.run.settings import calling_folder, has_checkpoint
from fedgpt2.system.storage.bases import folder_digest
from fedgpt2.system.storage.files import disk_errors, write_durably

DRAW_FACT = "trained_from_draw"  # in an export's run.json: `Seen.lowest_draw`
_TOKENIZER_FILE = "tokenizer.json"

_Data = TypeVar("_Data", bound=DataSource)


def read_recipe(run: Path) -> Recipe:
    """Return the recipe of the run in a folder; an empty one if there is no run."""
    return stored_recipe(run) or deduced_recipe(run)


def new_recipe(config: ValidatorConfig, data: DataSet, template: ChatTemplate | None, reading: Reading) -> Recipe:
    """Return the recipe of a run that begins now, without the place of its data.

    `template`: None for a follower, which keeps no extras either.
    `reading`: if it has rendered conversations, their variables and system message replace the initial model's.
    """
    model = config.model
    init = full_path(model.init)
    recipe = Recipe(init=init, init_digest=folder_digest(Path(init)) if init else "", template=data.manifest.template)
    if template is None:
        return recipe
    extras = Extras()
    if model.origin:
        from fedgpt2.model.pretrained.folder import initial_extras  # imports torch, which `fedgpt2 data` seldom needs

        extras = initial_extras(model)
    if reading.template:
        extras = structs.replace(extras, variables=reading.variables, system=reading.system)
    sides = data.source.sides() if isinstance(data.source, PreparedSource) else Sides() if data.earlier else None
    sides = sides and structs.replace(sides, earlier=data.earlier)
    return structs.replace(recipe, template=template, extras=extras, sides=sides)


def with_place(recipe: Recipe, data: DataSource, run: Path) -> Recipe:
    """Return the recipe with the settings by which this start finds and reads the `data`."""
    reading = {name: str(getattr(data, name)) for name in READING}
    return structs.replace(recipe, data=reading, called_from=calling_folder(data, run) or "")


def data_as_read(data: _Data, run: Path) -> _Data:
    """Return `data` with the kept rows of the run in a folder, if it needs any. Nothing is written to the run."""
    if data.kept_rows:
        return data
    if (run / KEPT_ROWS).is_dir():
        return replace(data, kept_rows=str((run / KEPT_ROWS).resolve()))
    if manifest := _earlier_manifest(run):
        return replace(data, kept_rows=as_stored(data, manifest, _tokenizer_of(run, manifest)).kept_rows)
    return data


def _earlier_manifest(run: Path) -> Manifest | None:
    """Return the manifest of a run on files of its own that an earlier release has last trained."""
    info = run_info(run)
    manifest = read_manifest(run) if info and is_earlier(info) and has_checkpoint(run) else None
    return None if manifest is None or manifest.has_sites else manifest


def _tokenizer_of(run: Path, manifest: Manifest) -> Tokenizer:
    return stored_tokenizer(run, Model()) if manifest.own_tokenizer else GPT2Tokenizer(manifest.added_tokens)


def full_path(model: str) -> str:
    """Return the absolute path if `model` is a folder, so that it means the same in every working directory."""
    folder = Path(model).expanduser()
    return str(folder.resolve()) if model and folder.is_dir() else model


def stored_usage(run: Path, *, at_home: bool = False) -> Usage:
    """Return how the model of the run in a folder is to be used. `at_home`: as the host's own files have it."""
    recipe = read_recipe(run)
    extras = recipe.extras or Extras()
    if at_home and recipe.own:
        extras = structs.replace(extras, variables=recipe.own.variables, system=extras.system or recipe.own.system)
    manifest = read_manifest(run)
    return Usage(
        extras,
        recipe.template,
        learnt_template=bool(manifest and manifest.template),
        sites_manifest=manifest.to_bytes().decode() if manifest and manifest.has_sites else "",
    )


def begun_run(config: ValidatorConfig) -> Path | None:
    """Return `--run.dir` if it has a checkpoint; otherwise the run begins anew."""
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        return path if has_checkpoint(path) else None


# --- the chat template ---


def run_template(config: ValidatorConfig) -> ChatTemplate:
    """Return the template with which the run in `--run.dir` began, or that of a new run."""
    if (path := begun_run(config)) is None:
        return new_template(config.model)
    template = read_recipe(path).template or PLAIN
    return template if _has_end(template) else with_end_token(template, stored_tokenizer(path, config.model))


def new_template(model: Model) -> ChatTemplate:
    """Return the template of `model.origin`, or the plain one. Blocking. Raises UsageError."""
    if not model.origin:
        return plain_template()
    from fedgpt2.model.pretrained import folder  # imports torch, which `fedgpt2 data` seldom needs

    template = folder.initial_template(model) or PLAIN
    if not _has_end(template):
        template = with_end_token(template, folder.initial_tokenizer(model))
    return template.marked()


def _has_end(template: ChatTemplate) -> bool:
    return "eos_token" in dict(template.tokens)


def with_end_token(template: ChatTemplate, tokenizer: Tokenizer) -> ChatTemplate:
    """Return a model's template as whole conversations need it; for `PLAIN`, the plain one whose answers end."""
    if _has_end(template):
        return template
    end = tokenizer.decode([tokenizer.end_of_text]).decode(errors="replace")
    if template != PLAIN:  # only config.json names the token, which an answer may need
        return msgspec.structs.replace(template, tokens=(*template.tokens, ("eos_token", end)))
    begin = b"" if tokenizer.begin is None else tokenizer.decode([tokenizer.begin])
    return plain_template(end, begin.decode(errors="replace"))


# --- the tokeniser ---


def run_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser with which the run in `--run.dir` began, or that of a new run. Also raises CorpusError."""
    path = begun_run(config)
    return stored_tokenizer(path, config.model) if path else new_tokenizer(config, source)


def new_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser of a new run on this text. Blocking. Raises as `run_tokenizer` does."""
    if size := config.model.trained_vocabulary:
        return trained_tokenizer(source, size, Store.open(config.data.cache, config.data.cache_gb))
    if config.model.origin:
        from fedgpt2.model.pretrained.folder import initial_tokenizer  # imports torch

        return initial_tokenizer(config.model)
    return GPT2Tokenizer(config.model.added_tokens)


def store_tokenizer(path: Path, tokenizer: Tokenizer) -> None:
    """Write a tokeniser other than GPT-2's into a run directory. Raises DiskFullError or RunDirectoryError."""
    if isinstance(tokenizer, CustomTokenizer):
        write_durably(path / _TOKENIZER_FILE, tokenizer.file)


def stored_tokenizer(path: Path, model: Model) -> Tokenizer:
    """Return the tokeniser of the run in `path`, whose settings are `model`. Blocking. Raises RunDirectoryError."""
    with disk_errors(path):
        found = read_info(path)
    if found is None or found.tokenizer is UNSET:
        return GPT2Tokenizer(model.added_tokens)
    try:
        return CustomTokenizer.named(found.tokenizer, (path / _TOKENIZER_FILE).read_bytes())
    except (OSError, TokenizerError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        advice = "restore it from a backup or an export of the run"
        raise RunDirectoryError(f"{path / _TOKENIZER_FILE}: {cause}; {advice}") from error


# --- the sides of the split ---


def published_draw(recipe: Recipe, manifest: Manifest | None) -> float | None:
    """Return the draw below which no run has trained on a conversation, in whole thousandths; None if unknown."""
    if manifest and manifest.has_sites:
        return PROTECTED_SHARE if manifest.is_protected else HELD_OUT_SHARE if manifest.split else None
    return int(1000 * recipe.sides.seen.lowest_draw) / 1000 if recipe.sides and recipe.has_draws else None


def sides_in_todays_reading(data: DataSource, run: Path) -> Sides | None:
    """Return the sides of the run in a folder, whose files `data` names; None if they are unknown.

    A release before 0.8 has noted none, so they are known only while its files are unchanged. Of a run of an earlier
    release, they also include the rows that are now spelt otherwise.
    """
    sides = read_recipe(run).sides
    manifest = _earlier_manifest(run)
    if manifest is None or manifest.source not in (DOCUMENTS, CONVERSATIONS):
        return sides
    if sides is None and not manifest.trained_on_held_out:
        source = stored_source(data_as_read(data, run), manifest, _tokenizer_of(run, manifest))
        sides = source.sides() if source else None
    info = run_info(run)
    if sides is None or info is None:
        return None
    return structs.replace(sides, trained=sides.trained | respelt_rows(data, manifest, release_of(info.versions)))


def run_around(export: Path) -> Path | None:
    """Return the directory of the run whose export is the folder `export`, if that is still in it."""
    around = export.resolve().parent
    facts = read_json(export / "run.json", dict[str, Any]) if (around / "ledger.sqlite").is_file() else None
    found = read_json(around / "config.json", dict[str, Any]) if facts else None
    return around if facts and found and found.get("run_id") == facts.get("run_id") else None


def first_split(config: ValidatorConfig) -> SplitRule:
    """Return the rule of a new run. It is that of the run from which it goes on, if only that keeps the rows' sides."""
    facts = _initial_facts(config)
    return SplitRule.TEXT if _had_same_file(config, facts) and DRAW_FACT not in facts else SplitRule.QUESTION


def earlier_rows(config: ValidatorConfig, corpus: Corpus) -> Seen:
    """Return the rows on which the initial model of the run in `--run.dir` may have been trained. Blocking."""
    if own := begun_run(config):
        return (read_recipe(own).sides or Sides()).earlier
    facts = _initial_facts(config)
    run = run_around(Path(config.model.init).expanduser()) if facts else None
    has_same_file = _had_same_file(config, facts)
    if run and (sides := sides_in_todays_reading(config.data, run) if has_same_file else read_recipe(run).sides):
        return sides.seen
    draw = facts.get(DRAW_FACT)
    if isinstance(draw, float) and corpus.manifest.packed:  # any file may have the rows, so some are left to measure on
        return Seen.from_draw(draw) if draw >= PROTECTED_SHARE or has_same_file else Seen()
    former = read_manifest(run) if run else None
    if not (former and has_same_file):
        return Seen()
    is_same_split = not former.trained_on_held_out and has_same_held_out(former, corpus.source)
    return Seen() if is_same_split and former.split == corpus.manifest.split else Seen.from_draw(0.0)


def _initial_facts(config: ValidatorConfig) -> dict[str, Any]:
    """Return the run.json of `--model.init`; nothing unless that is an export."""
    folder = Path(os.path.expanduser(config.model.init))
    is_folder = config.model.init and folder.is_dir()
    return (read_json(folder / "run.json", dict[str, Any]) if is_folder else None) or {}


def _had_same_file(config: ValidatorConfig, facts: dict[str, Any]) -> bool:
    match facts:
        case {"settings": {"data": {"source": str(source)}}}:
            return PurePath(source.rpartition(":")[2]).name == PurePath(config.data.source.rpartition(":")[2]).name
    return False


# --- Train a run's tokeniser on a sample of its text for training. Held-out text is never read.

_LOGGER = logging.getLogger(__name__)
_KIND = "tokenizers"
_VERSION = 1  # of the sample and the training; it is part of the keys in the cache
_CHARACTERS_PER_TOKEN = 1000  # of the sample, so that the last merges still rest on dozens of occurrences
_LEAST_CHARACTERS = 2_000_000
_MOST_BYTES = 16_000_000  # training on text without spaces, such as Chinese, needs about 130 times its size in memory
_PIECE = 1 << 14  # characters; the time to train on a word grows faster than its length


def trained_tokenizer(source: PageSource, size: int, store: Store) -> CustomTokenizer:
    """Return a byte-level BPE of up to `size` tokens for this text, from `store` if it is there. Raises CorpusError."""
    name = f"{identity(source)[:32]}-{size}-{_VERSION}-{metadata.version('tokenizers')}.json"
    file = store.get(_KIND, name)
    if file is None:
        characters = max(_CHARACTERS_PER_TOKEN * size, _LEAST_CHARACTERS)
        file = train_bpe(list(training_sample(source, characters)), size)
        store.put(_KIND, name, file)
    tokenizer = CustomTokenizer(file, END_OF_TEXT)
    if tokenizer.size < size:
        _LOGGER.warning(
            "the data set gives only %d of %d tokens; --model.vocabulary %d makes a smaller model that learns the same",
            *(tokenizer.size, size, tokenizer.size),
        )
    return tokenizer


def training_sample(source: PageSource, characters: int, most_bytes: int = _MOST_BYTES) -> Iterator[str]:
    """Yield text for training, up to so many characters, and bytes in UTF-8. Raises CorpusError."""
    for piece in _pieces(source):
        taken = piece[:characters]
        most_bytes -= len(taken.encode())
        if most_bytes < 0 or not taken:
            return
        characters -= len(taken)
        yield taken


def _pieces(source: PageSource) -> Iterator[str]:
    """Yield the documents of the pages for training, long ones in pieces; the pages are in a fixed random order."""
    pages = source.pools[Pool.ASSIGN]
    order = Permutation(b"fedgpt2\n1\nvocabulary", pages)
    for place in range(pages):
        for document in source.documents(Pool.ASSIGN, order(place)):
            # the end of each answer is a token already; its letters would waste merges
            for text in document.split(END_OF_TEXT) if isinstance(document, Rendered) else [document]:
                yield from (text[start : start + _PIECE] for start in range(0, len(text), _PIECE))
