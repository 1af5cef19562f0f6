"""The settings of the tools, which are known before any of these is imported."""

from dataclasses import dataclass

from fedgpt2.config import Lora, MinerConfig, MinerModel, ModelSize, Round, TrainConfig, ValidatorConfig, Wallet
from fedgpt2.settings import LARGEST_SEED, Auto, auto, part_of, plain, setting


@dataclass(frozen=True)
class MeasuredModel(MinerModel):
    """The model whose speed is measured."""

    init: str = setting("", "measure this model, without its weights: a folder, or OWNER/NAME on the hub", common=True)


@dataclass(frozen=True)
class DoctorMinerSettings(MinerConfig):
    """Settings of `fedgpt2 doctor miner`."""

    json: bool = setting(False, "print JSON instead of lines", common=True)
    model: MeasuredModel = MeasuredModel()
    lora: Lora = Lora()  # noqa: RUF009  (an immutable default)
    tokens: int = setting(
        0, "number of tokens for which to estimate the training time of --model.init; 0: 10M", least=0, suffixes=True
    )

    def config(self) -> MinerConfig:
        """The settings of the miner."""
        return part_of(self, MinerConfig)


@dataclass(frozen=True)
class DoctorValidatorSettings(ValidatorConfig):
    """Settings of `fedgpt2 doctor validator`."""

    trial: bool = setting(True, "also run one or two test rounds with the miners, and measure their speed", common=True)
    json: bool = setting(False, "print JSON instead of lines", common=True)

    def config(self) -> ValidatorConfig:
        """The settings of the validator."""
        return part_of(self, ValidatorConfig)


@dataclass(frozen=True)
class DoctorJoinSettings(DoctorMinerSettings):
    """Settings of `fedgpt2 doctor join`."""

    device: str = setting("auto", "PyTorch device for computing: cpu, cuda, cuda:N, mps, or auto: cuda if there is one")


@dataclass(frozen=True)
class DoctorTrainSettings(TrainConfig):
    """Settings of `fedgpt2 doctor train`."""

    json: bool = setting(False, "print JSON instead of lines")


# --- The settings of `fedgpt2 bench`.


@dataclass(frozen=True)
class BenchSettings:
    """Settings of `fedgpt2 bench`."""

    preset: str = setting("small", "model size: tiny, nano, small (124M), medium, large or xl")
    repeats: int = setting(5, "number of measurements of our code and of each baseline", least=1)
    json: bool = setting(False, "print JSON instead of a table")


@dataclass(frozen=True)
class CodecBenchSettings(BenchSettings):
    """Settings of `fedgpt2 bench codec`."""

    down: float = setting(100.0, "Mbit/s from the validator to a miner", least=0.001)
    up: float = setting(20.0, "Mbit/s from a miner to the validator", least=0.001)
    delay: float = setting(40.0, "round-trip time between them in milliseconds", least=0)
    computing: float = setting(60.0, "seconds that a miner computes in a round", least=0)


@dataclass(frozen=True)
class ComputeBenchSettings(BenchSettings):
    """Settings of `fedgpt2 bench compute`."""

    tokens: int = setting(2048, "number of tokens in the batch", least=1)
    steps: int = setting(
        0, "compare gradients with transformers again after this many optimizer steps; 0: only once", least=0
    )


@dataclass(frozen=True)
class RoundBenchSettings(BenchSettings):
    """Settings of `fedgpt2 bench round`."""

    tokens: int = setting(2048, "tokens per miner and round", least=256, most=16384)
    miners: int = setting(2, "number of miners", least=1, most=8)


# --- The settings of `fedgpt2 chaos`.


@dataclass(frozen=True)
class ChaosSettings:
    """Settings of `fedgpt2 chaos`."""

    miners: int = setting(5, "number of miners; the last one has two processes", common=True, least=1)
    followers: int = setting(
        auto(1), "number of validators that can take over; auto: 1 if etcd is installed", common=True, least=0, most=4
    )
    minutes: float = setting(5.0, "how many minutes faults happen", common=True, least=0.1)
    interval: float = setting(25.0, "seconds from one fault to the next", common=True, least=1)
    pace: float = setting(
        0.0,
        "seconds that each miner takes for an order, as on a machine of its own; 0: no waiting",
        common=True,
        note="To save CPU time, two miners a round are then audited, and gradients have one sequence, not eight.",
        least=0,
    )
    lease: int = setting(2, "the validators' --takeover.lease, in seconds", least=2)
    seed: int = setting(1, "seed of the run; also decides which faults happen", common=True, least=0, most=LARGEST_SEED)
    run_dir: str = setting("", "run directory to create; empty: runs/chaos-DATE-TIME", common=True, flag="run.dir")
    json: bool = setting(False, "print JSON instead of lines", common=True)
    model: ModelSize = ModelSize("tiny")  # noqa: RUF009  (an immutable default)
    round: Round = Round(deadline=20.0, quorum=auto(0.75))  # noqa: RUF009  (an immutable default)

    @property
    def streams(self) -> bool:
        """Whether the run streams, with planned orders; otherwise it has gradients on fixed ones."""
        return self.round.streaming == "on"

    @property
    def quorum(self) -> float:
        """The share of the miners after whose answers a round ends."""
        if self.streams and isinstance(self.round.quorum, Auto):
            return 1.0  # a lower one would cut off some miners in every round
        return plain(self.round.quorum)


# --- The settings of `fedgpt2 conformance`.


@dataclass(frozen=True)
class ConformanceSettings:
    """Settings of `fedgpt2 conformance`."""

    axon: str = setting("", "miner to test: PORT, HOST:PORT or HOTKEY@HOST:PORT (required)", common=True)
    wallet: Wallet = Wallet()  # noqa: RUF009  (an immutable default)
    seconds: float = setting(60.0, "time limit for each gradient in seconds", common=True, least=1)
    json: bool = setting(False, "print JSON instead of lines", common=True)
