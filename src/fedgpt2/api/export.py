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

import logging
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from msgspec import structs

from fedgpt2.api.exporting.model_card import card, is_export, with_scores
from fedgpt2.api.exporting.multimodal_form import form_of, usual_form
from fedgpt2.api.exporting.run_facts import facts_of
from fedgpt2.api.exporting.user_edits import CARD, Written, keeping_edited_files, line_digests, read_written, with_edits
from fedgpt2.api.language_model import text_parts
from fedgpt2.api.provenance import CHAT_FACT, UNKNOWN_SPLIT_FACT, origin_of
from fedgpt2.api.runs import StoredRun, open_run, open_weights
from fedgpt2.config import Model, path_of
from fedgpt2.config.model import check_form
from fedgpt2.data.manifest import read_manifest
from fedgpt2.errors import ChatTemplateError, UsageError
from fedgpt2.model.chat.ollama_modelfile import modelfile
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.adapter_config import is_adapter
from fedgpt2.model.pretrained.adapter_weights import trained_on
from fedgpt2.model.pretrained.bases.origin import holds_base
from fedgpt2.model.pretrained.bases.safekeeping import KEPT
from fedgpt2.model.pretrained.export import check_exportable, with_end_of_turn, write_model
from fedgpt2.model.pretrained.extras import Extras, Papers, Usage
from fedgpt2.model.pretrained.initial_model import (
    initial_extras,
    initial_template,
    initial_tokenizer,
    initial_weights,
    sized,
    stated_lora,
    with_base,
)
from fedgpt2.model.pretrained.json_files import read_json, to_json
from fedgpt2.model.pretrained.published_form import Original, find_original, is_wrapper, with_original_files
from fedgpt2.model.pretrained.weight_files import DTYPES
from fedgpt2.model.scores.score import Score, add_scores, read_scores
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.protocol.digests import model_digest
from fedgpt2.run.recipe import read_recipe
from fedgpt2.run.respelt_rows import has_other_reading
from fedgpt2.run.trained_rows import DRAW_FACT, published_draw
from fedgpt2.system.storage.bases import copies
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.types import ModelShape
from fedgpt2.validator.sites.initial_model import note_export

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
        # Only `write_model` may write the model's files: the folder may be the base of adapters.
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
    if has_other_reading(run.path):
        facts[UNKNOWN_SPLIT_FACT] = True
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
