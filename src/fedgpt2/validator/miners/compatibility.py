"""Decide from a miner's info whether it can take part in a run, and in which codecs. No I/O.

A miner that lacks a codec of the run uses a substitute. Substitutes cost bytes, but change no result:

    weights   It gets the complete broadcast weights in fp32 in every round, so it has the same bits as the others.
    answer    It sends the shortest of its codecs that is at least as precise as the run's. `admission` rounds the
              values to the run's codec, so that aggregation and ranking compare like with like.
"""

from collections.abc import Iterable

from fedgpt2.config import Codec, ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.data.manifest import EPOCHS, PROTECTED_SITES, SITES, SLOTS, Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.reading_rules import SPLIT_BY_DRAW
from fedgpt2.errors import printable
from fedgpt2.model.families.optional_libraries import INSTALL
from fedgpt2.model.lora import spec as lora
from fedgpt2.network.link.connected_miner import Substitutes
from fedgpt2.network.link.interface import SOFTWARE
from fedgpt2.protocol.messages import (
    PROTOCOL_VERSION,
    REQUIRED_CODEC,
    STRATEGY,
    Info,
)
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.streaming import STREAMING
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of, algorithm_of_strategy, all_algorithms
from fedgpt2.types import ModelShape
from fedgpt2.units import volume
from fedgpt2.validator.ranking.table import checks_exactly
from fedgpt2.validator.step.device_needs import CONTEXT, card_miner_needs, miner_bytes


def why_left_out(config: ValidatorConfig, info: Info, manifest: Manifest | None) -> str | None:
    """Return why a miner cannot take part in a run with this `manifest` (None: unknown); None if it can."""
    if bool(config.data.sites) != info.is_site:
        return _other_kind(info)
    if lack := _lacks_adapters(config.model.shape, info):  # next, since no other setting would help
        return lack
    gets_whole_manifest = info.is_site or info.reads_scheme(EPOCHS)  # the others get `Manifest.by_slots`
    if manifest and manifest.version > 1 and gets_whole_manifest and not info.reads_rule_fields:
        return _lacks(info, f"this run's manifest (version {manifest.version})")
    if info.is_site:
        if not config.privacy.is_on and info.reads_scheme(PROTECTED_SITES) and not info.reads_scheme(SITES):
            return PublicDetail.PROTECTS_ROWS.value
        if manifest and manifest.split == SPLIT_BY_DRAW and not info.splits_by_draw:
            return _lacks(info, "holding out the same plain text as the other sites")
        return unsupported(config, info, PROTECTED_SITES if config.privacy.is_on else SITES)
    if manifest is None:
        return unsupported(config, info)
    if by_slots := manifest.by_slots():
        return unsupported(config, info, by_slots.scheme)
    return _lacks_for_epochs(info, manifest) or unsupported(config, info, EPOCHS)


def _other_kind(info: Info) -> str:
    """Return why a site cannot work for a run without sites, or any other miner for a run with them."""
    if info.is_site:
        return PublicDetail.ONLY_OWN_DATA.value
    if info.package != SOFTWARE:
        return f"{_lacks(info, 'sites, which this run has')}, and start it with --data.own"
    return PublicDetail.NO_OWN_DATA.value


def _lacks_for_epochs(info: Info, manifest: Manifest) -> str | None:
    """Return what a miner lacks for data that only scheme 4 has."""
    if info.reads_scheme(EPOCHS):
        if manifest.packed and not info.takes_masks:
            return (
                "it does not support loss masks, which this run has: a gradient plugin needs @fedgpt2.batch.takes_batch"
            )
        if manifest.longest and not info.takes_long_sequences:
            advice = f"begin a run with --data.seq_len {manifest.longest}"
            return _lacks(info, "sequences of their own for long conversations", advice)
        return None
    if manifest.packed:
        return _lacks(info, f"whole conversations with loss masks (data scheme {EPOCHS})")
    if manifest.slot_scheme == SLOTS:
        pages = manifest.pools[Pool.ASSIGN]
        return _lacks(info, f"more slots than shards (data scheme {EPOCHS})", f"use --data.max_slots {pages}")
    if manifest.suits_slots:
        what = f"other tokenisers than GPT-2's, and most files of a user's own (data scheme {EPOCHS})"
        return _lacks(info, what, "for plain text, begin a run with --data.source text:PATH")
    return _lacks(info, f"so small a data set (data scheme {EPOCHS})", "begin a run with more data")


def overlap(info: Info) -> str | None:
    """Return the remark on a miner that gets the pages of its slot in place of shuffled epochs; else None."""
    if info.is_site or info.reads_scheme(EPOCHS):
        return None
    return "lacks shuffled epochs, so its sequences may overlap the others'"


def unsupported(config: ValidatorConfig, info: Info, scheme: int = 1) -> str | None:
    """Return what this run needs and the miner lacks, with the way out; None if the miner can take part.

    `scheme`: that of the run's text.
    """
    if lack := _lacks_architecture(config.model.shape, info):
        return lack
    if not info.reads_scheme(scheme):
        return _lacks(info, f"data scheme {scheme}, by which this run's data set is read")
    for what, usable, offered in (
        ("protocol version", [str(PROTOCOL_VERSION)], [str(version) for version in info.versions]),
        ("strategy", [STRATEGY], info.strategies),
        ("weights in", _state_codecs(config.codec, info), info.state_codecs),
        ("gradients in", _answer_codecs(config.codec), info.gradient_codecs),
    ):
        if _first(usable, offered) is None:
            return _lacks(info, f"{what} {' or '.join(usable)} (it offers {', '.join(offered)[:80] or 'none'})")
    parameters = config.model.shape.spec().parameters
    if parameters > info.largest_model:
        return f"it accepts models of up to {info.largest_model:,} parameters; this one has {parameters:,}"
    return _lacks_memory(config, info)


def _lacks_memory(config: ValidatorConfig, info: Info) -> str | None:
    """A miner on a GPU recomputes its activations if it must, and one with adapters checks the base itself."""
    if not info.is_on_cpu or config.model.shape.lora:
        return None
    needed = miner_bytes(config, 1, algorithm_of(config))
    if needed <= info.memory:
        return None
    return (
        f"this run needs {volume(needed)} of memory for one sequence, and the miner has {volume(info.memory)}: "
        "use a larger machine, or begin a run with a smaller model, --lora.rank or a shorter --data.seq_len"
    )


def _lacks_adapters(shape: ModelShape, info: Info) -> str | None:
    if not shape.lora or shape.lora.architecture in (info.architectures or ()):
        return None
    if info.package != SOFTWARE:
        return _lacks(info, "LoRA adapters (--lora.rank)")
    return f"it lacks bitsandbytes, which the adapters of this run need: on that miner, {lora.INSTALL}"


def _lacks_architecture(shape: ModelShape, info: Info) -> str | None:
    if not shape.architecture or shape.architecture in (info.architectures or ()):
        return None
    if info.architectures is None or info.package != SOFTWARE:
        return _lacks(info, f"the architecture {shape.architecture}", "" if info.architectures is None else INSTALL)
    return f"it lacks transformers 5, which the architecture {shape.architecture} needs: on that miner, {INSTALL}"


def can_stream(config: ValidatorConfig, info: Info) -> bool:
    """Whether the miner offers streaming, and has the memory for it in this run."""
    return STREAMING in info.strategies and not _lack_for_streaming(config, info)


def can_log_states(config: ValidatorConfig, info: Info) -> bool:
    """Whether a streaming miner offers the states of its steps, and has the memory for its rounded weights too."""
    return info.logs_states and not _lack_for_streaming(config, info, shows_states=True)


def weaker_proof(config: ValidatorConfig, info: Info, *, is_invited: bool = False) -> str | None:
    """Return the remark on a miner whose work this run cannot check exactly, although it would; else None."""
    ranking = config.ranking
    if not checks_exactly(ranking):
        return None
    discount = 0.0 if is_invited else ranking.discount_for(has_log=info.writes_log)
    earns = f", which earns {1 - discount:.0%}" if discount else ""
    if not info.writes_log:
        return f"its proof of work is a weaker one{earns}"
    if can_log_states(config, info) or not (may_stream(config) and can_stream(config, info)):
        return None
    remedy = "it needs more memory" if info.logs_states else "update that miner"
    return f"while streaming, its proof of work is a weaker one{earns}: {remedy}"


def _lack_for_streaming(config: ValidatorConfig, info: Info, *, shows_states: bool = False) -> str | None:
    """Say which memory is too small for streaming; None if none is. A miner halves its micro-batch until it fits."""
    way = algorithm_of_strategy(STREAMING)
    if info.host_memory is None or config.model.shape.lora:
        needed = miner_bytes(config, 1, way) + shows_states * codec.decoded_bytes(config.model.shape.schema())
    else:
        needed, on_host = card_miner_needs(config, way, shows_states=shows_states)
        needed -= CONTEXT  # the miner states what its driver leaves
        if on_host > info.host_memory:
            return f"streaming needs {volume(on_host)} of main memory and it has {volume(info.host_memory)}"
    return f"streaming needs {volume(needed)} and it has {volume(info.memory)}" if needed > info.memory else None


def limits_of_steps(config: ValidatorConfig, info: Info) -> list[str]:
    """Describe what keeps a miner from taking local steps as the run may order them. It takes part nonetheless."""
    remarks = []
    if may_stream(config) and STREAMING in info.strategies and (lack := _lack_for_streaming(config, info)):
        remarks.append(f"sends only gradients, because {lack}")
    offered = [way for way in all_algorithms() if way.strategy in info.strategies]
    flags = [f"--optimizer.{name}" for way in offered for name in way.miner_settings(config)]
    if flags and not info.reads_optimizer:
        remarks.append(f"cannot follow {', '.join(flags)} in local steps, and uses the default: update that miner")
    return remarks


def substitutes(run: Codec, info: Info) -> Substitutes:
    """Return the codecs that a miner uses in place of those of the `run`. `unsupported` must have accepted it."""
    has_state = run.state in info.state_codecs and _has_updates(run, info)
    answer = _first(_answer_codecs(run), info.gradient_codecs)
    return Substitutes(None if has_state else REQUIRED_CODEC, None if answer == run.gradient else answer)


def differences(run: Codec, info: Info) -> str | None:
    """Describe a miner's software and substitutes; None if it has this program, a log and the `run`'s codecs."""
    used = substitutes(run, info)
    lacks_log = not (info.writes_log or info.is_site)
    if info.package == SOFTWARE and used == Substitutes() and not lacks_log:
        return None
    usual = f"updates in {run.update}" if run.sends_updates else run.state
    parts = (
        f"runs {printable(info.package)}",
        used.state and f"gets complete weights in {used.state} instead of {usual}",
        used.gradient and f"sends gradients in {used.gradient} instead of {run.gradient}",
        "sends no work log, so audits limit the size of its orders" if lacks_log else None,
    )
    return "; ".join(filter(None, parts))


def _state_codecs(run: Codec, info: Info) -> list[str]:
    """Return the codecs of the complete weights from which this miner would get the broadcast weights bit for bit."""
    return list(dict.fromkeys([run.state, REQUIRED_CODEC])) if _has_updates(run, info) else [REQUIRED_CODEC]


def _has_updates(run: Codec, info: Info) -> bool:
    return not run.sends_updates or run.update in info.update_codecs


def _answer_codecs(run: Codec) -> list[str]:
    """Return the run's codec for answers, then its substitutes, the shortest first."""
    own = codec.get(run.gradient, "gradient")
    others = (codec.get(name, "gradient") for name in codec.names("gradient") if name != own.name)
    errors = {each.name: each.relative_error for each in others}
    precise = [name for name in errors if errors[name] <= own.relative_error]
    return [own.name, *sorted(precise, key=errors.__getitem__, reverse=True)]


def _first(wanted: Iterable[str], offered: Iterable[str]) -> str | None:
    names = set(offered)
    return next((name for name in wanted if name in names), None)


def _lacks(info: Info, what: str, otherwise: str = "") -> str:
    advice = f"update that miner{f', or {otherwise}' if otherwise else ''}"
    return printable(f"it runs {info.package}, which does not support {what}: {advice}")
