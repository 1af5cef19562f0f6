"""The settings that a run with sites fixes, and those that cannot work with it."""

from collections.abc import Mapping
from dataclasses import replace
from typing import TypeVar

from fedgpt2.config.conditions import is_protected
from fedgpt2.config.data import OFF, DataSource
from fedgpt2.config.flags import replace_values
from fedgpt2.config.network import is_loopback
from fedgpt2.config.programs import MinerConfig, TrainConfig, ValidatorConfig
from fedgpt2.config.site_terms import SharedNoise, SiteTerms
from fedgpt2.config.training import Aggregation
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto

V = TypeVar("V", bound=ValidatorConfig)

_FIXED = {
    "round.streaming": "off",
    "round.overlap": False,
    "aggregation.rule": "mean",
    "aggregation.gate": False,
    "ranking.rule": "off",
    "validator.share_model": True,
}

_FIXED_UNDER_NOISE = {"optimizer.clip": 0.0, "run.patience": 0}  # a step must be linear, and no loss is known

_GRADIENTS = "sites send one gradient a round, because local steps learn less from unlike data"
_UNCHECKED = "nobody else has a site's data, so nobody can check its work"
_SWITCHES = {
    "aggregation.gate": "the validator has no data on which to test a step",
    "validator.share_model": "every site gets the model that it has trained",
    "round.overlap": _GRADIENTS,
}


def with_sites(config: V) -> V:
    """Return `config` as a run with sites needs it; that of another run stays. Raises UsageError for a conflict."""
    data = config.data
    if not data.sites:
        if data.without or data.accept:
            raise UsageError("--data.without and --data.accept are for a run with --data.sites; leave them out")
        if config.terms != SiteTerms():
            raise UsageError("the flags of --terms are for a run with --data.sites; leave them out")
    flags = {
        "--data.person": data.person_column,
        "--data.record": data.record,
        "--terms.persons": config.terms.persons,
        "--terms.hostile": config.terms.most_hostile is not None,
        "--privacy.name": config.privacy.name,
        "--privacy.same_as": config.privacy.same_as,
        "--privacy.apart_from": config.privacy.apart_from,
    }
    if (flag := next(filter(flags.get, flags), "")) and not is_protected(config):
        raise UsageError(
            f"{flag} is for protected sites, so for --data.sites without --privacy.epsilon off; leave it out"
        )
    if not data.sites:
        return config
    is_implied = data.sites == 1 and config.privacy.is_on and not isinstance(config.privacy.epsilon, Auto)
    sites = "--data.sites 1, which --privacy.epsilon implies" if is_implied else "--data.sites"
    for flag, (is_set, why) in _conflicts(config).items():
        if is_set:
            raise UsageError(f"{flag} does not work with {sites}: {why}; leave it out")
    if isinstance(config, TrainConfig) and data.source == DataSource().source:
        raise UsageError(f"this machine counts as a site with {sites}; name its data with --data.source")
    if isinstance(config, TrainConfig) and config.terms.persons and not data.person_column:
        raise UsageError(
            "--terms.persons holds for this machine too; name the column with its persons by --data.person"
        )
    check_shared_noise(config)
    config = replace(config, data=replace(data, max_slots=max(data.max_slots, data.sites)))
    return replace_values(config, fixed_by_sites(config))


def check_shared_noise(config: ValidatorConfig) -> None:
    """Raise UsageError for a `--terms.hostile` that a run with these sites cannot have."""
    hostile = config.terms.most_hostile
    sites = config.data.sites
    _check_has_hostile(config.terms)
    if hostile == 0 and isinstance(config, TrainConfig):
        raise UsageError("--terms.hostile 0: the host is a member, and knows its own noise; give at least 1")
    if hostile is not None and sites - hostile < 2:
        most = f"give at most {sites - 2}, or " if sites > 2 else ""
        raise UsageError(
            f"--terms.hostile {hostile} with --data.sites {sites} leaves no two sites that could share their noise; "
            f"{most}leave it and --terms.members out"
        )
    if hostile is not None and config.data.without:
        raise UsageError(
            "--data.without: the members of a run with --terms.hostile are fixed; "
            f"begin a new run with --model.init {config.run.dir}, another --run.dir and a new --terms.members"
        )


def _check_has_hostile(terms: SharedNoise) -> None:
    if terms.members and terms.most_hostile is None:
        raise UsageError("--terms.members: also say how many of them may be hostile, as by --terms.hostile 1")


def lacking_members() -> UsageError:
    """Return the error for a `--terms.hostile` without `--terms.members`."""
    return UsageError(
        "--terms.hostile needs --terms.members FILE, with the line that each site's owner has sent you; "
        "an owner prints theirs with `fedgpt2 key --data.own FILE --name NAME`"
    )


def check_typed(config: ValidatorConfig, typed: Mapping[str, object]) -> None:
    """Raise UsageError if a switch among the `typed` settings, by `Flag.key`, is one that sites would reverse."""
    for key, why in _SWITCHES.items() if config.data.sites else ():
        if typed.get(key, _FIXED[key]) != _FIXED[key]:
            raise UsageError(f"--{key} {str(typed[key]).lower()} does not work with --data.sites: {why}; leave it out")


def implied_by_epsilon(typed: Mapping[str, object]) -> dict[str, object]:
    """Return the settings that follow from the `typed` ones: whoever names an ε wants a protected run."""
    if typed.get("privacy.epsilon", OFF) == OFF or typed.get("data.sites"):
        return {}
    if "data.sites" in typed:
        raise UsageError("--privacy.epsilon protects only a run with sites; give --data.sites 1, or leave it out")
    return {"data.sites": 1}


def fixed_by_sites(config: ValidatorConfig) -> dict[str, object]:
    """Return the settings that a run with sites has whatever is typed, by `Flag.key`."""
    return {**_FIXED, **(_FIXED_UNDER_NOISE if is_protected(config) else {})}


def _conflicts(config: ValidatorConfig) -> dict[str, tuple[object, str]]:
    """Return for each flag that rules out sites whether it is set, and why it does."""
    ranks = not isinstance(config.ranking.rule, Auto) and config.ranking.rule != "off"
    is_robust = config.aggregation.rule not in (Aggregation().rule, "mean")
    has_miners = isinstance(config, TrainConfig) and config.miners > 1
    return {
        "--round.streaming on": (config.round.streaming == "on", _GRADIENTS),
        "--round.quorum": (config.round.quorum < 1, "a step waits for every site"),
        "--data.windows": (config.data.windows and not isinstance(config.data.windows, Auto), "shares follow sizes"),
        "--chain.netuid": (config.chain.netuid, f"{_UNCHECKED} or pay for it"),
        "--follow": (config.follow, _UNCHECKED),
        "--followers.port": (config.followers.port, _UNCHECKED),
        "--takeover.validators": (config.takeover.validators, "a site agrees to one validator only"),
        "--takeover.etcd": (config.takeover.etcd, "a site agrees to one validator only"),
        "--ranking.rule": (ranks, _UNCHECKED),
        "--aggregation.rule": (is_robust, "a robust rule would take unlike data for an attack"),
        "--mirror.url": (config.mirror.url, "anybody could fetch the weights, which can reveal the sites' text"),
        "--mirror.store": (config.mirror.store, "only the sites get the weights, which can reveal their text"),
        "--data.share": (config.data.share, "every site keeps its data"),
        "--model.vocabulary": (config.model.vocabulary, "the vocabulary would be learnt from one site's text"),
        "--miners": (has_miners, "all devices of a machine count as one site"),
    }


def check_site(config: MinerConfig) -> None:
    """Raise UsageError if a setting of a miner conflicts with its `--data.own`."""
    is_local = is_loopback(config.axon.host) and not config.validator
    conflicts = {
        "--data.source": (config.data.source != DataSource().source, "that is a copy of the validator's data"),
        "--chain.netuid": (config.chain.netuid, "a subnet has no sites"),
        "--axon.details": (config.axon.details and not is_local, "the text of an error can quote your data"),
        "--axon.proxies": (config.axon.proxies, "a site cannot tell whether a proxy encrypts its connections"),
        "--limits.encrypt never": (config.limits.encrypt == "never", "others could read the gradients"),
    }
    for flag, (is_set, why) in conflicts.items():
        if is_set:
            raise UsageError(f"{flag} does not work with --data.own: {why}; leave it out")
    _check_has_hostile(config.terms)
    if config.terms.most_hostile is not None and not config.terms.members:
        raise lacking_members()
    if not (config.validator or config.axon.validators):
        raise UsageError(
            "--data.own: any user of this machine could ask for gradients of your rows; name the one validator that "
            "may with --axon.validators HOTKEY, which `fedgpt2 key` prints there"
        )
