"""The settings of `fedgpt2 doctor`."""

from dataclasses import dataclass

from fedgpt2.config import Lora, MinerConfig, MinerModel, TrainConfig, ValidatorConfig
from fedgpt2.settings import part_of, setting

__all__ = ["DoctorJoinSettings", "DoctorMinerSettings", "DoctorTrainSettings", "DoctorValidatorSettings"]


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
