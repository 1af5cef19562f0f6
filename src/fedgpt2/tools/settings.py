"""The settings of the tools, which are known before any of these is imported."""

from dataclasses import dataclass

from fedgpt2.config import Lora, MinerConfig, MinerModel, TrainConfig, ValidatorConfig, Wallet
from fedgpt2.setting_fields import part_of, setting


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


@dataclass(frozen=True)
class ConformanceSettings:
    """Settings of `fedgpt2 conformance`."""

    axon: str = setting("", "miner to test: PORT, HOST:PORT or HOTKEY@HOST:PORT (required)", common=True)
    wallet: Wallet = Wallet()  # noqa: RUF009  (an immutable default)
    seconds: float = setting(60.0, "time limit for each gradient in seconds", common=True, least=1)
    json: bool = setting(False, "print JSON instead of lines", common=True)
