"""The runs of the benchmark."""

from dataclasses import dataclass

from benchmarks.sites.splits import SITES

EPOCHS = 3
ROUNDS = 20  # of FedAvg
RECIPES = {"adamw-3e-3": ("AdamW", 3e-3), "muon-5e-3": ("Muon", 5e-3), "muon-1e-2": ("Muon", 1e-2)}


@dataclass(frozen=True)
class Run:
    """One training of one contestant."""

    way: str  # pooled, alone, sites, flower, or a recipe of FedAvg, which is then tried in one process
    size: str  # all, small, or one of `splits.THIRDS`
    split: str  # unlike, like, long or unequal
    seed: int = 1
    has_length: bool = True  # or it trains until its early stop
    epsilon: str = "off"  # of sites; a protected run has the default length

    @property
    def name(self) -> str:
        """The name on the command line, in the record, and of the run's folder."""
        length = "" if self.has_length else "-open"
        length = length if self.epsilon == "off" else f"-eps{self.epsilon}"
        return f"{self.size}-{self.split}-{self.way}{length}-{self.seed}"

    @property
    def tables(self) -> list[str]:
        """The names of the tables that its machines train on, the host's first."""
        if self.way == "pooled":
            return ["pooled-long" if self.split == "long" else "pooled"]
        return [f"{self.split}-{site}" for site in range(1 if self.way == "alone" else SITES)]


TRIALS = [Run(recipe, "small", "unlike") for recipe in RECIPES]
RUNS = [
    *(Run(way, "all", "unlike", seed) for way in ("pooled", "sites") for seed in (1, 2)),
    *TRIALS,
    *(Run("flower", "all", "unlike", seed) for seed in (1, 2)),
    Run("alone", "all", "unlike", has_length=False),
    Run("sites", "all", "like"),
    Run("flower", "all", "like"),
    Run("alone", "all", "like", has_length=False),
    *(Run(way, "small", "unlike") for way in ("pooled", "sites")),
    *(Run(way, "small", "unlike", has_length=False) for way in ("pooled", "sites")),
    *(Run(way, "small", "long") for way in ("pooled", "sites")),
    *(Run("sites", size, "unlike", seed, epsilon="8") for seed in (1, 2) for size in ("first", "second")),
    Run("sites", "first", "unlike", epsilon="3"),
    Run("sites", "first", "unequal", epsilon="8"),
    Run("sites", "tuning", "unlike", epsilon="8"),
]
