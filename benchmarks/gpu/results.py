"""What is known of each program in each row, and the folder that keeps it."""

from pathlib import Path

import msgspec

COLD = "ours-cold"  # our command with empty caches
WARM = "ours-warm"  # the same again, with the caches that this has left


class Speed(msgspec.Struct, kw_only=True):
    """A steady rate. Tokens never include padding."""

    tokens_per_second: float
    step: int  # tokens
    layout: str = ""
    passes: int = 1  # of a rival's step
    recomputes: bool = False
    stage: str = ""  # how far it is compiled; ours is that of its records
    replayed: float | None = None  # the share of its passes that were CUDA graphs
    allocated_gb: float | None = None  # the peak of a rival's tensors


class Result(msgspec.Struct, kw_only=True, omit_defaults=True):
    """The figures of one program. A trial gives only `speeds` and `loss_before`."""

    absent: list[str] = []  # the libraries that it lacks
    error: str = ""  # its last lines, if it has failed
    remarks: list[str] = []
    speeds: list[Speed] = []
    first_step_seconds: float | None = None
    whole_seconds: float | None = None
    peak_gb: float | None = None  # of the card, for the whole command
    loss_before: float | None = None
    loss_after: float | None = None
    tokens: int = 0
    # only ours has the following
    command: str = ""
    real_share: float = 1.0  # tokens without padding, for each token that the records count
    planned_tokens: int = 0
    rounds: list[tuple[int, int]] = []  # the steps and tokens of each
    curve: list[tuple[float, float]] = []  # the seconds since the start, and the held-out loss


class Results(msgspec.Struct):
    """The content of results.json."""

    card: str
    rows: dict[str, dict[str, Result]] = {}  # by row and program
    products: dict[str, Speed] = {}  # by row: the rate of a step's bare matrix products

    @classmethod
    def read(cls, folder: Path, card: str) -> "Results":
        """Return what earlier calls have measured on this `card`, so that the parts of a table can run apart."""
        path = folder / "results.json"
        earlier = msgspec.json.decode(path.read_bytes(), type=cls) if path.exists() else cls(card)
        if earlier.card != card:
            raise SystemExit(f"{folder} has results of {earlier.card}; name another folder with --out")
        return earlier

    def write(self, folder: Path) -> None:
        """Replace the file in one step, so that a kill leaves a whole one."""
        draft = folder / "results.draft"
        draft.write_bytes(msgspec.json.encode(self))
        draft.replace(folder / "results.json")
