"""The settings of `python -m benchmarks.chaos`."""

from dataclasses import dataclass

from fedgpt2.config import ModelSize, Round
from fedgpt2.setting_fields import LARGEST_SEED, Auto, auto, plain, setting


@dataclass(frozen=True)
class ChaosSettings:
    """The federation, and the schedule of its faults."""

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
