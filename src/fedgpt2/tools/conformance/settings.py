"""The settings of `fedgpt2 conformance`."""

from dataclasses import dataclass

from fedgpt2.config import Wallet
from fedgpt2.settings import setting

__all__ = ["ConformanceSettings"]


@dataclass(frozen=True)
class ConformanceSettings:
    """Settings of `fedgpt2 conformance`."""

    axon: str = setting("", "miner to test: PORT, HOST:PORT or HOTKEY@HOST:PORT (required)", common=True)
    wallet: Wallet = Wallet()  # noqa: RUF009  (an immutable default)
    seconds: float = setting(60.0, "time limit for each gradient in seconds", common=True, least=1)
    json: bool = setting(False, "print JSON instead of lines", common=True)
