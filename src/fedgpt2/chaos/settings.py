"""The settings of `fedgpt2 chaos`."""

from dataclasses import dataclass

from fedgpt2.config import ModelSize, Round
from fedgpt2.settings import LARGEST_SEED, setting

__all__ = ["ChaosSettings"]


@dataclass(frozen=True)
class ChaosSettings:
    """Settings of `fedgpt2 chaos`."""

    miners: int = setting(5, "number of miners; the last one has two processes", common=True, least=1)
    minutes: float = setting(5.0, "how many minutes faults happen", common=True, least=0.1)
    interval: float = setting(25.0, "seconds from one fault to the next", common=True, least=1)
    seed: int = setting(1, "seed of the run; also decides which faults happen", common=True, least=0, most=LARGEST_SEED)
    run_dir: str = setting("", "run directory to create; empty: runs/chaos-DATE-TIME", common=True, flag="run.dir")
    json: bool = setting(False, "print JSON instead of lines", common=True)
    model: ModelSize = ModelSize("tiny")  # noqa: RUF009  (an immutable default)
    round: Round = Round(deadline=20.0, quorum=0.75)  # noqa: RUF009  (an immutable default)
