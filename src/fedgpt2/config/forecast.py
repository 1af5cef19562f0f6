"""Settings of `fedgpt2 plan`: a group's machines and links, and the run that it wants to make."""

from dataclasses import dataclass

from fedgpt2.config.data import Data
from fedgpt2.config.model import Lora, ModelSize
from fedgpt2.config.privacy import Privacy
from fedgpt2.config.site_terms import SharedNoise
from fedgpt2.config.training import Optimizer
from fedgpt2.setting_fields import Settings, auto, setting


@dataclass(frozen=True)
class PlannedModel(ModelSize):
    """The model of the run."""

    init: str = setting("", "trained model to start from; its weights are not downloaded", common=True)


@dataclass(frozen=True)
class ValidatorLink(Settings):
    """The validator's own link and time."""

    down: float = setting(
        auto(100.0),
        "validator's download in Mbit/s, if it differs from the first machine's; 0: no limit",
        common=True,
        least=0,
    )
    up: float = setting(
        auto(20.0),
        "validator's upload in Mbit/s, if it differs from the first machine's; 0: no limit",
        common=True,
        least=0,
    )
    mirror: bool = setting(
        False, "assume that the validator uploads each update once, to a mirror (--mirror.store)", common=True
    )
    pause: float = setting(0.5, "seconds that the validator needs between two rounds", least=0)


@dataclass(frozen=True)
class PlannedRanking(Settings):
    """How the run checks its miners."""

    proof: str = setting("cheap", "check of streaming miners: cheap, as in train, or exact, as in validator")


@dataclass(frozen=True)
class PlannedRound(Settings):
    """How the run exchanges its work."""

    streaming: str = setting("planned", "use Streaming DiLoCo: planned (when it is estimated to be faster), on or off")


@dataclass(frozen=True)
class ForecastSettings(Settings):
    """Settings of `fedgpt2 plan`."""

    speeds: tuple[str, ...] = setting(
        (),
        "tokens per second of each machine, as `fedgpt2 doctor` measures them (required)",
        common=True,
        note="The first machine also runs the validator.",
    )
    down: tuple[str, ...] = setting(
        ("100",), "download bandwidth in Mbit/s: one number for all machines, or one for each", common=True
    )
    up: tuple[str, ...] = setting(
        ("20",), "upload bandwidth in Mbit/s: one number for all machines, or one for each", common=True
    )
    delay: float = setting(40.0, "round-trip time in ms", least=0)
    step_tokens: float = setting(
        auto(3300.0),
        "cost of an optimizer step, as the number of tokens that take equally long",
        note="The default is an estimate for Muon on an RTX 4090; it is 160 for CPUs, and 0 with `--lora.rank`.",
        least=0,
    )
    tokens: int = setting(
        0, "tokens that one machine would train on; 0: 20 for each parameter", common=True, least=0, suffixes=True
    )
    model: PlannedModel = PlannedModel()
    validator: ValidatorLink = ValidatorLink()
    json: bool = setting(False, "print one JSON object", common=True)
    lora: Lora = Lora()  # noqa: RUF009  (an immutable default)
    data: Data = Data()  # noqa: RUF009
    epochs: float = setting(0.0, "passes over --data.source, in place of --tokens; 0: one if you name it", least=0)
    optimizer: Optimizer = Optimizer()  # noqa: RUF009
    ranking: PlannedRanking = PlannedRanking()
    round: PlannedRound = PlannedRound()
    local: int = setting(1, "how many of the first --speeds are miners on the validator's machine", least=1)
    sizes: tuple[str, ...] = setting(
        (), "with --data.sites: the size of each site's data, in any unit; empty: all are equal"
    )
    privacy: Privacy = Privacy()  # noqa: RUF009
    terms: SharedNoise = SharedNoise()  # noqa: RUF009

    @property
    def is_protected(self) -> bool:
        """Whether the run has sites that protect their rows. Those who train all weights must turn that off."""
        return bool(self.data.sites and self.lora.rank) and self.privacy.is_on
