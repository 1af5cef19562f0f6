"""The conditions on which defaults depend. `config.defaults` has the table that uses them."""

import sys
from collections.abc import Iterable
from operator import attrgetter

from fedgpt2.config.default_rows import Condition, RunConfig, is_open
from fedgpt2.config.model import PRESETS
from fedgpt2.config.network import is_loopback
from fedgpt2.config.programs import SimulationConfig, ValidatorConfig

_SHARED_PARAMETERS = 10_000_000  # a smaller model crosses a socket within some hundredths of a second


def equals(key: str, *values: str) -> Condition:
    """Return the condition that the setting `key` has one of `values`."""
    return Condition(lambda config: attrgetter(key)(config) in values)


def not_given(*keys: str) -> Condition:
    """Return the condition that none of these settings has a value yet."""
    return Condition(lambda config: all(is_open(config, key) for key in keys))


def is_only_site(config: ValidatorConfig) -> bool:
    """Whether the host is the one site of its run."""
    return config.data.sites == 1 and bool(config.axons.own)


def is_protected(config: RunConfig) -> bool:
    """Whether the run has sites that protect their rows by differential privacy."""
    return isinstance(config, ValidatorConfig) and bool(config.data.sites) and config.privacy.is_on


def streaming_obstacle(config: RunConfig) -> str | None:
    """Return the flag that keeps a run from streaming local steps, whatever `--round.streaming` says; None if none."""
    if _has_fixed_orders(config):
        return "--data.windows"
    if config.optimizer.name not in ("muon", "muon_whitened", "adamw"):  # which all miners have
        return "--optimizer.name"
    return None


def may_share_memory(config: ValidatorConfig) -> bool:
    """Whether the validator shares memory with the miners on its machine that offer it."""
    shape = config.model.shape
    large = shape.spec().parameters >= _SHARED_PARAMETERS and not shape.lora  # adapters are small beside their work
    return sys.platform == "linux" and config.axons.shared_memory and large and not config.data.sites


def may_stream(config: RunConfig) -> bool:
    """Whether the planner chooses the algorithm. `--rounds` counts steps with gradients, unless it must."""
    wanted = config.round.streaming == "on" or (config.round.streaming == "planned" and not config.rounds)
    return wanted and streaming_obstacle(config) is None


def streams_after_updates(config: RunConfig) -> bool:
    """Whether a run sends updates from its first round on and may change to streaming, as with remote miners."""
    return config.codec.sends_updates and may_stream(config)


def downloads_outlast_rounds(config: RunConfig) -> bool:
    """Whether even rounds with gradients go on while a newcomer gets the weights; updates then bring it up to date."""
    has_links = _is_remote(config) or _is_emulated(config)
    return has_links and config.codec.sends_updates and not _has_fixed_orders(config)


def _on_subnet(config: RunConfig) -> bool:
    return isinstance(config, ValidatorConfig) and bool(config.chain.netuid)


def _is_remote(config: RunConfig) -> bool:
    """Whether a miner may be on another machine."""
    axons = config.axons.addresses if isinstance(config, ValidatorConfig) else ()
    return _on_subnet(config) or has_remote(axons)


def has_remote(axons: Iterable[str]) -> bool:
    """Whether one of these values of `--axons` may be a miner on another machine."""
    places = (axon.rpartition("@")[2] for axon in axons)
    return not all(place.isdecimal() or is_loopback(place.rpartition(":")[0]) for place in places)


def _expects_streaming(config: RunConfig) -> bool:
    is_open_to_others = isinstance(config, ValidatorConfig) and bool(config.validator.port)
    return may_stream(config) and (is_open_to_others or _is_remote(config) or _is_emulated(config))


def _has_remote_sites(config: RunConfig) -> bool:
    invites = isinstance(config, ValidatorConfig) and config.validator.invite
    return bool(config.data.sites) and (invites or _is_remote(config))


def _only_invites(config: RunConfig) -> bool:
    return isinstance(config, ValidatorConfig) and config.validator.invite and not config.axons.addresses


def _has_no_followers(config: RunConfig) -> bool:
    return not (isinstance(config, ValidatorConfig) and config.followers.port)


def _is_emulated(config: RunConfig) -> bool:
    return isinstance(config, SimulationConfig) and config.emulate.speed > 0


def _has_fixed_orders(config: RunConfig) -> bool:
    return bool(config.data.windows) and not is_open(config, "data.windows")


def _counts_tokens(config: RunConfig) -> bool:
    return bool(config.tokens or config.epochs) or not _has_fixed_orders(config)


def _is_mostly_embedding(config: RunConfig) -> bool:
    spec = config.model.shape.spec()
    return spec.count("embedding") > 0.75 * spec.parameters


ALWAYS = Condition(lambda _: True)

ON_CPU = Condition(lambda config: config.device == "cpu")
ON_SUBNET = Condition(_on_subnet)
REMOTE = Condition(_is_remote)
STRANGERS = REMOTE  # invited friends do not count, since they are not among the `--axons`
REMOTE_SITES = Condition(_has_remote_sites)
PROTECTED = Condition(is_protected)
ONLY_INVITED = Condition(_only_invites)
UNFOLLOWED = Condition(_has_no_followers)
SIMULATED = Condition(lambda config: isinstance(config, SimulationConfig))
EMULATED = Condition(_is_emulated)

LARGE = Condition(lambda config: config.model.shape.n_embd >= PRESETS["small"].n_embd)
MOSTLY_EMBEDDING = Condition(_is_mostly_embedding)
FROM_SCRATCH = Condition(lambda config: not config.model.init)
TUNING = Condition(lambda config: bool(config.model.init))
LORA = TUNING & Condition(lambda config: bool(config.model.shape.lora))
UNTUNED = TUNING & Condition(lambda config: config.model.shape.architecture == "transformers")
_SCALE_SHAPE = Condition(lambda config: config.model.shape == PRESETS["scale"])
SCALE = FROM_SCRATCH & _SCALE_SHAPE

FIXED_ORDERS = Condition(_has_fixed_orders)
PLANNED_ORDERS = Condition(lambda config: not _has_fixed_orders(config))
COULD_STREAM = Condition(lambda config: streaming_obstacle(config) is None)
REMOTE_STREAMING = Condition(_expects_streaming)
TOKENS_GIVEN = Condition(lambda config: bool(config.tokens or config.epochs))
BY_TOKENS = Condition(_counts_tokens)

RECIPE = LARGE & FROM_SCRATCH & equals("optimizer.name", "muon", "adamw")  # a published one for GPT-2 small applies
