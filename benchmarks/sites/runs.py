"""The runs of the benchmark."""

from dataclasses import dataclass

from benchmarks.sites.splits import MANY_SITES, SITES

EPOCHS = 3
ROUNDS = 20  # of FedAvg
RECIPES = {"adamw-3e-3": ("AdamW", 3e-3), "muon-5e-3": ("Muon", 5e-3), "muon-1e-2": ("Muon", 1e-2)}
DP_EPOCHS = 9
DP_STEPS = 54
STAND_IN = 6.2  # the set `first` has so many times the rows of `small`, so a trial on that divides its noise by this


@dataclass(frozen=True)
class DpRecipe:
    """A way to use Opacus with Flower."""

    title: str
    rate: float
    rounds: int = DP_STEPS  # if they are fewer than the steps, Adam runs at the sites
    rank: int = 16
    scale: int = 2  # of the adapters' product
    trains_first_factor: bool = True

    @property
    def has_server_adam(self) -> bool:
        """Whether each round is one plain step of each site, and one of Adam at the server."""
        return self.rounds == DP_STEPS


DP_RECIPES = {
    "local-adam": DpRecipe("Adam at the sites, in 18 rounds", 1.5e-2, rounds=18),
    "server-adam": DpRecipe("Adam at the server, in 54 rounds", 1e-2),
    "frozen-adam": DpRecipe(
        "Adam at the server, with a frozen first factor of rank 64", 1.5e-2, rank=64, scale=8, trains_first_factor=False
    ),
}


@dataclass(frozen=True)
class Run:
    """One training of one contestant."""

    way: str  # pooled, alone, sites, flower, or a recipe of FedAvg, which is then tried in one process
    size: str  # all, small, or one of `splits.THIRDS`
    split: str  # unlike, like, long, unequal, persons or ten
    seed: int = 1
    has_length: bool = True  # or it trains until its early stop
    epsilon: str = "off"  # of sites; a protected run has the default length
    hostile: int = 0  # members of a protected run whose sites share their noise; 0 if they do not

    @property
    def name(self) -> str:
        """The name on the command line, in the record, and of the run's folder."""
        length = "" if self.has_length else "-open"
        length = length if self.epsilon == "off" else f"-eps{self.epsilon}"
        length += f"-hostile{self.hostile}" if self.hostile else ""
        return f"{self.size}-{self.split}-{self.way}{length}-{self.seed}"

    @property
    def tables(self) -> list[str]:
        """The names of the tables that its machines train on, the host's first."""
        if self.way == "pooled":
            return ["pooled-long" if self.split == "long" else "pooled"]
        sites = MANY_SITES if self.split == "ten" else SITES
        return [f"{self.split}-{site}" for site in range(1 if self.way == "alone" else sites)]


TRIALS = [Run(recipe, "small", "unlike") for recipe in RECIPES]
DP_TRIALS = [Run(recipe, "small", "unlike", epsilon="8") for recipe in DP_RECIPES]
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
    *DP_TRIALS,
    Run("flower", "first", "unlike", epsilon="8"),
    Run("sites", "first", "unlike", epsilon="3"),
    Run("sites", "first", "unequal", epsilon="8"),
    Run("sites", "first", "persons", epsilon="8"),
    Run("sites", "first", "unlike"),
    *(Run("sites", "first", "ten", epsilon="8", hostile=hostile) for hostile in (1, 0)),
]
