"""The settings of `fedgpt2 doctor`."""

from dataclasses import dataclass

from fedgpt2.config import MinerConfig, ValidatorConfig
from fedgpt2.settings import part_of, setting

__all__ = ["DoctorMinerSettings", "DoctorValidatorSettings"]


@dataclass(frozen=True)
class DoctorMinerSettings(MinerConfig):
    """Settings of `fedgpt2 doctor miner`."""

    json: bool = setting(False, "print JSON instead of lines", common=True)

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
