"""The terms that a host sets for its sites, and what follows from them for a protected run."""

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace

import torch
from msgspec import structs

from fedgpt2.config import ValidatorConfig, path_of
from fedgpt2.config.conditions import is_protected
from fedgpt2.config.privacy import DELTA, TURN_OFF
from fedgpt2.config.site_restrictions import lacking_members
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.sites.members import read_members
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import LINE_LENGTH, UsageError, printable
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import encode
from fedgpt2.protocol.sites import Count, Offer, Terms
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.run.ledger.site_groups import Group
from fedgpt2.run.settings import has_checkpoint, new_run_advice
from fedgpt2.training.privacy.adapter_init import fit_first_factors, public_rows
from fedgpt2.training.privacy.assumption import assumption
from fedgpt2.training.privacy.hyperparameters import EPOCHS, MAX_EPOCHS, min_rows, recipe_for, shaped_schedule
from fedgpt2.training.privacy.masked_sum import levels_for
from fedgpt2.training.privacy.pass_sizes import row_precision
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.schedule import Position, learning_rate

_MAX_TERMS_BYTES = 200_000  # of the system message and the answers, which every order has


def check_protectable(config: ValidatorConfig) -> None:
    """Raise UsageError if the settings of a protected run cannot work. `config.model` must name the model's size."""
    if not is_protected(config):
        return
    if not config.model.shape.lora:
        pretrained = "" if config.model.init else " and a pretrained --model.init"
        raise UsageError(
            f"sites protect their rows with noise, in which only adapters learn: add --lora.rank 64{pretrained}; "
            f"or, {TURN_OFF}"
        )
    if config.model.shape.lora.tokens:
        raise UsageError(
            f"the chat template of {config.model.name} has tokens that it has not learnt, and noise would drown these: "
            f"choose a model that is tuned for chat; or, {TURN_OFF}"
        )
    if config.data.accept:
        raise UsageError(f"--data.accept: a protected run has fixed files; leave it out, or {new_run_advice(config)}")
    is_new = not has_checkpoint(path_of("--run.dir", config.run.dir))
    if is_new and config.terms.most_hostile is not None:
        _members(config, None)
    if config.tokens or (is_new and config.rounds):
        flag = "--tokens" if config.tokens else "--rounds"
        raise UsageError(f"{flag}: a protected run has whole epochs; leave it out, or give --epochs")
    if config.epochs % 1 or config.epochs > MAX_EPOCHS:
        raise UsageError(f"--epochs {config.epochs:g}: a protected run has a whole number of them, up to {MAX_EPOCHS}")


def terms_for(config: ValidatorConfig, begun: Group | None) -> Terms:
    """Return the terms of a new run or of the one whose last group is `begun`. Blocking.

    They have members only if these share their noise.
    Raises UsageError for a file that cannot be read, and for a change to a protected run.
    """
    earlier = begun.terms if begun else None
    answers = _answers(config.terms.answers) if config.terms.answers else earlier.answers if earlier else ()
    system = config.terms.system or (earlier.system if earlier else "")
    if len("".join([system, *answers]).encode()) > _MAX_TERMS_BYTES:
        raise UsageError(f"--terms.system and --terms.answers have over {_MAX_TERMS_BYTES:,} bytes; shorten them")
    task = config.terms.task or (earlier.task if earlier else "")
    if len(task) > LINE_LENGTH:
        raise UsageError(f"--terms.task has over {LINE_LENGTH} characters; shorten it")
    persons = config.terms.persons or bool(earlier and earlier.persons)
    terms = Terms(title=printable(config.model.name), system=system, answers=answers, task=task, persons=persons)
    if earlier:
        terms = structs.replace(terms, title=earlier.title)
    if not is_protected(config):
        return structs.replace(terms, epochs=config.epochs, tokens=config.tokens, rounds=config.rounds)

    epochs = config.epochs or (earlier.epochs if earlier else EPOCHS)
    terms = structs.replace(terms, epsilon=config.privacy.limit, epochs=float(epochs))
    if config.terms.most_hostile is not None and (config.terms.members or earlier):
        terms = structs.replace(terms, hostile=config.terms.most_hostile, members=_members(config, earlier))
    if begun and begun.schedule and (terms != earlier or config.rounds not in (0, begun.schedule.steps)):
        raise UsageError(
            f"{config.run.dir} holds a protected run, whose length, ε and terms are fixed; leave these flags out, "
            f"or {new_run_advice(config)}"
        )
    return terms


def _members(config: ValidatorConfig, earlier: Terms | None) -> tuple[tuple[str, str], ...]:
    file = config.terms.members
    known = dict(earlier.members if earlier else ())
    if not (file or known):
        raise lacking_members()
    members = read_members(file) if file else known
    if len(members) != config.data.sites:
        raise UsageError(
            f"--data.sites {config.data.sites}, but --terms.members has {len(members)} keys; it needs a line for each "
            "site, and the members of a run that has begun are fixed"
        )
    return tuple((known if known.keys() == members.keys() else members).items())


def _answers(file: str) -> tuple[str, ...]:
    try:
        lines = path_of("--terms.answers", file).read_text(encoding="utf-8-sig").splitlines()
    except OSError as error:
        raise UsageError(
            f"--terms.answers {file}: {error.strerror}; name a file with an answer in each line"
        ) from error
    except UnicodeError as error:
        raise UsageError(f"--terms.answers {file}: is not UTF-8; save it in that encoding") from error
    answers = tuple(dict.fromkeys(filter(None, map(str.strip, lines))))
    if not answers:
        raise UsageError(f"--terms.answers {file}: is empty; write an answer in each line")
    return answers


def with_members(terms: Terms, hotkeys: Iterable[Hotkey], names: Names) -> Terms:
    """Return the `terms` as they are sent to the sites with these `hotkeys`."""
    if terms.hostile is not None:
        return terms
    return structs.replace(terms, members=tuple((each, names.shown.get(each, "")) for each in sorted(hotkeys)))


def offer_of(run: RunTerms, run_id: str, sites: int, signer: Signer) -> bytes:
    """Return the document that shows a site the terms before it joins: a line with the `Offer`, and the tokeniser."""
    manifest = run.manifest.to_bytes().decode()
    offer = Offer(run_id=run_id, sender=signer.hotkey, sites=sites, model=run.model, manifest=manifest, terms=run.terms)
    file = run.tokenizer.file if isinstance(run.tokenizer, CustomTokenizer) else b""
    return encode(signer.seal("offer", offer)) + b"\n" + file


def first_weights(
    config: ValidatorConfig, corpus: DataSet, system: str, start: FlatState | None, device: torch.device
) -> FlatState:
    """Return the adapters with which a protected run begins. Blocking. Raises ChatTemplateError.

    `system`: that of the terms. `start`: the adapters of `--model.init`, if it has any.
    """
    shape = config.model.shape
    model = build_network(shape, (start or random_weights(shape, config.run.seed)).to(device))
    fit_first_factors(
        model, public_rows(corpus.manifest, corpus.tokenizer, shape.vocab_size, system), row_precision(device)
    )
    return model.weights


def check_counts(counts: Mapping[Hotkey, Count], terms: Terms, names: Names, *, has_begun: bool) -> None:
    """Raise UsageError if the sites have declared too few units to learn anything; they would spend them in vain."""
    epsilon = terms.epsilon or 0.0
    if empty := [names.label(hotkey) for hotkey, count in counts.items() if not count.rows]:
        fewer = ", or with fewer --data.sites" if len(empty) < len(counts) else ""
        raise UsageError(
            f"{' and '.join(empty)} can give next to no rows at ε = {epsilon:g}, and would only add noise; each site's "
            f"screen says why. Start again with more rows or a higher --privacy.epsilon there{fewer}; or, {TURN_OFF}"
        )
    needed = min_rows(len(counts), epsilon, terms.hostile)
    total = sum(count.rows for count in counts.values())
    if not has_begun and total < needed:
        kinds = {"persons" if count.persons else "records" for count in counts.values()}
        would_share = len(counts) > 2 and total >= min_rows(len(counts), epsilon, hostile=1)
        sharing = "share the noise by --terms.hostile 1 and --terms.members, or " * would_share
        raise UsageError(
            f"the sites have about {total:,} {' and '.join(sorted(kinds))}, but would learn nothing from under "
            f"{needed:,} at ε = {epsilon:g}: {sharing}collect more; or, {TURN_OFF}"
        )


def with_schedule(config: ValidatorConfig, group: Group) -> tuple[ValidatorConfig, Group]:
    """Return the settings of a protected run with its length and learning rate, and its group with the schedule.

    A run that has begun keeps its schedule. Blocking.
    """
    if group.schedule:
        return replace(config, rounds=group.schedule.steps), group
    hostile = config.terms.most_hostile
    recipe = recipe_for(group.sequences, len(group.sites), config.privacy.limit, math.ceil(config.epochs), hostile)
    optimizer = config.optimizer
    if not optimizer.lr:
        optimizer = replace(optimizer, lr=recipe.lr)
    config = replace(config, rounds=recipe.steps, optimizer=optimizer)
    rates = [learning_rate(config, Position(step)) for step in range(1, recipe.steps + 1)]
    batch = group.sequences / len(group.sites) / recipe.steps_per_epoch
    schedule = shaped_schedule(rates, optimizer.momentum, recipe.steps_per_epoch, batch)
    if group.terms and hostile is not None:
        schedule = structs.replace(schedule, levels=levels_for(schedule, group.terms))
    return config, structs.replace(group, schedule=schedule)


def protection_lines(config: ValidatorConfig, group: Group) -> list[str]:
    """State the guarantee and the learning rate of a protected run. The screens show its length."""
    line = (
        f"each {group.unit} is protected with ε = {config.privacy.limit:g} and δ = {DELTA:g}, and losses stay at home; "
        f"the learning rate is {config.optimizer.lr:g}"
    )
    shared = assumption(group.terms) if group.terms else ""
    return [line, f"the sites share their noise: {shared}"] if shared else [line]
