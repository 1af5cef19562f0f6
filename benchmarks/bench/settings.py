"""The settings of `python -m benchmarks.bench`."""

from dataclasses import dataclass

from fedgpt2.setting_fields import setting


@dataclass(frozen=True)
class BenchSettings:
    """Settings of `bench`."""

    preset: str = setting("small", "model size: tiny, nano, small (124M), medium, large or xl")
    repeats: int = setting(5, "number of measurements of our code and of each baseline", least=1)
    json: bool = setting(False, "print JSON instead of a table")


@dataclass(frozen=True)
class CodecBenchSettings(BenchSettings):
    """Settings of `bench codec`."""

    down: float = setting(100.0, "Mbit/s from the validator to a miner", least=0.001)
    up: float = setting(20.0, "Mbit/s from a miner to the validator", least=0.001)
    delay: float = setting(40.0, "round-trip time between them in milliseconds", least=0)
    computing: float = setting(60.0, "seconds that a miner computes in a round", least=0)


@dataclass(frozen=True)
class ComputeBenchSettings(BenchSettings):
    """Settings of `bench compute`."""

    tokens: int = setting(2048, "number of tokens in the batch", least=1)
    steps: int = setting(
        0, "compare gradients with transformers again after this many optimizer steps; 0: only once", least=0
    )


@dataclass(frozen=True)
class RoundBenchSettings(BenchSettings):
    """Settings of `bench round`."""

    tokens: int = setting(2048, "tokens per miner and round", least=256, most=16384)
    miners: int = setting(2, "number of miners", least=1, most=8)
