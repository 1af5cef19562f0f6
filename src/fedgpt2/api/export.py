"""Write a run's model as a folder that transformers can open.

model.safetensors       the weights after the exported round, as miners receive them (their digest is in the ledger);
                        or, if the learning rate does not decay, the average of the weights over the last rounds.
                        Tensors are named as in the initial model, whose untrained ones are there too
config.json generation_config.json      with the initial model's generation settings, and the end of a turn
tokenizer.json tokenizer_config.json special_tokens_map.json
vocab.json merges.txt added_tokens.json tokenizer.model     for GPT-2's tokeniser, or if the initial model has them
chat_template.jinja     the template of the initial model, or the plain one, with the next two as its defaults
chat_template_kwargs.json       the variables that it had in training, if any
system_message.txt      the system message that all training conversations had, if any
sites_manifest.json     of a run with sites: the template and lengths by which they read their files, but no file
Modelfile               the same template for Ollama, if the model knows it
README.md run.json      model card, and data of the run; what the user has written into the card stays there
scores.json             the scores of these weights, if `fedgpt2 evaluate --tasks` has measured any

The adapters of a LoRA run are merged into their base. Exported alone, they are adapter_model.safetensors and
adapter_config.json, in place of model.safetensors and config.json.
"""

import filecmp
import logging
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from difflib import SequenceMatcher
from itertools import count, islice
from pathlib import Path, PurePath
from typing import Any

from blake3 import blake3
from msgspec import Struct, structs

from fedgpt2.api.card import ALONE_FACT, SIMULATED_FACT, card, is_export, with_scores
from fedgpt2.api.models import text_parts
from fedgpt2.api.origin import CHAT_FACT, UNKNOWN_SPLIT_FACT, origin_of
from fedgpt2.api.runs import StoredRun, open_run, open_weights
from fedgpt2.config import Model, path_of
from fedgpt2.config.model import check_form
from fedgpt2.config.privacy import DELTA
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.ollama_modelfile import modelfile
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, ADAPTER_WEIGHTS, is_adapter
from fedgpt2.model.pretrained.adapter_weights import adapter_form, trained_on
from fedgpt2.model.pretrained.bases.keeping import KEPT
from fedgpt2.model.pretrained.bases.origin import holds_base
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.pretrained.download import REPOSITORY, local_model
from fedgpt2.model.pretrained.extras import PROCESSOR_FILES, VARIABLES_FILE, Extras, Papers, Usage
from fedgpt2.model.pretrained.folder import (
    initial_extras,
    initial_template,
    initial_tokenizer,
    initial_weights,
    sized,
    stated_lora,
    with_base,
)
from fedgpt2.model.pretrained.json_files import read_json, to_json
from fedgpt2.model.pretrained.original import Original, auto_class, find_original, is_wrapper, with_original_files
from fedgpt2.model.pretrained.tokenizer import TEMPLATE_FILES
from fedgpt2.model.pretrained.tokenizer_files import FILES, FOREIGN
from fedgpt2.model.pretrained.weight_files import DTYPES, SINGLE
from fedgpt2.model.pretrained.writing import check_exportable, with_end_of_turn, write_model
from fedgpt2.model.scores.score import Score, add_scores, read_scores
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.tensors import model_digest
from fedgpt2.reporting.observe.board import Board, MinerStats
from fedgpt2.reporting.observe.text import Names
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import read_groups
from fedgpt2.run.recipe import DRAW_FACT, published_draw, read_recipe
from fedgpt2.run.run_info import without_site_data
from fedgpt2.system.storage.bases import copies
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.tools.simulate.miners import is_simulated_axon
from fedgpt2.types import ModelShape
from fedgpt2.validator.sites.initial_model import note_export
from fedgpt2.version import __version__

# --- Keep what a user has changed in an export when it is written anew.
# run.json has a digest of each file that the program wrote, and of each line of the model card. Whatever differs from
# them is the user's: lines stay in the card, and files are kept under another name.

CARD = "README.md"
_WEIGHTS = (SINGLE, ADAPTER_WEIGHTS)
_SETTINGS = ("config.json", "generation_config.json", ADAPTER_CONFIG, VARIABLES_FILE, "Modelfile")
_REPLACED = (CARD, *_WEIGHTS, *_SETTINGS, *FILES, *FOREIGN, *TEMPLATE_FILES, *PROCESSOR_FILES)  # or deleted; globs


class Written(Struct, frozen=True):
    """What the program has written into an export. It is empty for a folder without such a record."""

    files: dict[str, str] = {}  # the digest by name; "" for weights, which are too large to be read for this
    card: str = ""  # the `line_digests` of the model card, without its scores


class _Facts(Struct):
    written: Written = Written()


def read_written(folder: Path) -> Written:
    """Return the entry `written` of the run.json in `folder`."""
    with suppress(UsageError):  # then any file may be the user's
        return (read_json(folder / "run.json", _Facts) or _Facts()).written
    return Written()


@contextmanager
def keeping_edited_files(folder: Path, earlier: Written) -> Iterator[dict[str, str]]:
    """Keep each of the user's files that the `with` block replaces or deletes, as NAME.1.bak, and say so.

    It yields a dict, which after the block has `Written.files` for the files that the block wrote.
    Raises DiskFullError or RunDirectoryError.
    """
    with disk_errors(folder):
        before = _versions(folder)
        backups = {name: _back_up(folder / name) for name in before if _may_be_edited(folder, name, earlier)}
    written: dict[str, str] = {}
    try:
        yield written
    finally:
        with disk_errors(folder):
            for name, backup in backups.items():
                if (folder / name).is_file() and filecmp.cmp(folder / name, backup, shallow=False):
                    backup.unlink()
                else:
                    _LOGGER.warning("%s may have had changes of yours, so it is kept as %s", folder / name, backup.name)
    with disk_errors(folder):
        new = [name for name, version in _versions(folder).items() if version != before.get(name)]
        written |= {name: _digest(folder / name) for name in new if name != CARD}


def _versions(folder: Path) -> dict[str, tuple[int, int]]:
    """Return inode and time of change, by name, of the files that an export may replace."""
    files = {file for pattern in _REPLACED for file in folder.glob(pattern) if file.is_file()}
    statuses = {file.relative_to(folder).as_posix(): file.stat() for file in sorted(files)}
    return {name: (status.st_ino, status.st_mtime_ns) for name, status in statuses.items()}


def _may_be_edited(folder: Path, name: str, earlier: Written) -> bool:
    if name == CARD:
        return not earlier.card  # otherwise the edits stay in it
    if name in _WEIGHTS and not earlier.files:
        return False  # replacing them is the purpose of an export
    return earlier.files.get(name) != _digest(folder / name)


def _digest(file: Path) -> str:
    return "" if file.name in _WEIGHTS else blake3(file.read_bytes()).hexdigest(8)


def _back_up(file: Path) -> Path:
    """Give `file` a second, unused name. Files are replaced and never changed, so a hard link keeps its content."""
    names = (file.with_name(f"{file.name}.{number}.bak") for number in count(1))
    backup = next(name for name in names if not name.exists())
    try:
        backup.hardlink_to(file.resolve())
    except OSError:
        shutil.copy2(file, backup)
    return backup


def line_digests(text: str) -> str:
    """Return a short digest of each line, with spaces between them. Spaces at the end of a line do not count."""
    lines = (line.rstrip().encode(errors="surrogateescape") for line in text.split("\n"))
    return " ".join(blake3(line).hexdigest(4) for line in lines)


def with_edits(new: str, edited: str, original: str) -> tuple[str, list[str]]:
    """Apply to the text `new` the edits that have turned a text whose `line_digests` are `original` into `edited`.

    Where both have changed a line, the edit wins. Returns the text, and the new lines that it therefore lacks.
    """
    former = original.split()
    successors = _successors(former, new)
    edited_lines = edited.split("\n")
    merged: list[str] = []
    lacking: list[str] = []
    matcher = SequenceMatcher(None, former, line_digests(edited).split(), autojunk=False)
    for change, start, stop, edited_start, edited_stop in matcher.get_opcodes():
        updated = [line for lines in successors[start:stop] for line in lines]
        if change == "equal":
            merged += updated
        else:
            merged += edited_lines[edited_start:edited_stop]
        if change == "replace":
            lacking += [line for line in updated if line_digests(line) not in former and line not in edited_lines]
    return "\n".join(merged), lacking


def _successors(former: Sequence[str], new: str) -> list[list[str]]:
    """Return for each of the `former` digests the lines of `new` that take the place of its line."""
    lines = new.split("\n")
    successors: list[list[str]] = [[] for _ in former]
    matcher = SequenceMatcher(None, former, line_digests(new).split(), autojunk=False)
    for _, start, stop, new_start, new_stop in matcher.get_opcodes():
        last = max(stop - 1, 0)  # lines that have been added follow the last one before them
        for offset, line in enumerate(lines[new_start:new_stop]):
            successors[min(start + offset, last)].append(line)
    return successors


# --- export ---

_LOGGER = logging.getLogger(__name__)


@dataclass(frozen=True)
class Export:
    """A folder that transformers opens. It can be passed wherever its path can."""

    path: Path
    """The folder."""
    run: Path
    """The run directory that it was made from, or the folder of a model."""
    round: int
    """The round after which the run had these weights; 0 without a run."""

    def __fspath__(self) -> str:
        return str(self.path)

    __str__ = __fspath__  # transformers converts a path with `str`


def export(
    run: str | os.PathLike[str],
    out: str | os.PathLike[str],
    *,
    round: int | None = None,
    overwrite: bool = False,
    dtype: str = "fp32",
    adapter: bool = False,
    bases: Sequence[str] = (),
    chat_template_kwargs: Mapping[str, Any] | None = None,
    form: str = "auto",
) -> Export:
    """Write a run's model, tokenizer and model card to the folder `out`, as `fedgpt2 export` does.

    `run` may also be the folder of a model or an adapter, such as a friend or a site has got.
    `round`: that of the checkpoint; None: the best weights if the run keeps them, or else the newest.
    `overwrite`: write into a folder that is not empty.
    `dtype`: fp32, or bf16 for half the size; the run's scores are not those of rounded weights, and are then left out.
    `adapter`: write the adapters of a LoRA run as peft reads them, instead of merging them into their base.
    `bases`: folders in which to look for that base or the initial model, if it has moved.
    `form`: of a model that also reads images or sound, "published" writes the whole, and "text" its text model. "auto"
    keeps the form of the run's earlier export. Without one, it is the whole, unless `AutoModelForCausalLM` opens only
    the text model.
    `chat_template_kwargs` override the variables with which the model was trained, such as `enable_thinking`.
    """
    if dtype not in DTYPES:
        raise UsageError(f"--dtype {dtype}: one of {', '.join(DTYPES)}")
    check_form(form)
    out = path_of("--out", os.fspath(out))
    if out.exists() and (not out.is_dir() or any(out.iterdir())) and not overwrite:
        raise UsageError(f"--out {out}: exists and is not empty; --overwrite writes into it")
    if any((folder := path_of("--run.dir", os.fspath(run))).glob("*.safetensors")):
        if round or adapter:
            raise UsageError(f"--{'round' if round else 'adapter'}: {folder} is a model, and no run; leave it out")
        return _export_model(folder, out, dtype, bases, chat_template_kwargs, form)
    stored, weights, number = open_weights(open_run(run), round, bases)
    check_exportable(stored.shape)
    lora = stored.shape.lora
    if adapter and not lora:
        raise UsageError(f"--adapter: {stored.path} has trained all weights, without --lora.rank; leave --adapter out")
    _check_not_base(stored.shape, out)

    settings, tokenizer, usage = text_parts(stored)
    init = read_recipe(stored.path).init or settings.init
    extras, form, original = _in_form(stored, out, usage.extras, form, init, bases, adapter=adapter)
    usage = structs.replace(usage, extras=extras)
    digest = model_digest(weights.schema, weights.memory())
    facts = _facts(stored, number, usage) | {"dtype": dtype}
    scores = read_scores(stored.path, digest) if DTYPES[dtype] == weights.flat.dtype else []
    usage = with_end_of_turn(usage.with_variables(chat_template_kwargs), tokenizer)
    whole = extras.config if (adapter or original) and is_wrapper(stored.shape, extras.config) else None
    readme = _card(facts, usage, adapter=adapter, whole=whole, form=form)

    earlier = read_written(out)
    with keeping_edited_files(out, earlier) as files:
        base = stored.path / KEPT
        write_model(
            out, settings, tokenizer, weights, usage, dtype, adapter=adapter, base=base, original=original, form=form
        )
        if scores:
            add_scores(out, digest, scores)
        if not adapter:
            _write_modelfile(out, usage, tokenizer)
        _write_card(out / CARD, readme, scores, earlier)
    facts["written"] = structs.asdict(Written(files, line_digests(readme)))
    write_durably(out / "run.json", to_json(facts).encode())  # last, since it marks the export as complete
    note_export(out, stored.path)
    return Export(out, stored.path, number)


def papers_of(run: Path) -> Papers:
    """Return the model card and the facts that the sites of a run get with its model. Blocking."""
    stored, _, number = open_weights(open_run(run))
    _, tokenizer, usage = text_parts(stored)
    facts = _facts(stored, number, usage) | {"dtype": "fp32"}
    adapter = bool(stored.shape.lora)
    whole = usage.extras.config if adapter and is_wrapper(stored.shape, usage.extras.config) else None
    text = _card(facts, with_end_of_turn(usage, tokenizer), adapter=adapter, whole=whole, form="auto")
    return Papers(card=text, facts=to_json(facts))


def _facts(run: StoredRun, number: int, usage: Usage) -> dict[str, Any]:
    facts = facts_of(run, number)
    manifest = read_manifest(run.folder)
    if manifest and manifest.trained_on_held_out:
        facts[UNKNOWN_SPLIT_FACT] = True
    elif "person" in facts.get("privacy", {}).get("unit", ""):  # persons are held out, whatever their questions are
        facts[DRAW_FACT] = 0.0
    elif (draw := published_draw(read_recipe(run.path), manifest)) is not None:
        facts[DRAW_FACT] = draw
    if usage.learnt_template:
        facts[CHAT_FACT] = True
    return facts


def _card(facts: Mapping[str, Any], usage: Usage, *, adapter: bool, whole: Mapping[str, Any] | None, form: str) -> str:
    has_system = bool(usage.extras.system)
    return card(facts, [], usage.template, adapter=adapter, whole=whole, form=form, has_system=has_system)


def _export_model(
    folder: Path, out: Path, dtype: str, bases: Sequence[str], variables: Mapping[str, Any] | None, form: str
) -> Export:
    """Write the model or the merged adapter in `folder`, as a site has got it, with a Modelfile and its card."""
    if out.resolve() == folder.resolve():
        raise UsageError(f"--out {out} is the model itself; name another folder")
    digest = trained_on(folder).digest if is_adapter(folder) else ""
    for base in bases if digest else ():
        holds_base(base, digest)  # which makes it known on this machine
    settings = with_base(sized(Model(init=str(folder)), stated_lora(str(folder))))
    _check_not_base(settings.shape, out)
    tokenizer = initial_tokenizer(settings)
    weights = initial_weights(settings) or FlatState(settings.shape.schema())
    origin = origin_of(str(folder))
    usage = Usage(
        initial_extras(settings),
        initial_template(settings),
        learnt_template=origin.had_conversations,
        sites_manifest=origin.shared_manifest,
    )
    usage = with_end_of_turn(usage.with_variables(variables), tokenizer)
    original = find_original(settings.shape, usage.extras, form, [str(folder)])
    facts = (read_json(folder / "run.json", dict[str, Any]) or {}) if is_export(folder) else {}
    whole = usage.extras.config if original and is_wrapper(settings.shape, usage.extras.config) else None
    try:
        readme = _card(facts, usage, adapter=False, whole=whole, form=form) if facts else ""
    except (LookupError, TypeError, ValueError, AttributeError) as error:
        raise UsageError(f"{folder / 'run.json'} is damaged ({error!r}); get the model again, or delete it") from error

    earlier = read_written(out)
    with keeping_edited_files(out, earlier) as files:
        write_model(out, settings, tokenizer, weights, usage, dtype, original=original, form=form)
        _write_modelfile(out, usage, tokenizer)
        if facts:
            _write_card(out / CARD, readme, [], earlier)
    if facts:
        facts |= {"dtype": dtype, "written": structs.asdict(Written(files, line_digests(readme)))}
        write_durably(out / "run.json", to_json(facts).encode())
    return Export(out, folder, 0)


def _check_not_base(shape: ModelShape, out: Path) -> None:
    if shape.lora and any(Path(copy[0].path).parent.resolve() == out.resolve() for copy in copies(shape.lora.base)):
        raise UsageError(f"--out {out} holds the run's base model, which it still needs; name another folder")


def _in_form(
    run: StoredRun, out: Path, extras: Extras, form: str, init: str, bases: Sequence[str], *, adapter: bool
) -> tuple[Extras, str, Original | None]:
    """Return the complete `extras`, the form of an export to `out`, and the model that gives it its other parts."""
    shape = run.shape
    names = [*bases, str(run.path.absolute() / KEPT), init] if init else bases
    digest = "" if shape.lora else read_recipe(run.path).init_digest
    earlier = [out, run.path / "export"]
    whole = [] if shape.lora else [str(folder) for folder in earlier if form_of(folder, run) == "published"]
    extras = with_original_files(shape, extras, names, digest=digest)
    extras = with_original_files(shape, extras, whole)
    if form == "auto" and is_wrapper(shape, extras.config):
        # Whoever names a copy of the original may have got only the text model for lack of one.
        form = usual_form(run, [out] if bases else earlier, adapter=adapter)
    if adapter:
        return extras, form, None
    return extras, form, find_original(shape, extras, form, names, digest=digest, exports=whole)


def _write_modelfile(out: Path, usage: Usage, tokenizer: Tokenizer) -> None:
    """Write the chat template for Ollama, if the model knows it."""
    if usage.template and (usage.learnt_template or not usage.template.built_in):
        begin = "" if tokenizer.begin is None else tokenizer.decode([tokenizer.begin]).decode(errors="replace")
        stops = [usage.end_of_turn] if usage.end_of_turn else []
        with suppress(ChatTemplateError):  # `with_end_of_turn` has reported it
            text = modelfile(usage.template, begin, stops, usage.extras.variables, usage.extras.system)
            write_durably(out / "Modelfile", text.encode())


def _write_card(file: Path, text: str, scores: Sequence[Score], earlier: Written) -> None:
    """Write the model card `text` with the `scores`, and with the user's edits of the `earlier` one."""
    if earlier.card and file.is_file():
        with disk_errors(file):
            edited = file.read_text(encoding="utf-8", errors="surrogateescape")
        text, lacking = with_edits(text, with_scores(edited, []), earlier.card)
        if lacking:
            _LOGGER.warning("%s keeps lines that you have changed, so it lacks this new one: %s", file, lacking[0])
    write_durably(file, with_scores(text, scores).encode(errors="surrogateescape"))


# --- run.json of an export: the facts of its run. It is meant to be published, so it names no folder or wallet.
# Of a run with sites, it says nothing of any file, not even of the host's.

_SHAPING = ("model", "data", "round", "codec", "optimizer", "aggregation")  # groups of settings that affect the model
_BUILT_IN = ("sample", "refinedweb")  # values of `--data.source`


def facts_of(run: StoredRun, number: int) -> dict[str, Any]:
    """Collect data of the run up to round `number`, as JSON values."""
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        board = Board(names=Names(ledger.names()))
        trained_tokens = 0  # without void rounds, whose sequences were given out again
        own: set[str] = set()  # the hotkeys of the miners that `train` has run on this machine
        for record in islice(ledger.records(), number):
            board.round_done(record)
            own.update(_own_miners(record, run))
            trained_tokens += record.progress
        groups = read_groups(ledger, number)
    terms = groups[-1].terms if groups else None
    unit = " or ".join(sorted({site.size.unit for group in groups for site in group.sites}))
    is_simulated = any(map(is_simulated_axon, board.miners))
    is_alone = all(each.hotkey in own for each in board.miners.values()) and not (groups or is_simulated)
    return {
        **{name: True for name, holds in ((ALONE_FACT, is_alone), (SIMULATED_FACT, is_simulated)) if holds},
        **({"privacy": {"epsilon": terms.epsilon, "delta": DELTA, "unit": unit}} if terms and terms.epsilon else {}),
        "package": f"fedgpt2 {__version__}",
        **{name: run.facts.get(name) for name in ("run_id", "seed", "manifest_digest", "model", "versions")},
        "tokenizer": run.facts.get("tokenizer"),  # None: GPT-2's
        "ledger_head": run.head,
        "parameters": run.shape.without_lora().spec().parameters,
        "settings": _public_settings(run),
        "rounds": number,
        "rounds_that_kept_the_weights": board.kept,
        "tokens": trained_tokens,
        "bytes_down": board.bytes_down,
        "bytes_up": board.bytes_up,
        "train_loss": [loss for _, loss in board.train[:1] + board.train[-1:]],
        "initial_loss": board.initial_loss,
        "val_loss": [{"round": round_, "loss": loss} for round_, loss in board.held_out],
        "miners": [_miner(stats, board.names) for stats in board.miners.values()],
    }


def _own_miners(record: RoundRecord, run: StoredRun) -> list[str]:
    """Return the hotkeys in a round that are known to be the operator's own, on the validator's machine."""
    hotkeys = [miner.hotkey for miner in record.miners]
    if record.is_direct:
        return [*hotkeys]
    hosts = record.evidence.hosts or ()
    has_own = run.facts.get("settings", {}).get("axons", {}).get("own")  # the demo's miners have such folders too
    return [hotkey for hotkey in hotkeys if hotkey in hosts or (has_own and (run.path / "miners" / hotkey).is_dir())]


def _public_settings(run: StoredRun) -> dict[str, dict[str, Any]]:
    """Return the settings that affect the model, with each path shortened to its last name."""
    stored = without_site_data(run.facts.get("settings", {}))
    settings = {name: dict(stored.get(name, {})) for name in _SHAPING}
    data = settings["data"]
    data.pop("cache", None)
    data.pop("kept_rows", None)
    for name in ("source", "held_out"):
        if data.get(name):
            data[name] = _public_source(data[name])
    model = settings["model"]
    if init := read_recipe(run.path).init:  # there, a folder has its full path
        model["init"] = init if REPOSITORY.fullmatch(init) else PurePath(init).name
    elif model.get("init"):
        model["init"] = _public_model(model["init"])
    if model.get("config"):
        model["config"] = _public_model(model["config"])
    return settings


def _public_source(source: str) -> str:
    """Shorten `text:/a/b/*.txt` to `text:*.txt`, and leave a data set of the hub as it is."""
    place = re.sub(r"^(text|parquet):", "", source)
    if source in _BUILT_IN or place.startswith("hf://"):
        return source
    name = PurePath(place).name or "."
    if name in _BUILT_IN:  # the card would state the licence of that data set
        name = f"./{name}"
    return source.removesuffix(place) + name


def _public_model(name: str) -> str:
    """Shorten a model's name as it was typed, unless the hub's cache shows that `a/b` is a repository and no folder."""
    is_on_hub = not os.path.exists(name) and local_model(name) is not None
    return name if is_on_hub else PurePath(name).name


def _miner(stats: MinerStats, names: Names) -> dict[str, object]:
    rounds = {name: stats.statuses[name] for name in ("admitted", "refused", "failed")}
    credit = {"verified_tokens": stats.last and stats.last.verified_tokens, "pay": stats.last and stats.last.pay}
    who = {"hotkey": stats.hotkey, "name": names.shown.get(stats.hotkey, "")}
    return {**who, **rounds, "reasons": dict(stats.reasons), "tokens": stats.tokens, **credit}


# --- The form of an export whose model also reads images or sound: the whole model, or only its text model.
# A class of transformers that is given the other form raises no error, but leaves its weights random. So a run's
# exports never change their form unless the user asks for it, and code that has opened one export opens the next.


def usual_form(run: StoredRun, earlier: Iterable[Path], *, adapter: bool) -> str:
    """Return what the form "auto" means for a run. `earlier`: folders that may hold its exports; the first counts."""
    for folder in earlier:
        if is_adapter(folder) == adapter and (form := form_of(folder, run)):
            return form
    return "auto"


def form_of(folder: Path, run: StoredRun) -> str | None:
    """Return the form of the export in `folder`; None unless that is an intact export of `run`."""
    with suppress(UsageError):  # a damaged export is written anew
        facts = read_json(folder / "run.json", dict[str, Any]) or {}
        if facts.get("run_id") != run.facts.get("run_id"):
            return None
        if is_adapter(folder):
            return adapter_form(folder)
        if config := read_json(folder / "config.json", dict[str, Any]):
            return "published" if is_wrapper(run.shape, config) else "text"
    return None


def serving_advice(folder: Path, run: StoredRun) -> str:
    """Return a remark to append to the line about an adapter of `run` that servers cannot use; else ""."""
    if not is_adapter(folder):
        return ""
    kind = model_config(run.shape.without_lora())["model_type"]
    if kind == "gpt2":
        return "; vLLM and llama.cpp cannot use an adapter for GPT-2, so leave out --adapter for them"
    if kind == "ministral3":
        return "; llama.cpp cannot convert an adapter for Ministral 3, so leave out --adapter for it"
    if kind == "qwen3_5_text" and adapter_form(folder) == "text":
        return "; vLLM ignores the text form of an adapter on the published model, which needs --form published"
    return ""


def has_form(folder: Path, run: StoredRun, form: str) -> bool:
    """Whether the export of `run` in `folder` has a form that the user asks for; with "auto", any will do."""
    return form == "auto" or form == form_of(folder, run)


def misreading(folder: Path, flags: str = "--form text") -> str:
    """Return a remark to append to the line about an export if its text model's class would misread it; else "".

    `flags`: those with which the same command writes the text model.
    """
    config = read_json(folder / "config.json", dict[str, Any]) or {}
    text = config.get("text_config") or {}
    text_class = auto_class(text) if "model_type" in text else None
    if text_class is None or text_class == auto_class(config):
        return ""
    whole_class = (config.get("architectures") or ["AutoModelForMultimodalLM"])[0]
    return f"; open it with {whole_class}, or add {flags} for {text_class}, which would misread it"
