"""Settings of a run as a whole, such as its folder, seed, evaluations and checkpoints."""

from dataclasses import dataclass

from fedgpt2.setting_fields import Settings, auto, setting


@dataclass(frozen=True)
class Checkpoint(Settings):
    """Checkpoints on disk."""

    every: int = setting(
        auto(1),
        "rounds between checkpoints; auto or 0: so that saving takes about 1 % of the time",
        least=0,
    )
    keep: int = setting(2, "number of checkpoints to keep", least=1)


@dataclass(frozen=True)
class Run(Settings):
    """One run and its folder."""

    dir: str = setting(
        "runs/default",
        "run directory; an existing run in it is resumed",
        common=True,
        note="If this setting is empty, `fedgpt2 simulate` uses a temporary folder.",
    )
    seed: int = setting(
        1337, "seed of the initial weights, the data order and other random choices", least=0, most=2**53 - 1
    )
    threads: int = setting(0, "CPU threads for computing; 0: one per core", least=0, most=1024)
    eval_every: int = setting(
        auto(10),
        "rounds between evaluations of the validation loss; 0: scheduled by the tokens trained",
        least=0,
    )
    eval_windows: int = setting(
        auto(16),
        "number of validation sequences per evaluation",
        note="The default also follows the sizes of data and run. See data.md.",
        least=1,
    )
    score_windows: int = setting(4, "held-out sequences on which each step is checked (--aggregation.gate)", least=1)
    scratch: str = setting("", "folder for received gradients; empty: in the run directory")
    give_up_seconds: float = setting(
        0.0, "seconds without a step after which a run in progress ends; 0: never", least=0
    )
    scalars: str = setting("", "also write the losses for this library: tensorboard (in the run directory) or wandb")
    patience: int = setting(
        0,
        "early stopping after this many evaluations without improvement; 0: off",
        note="Above 0, the run also keeps the weights with the lowest validation loss. See fine-tune.md.",
        least=0,
    )
    check_budget: float = setting(
        auto(1.0),
        "share of the host's time for the loss gate and audits; 1: check every step",
        note="It applies while a miner of the operator works on the validator's machine, as in `fedgpt2 train`. Miners "
        "under suspicion, and strangers on probation, are checked beyond it. Typing `--direct off`, or a setting of "
        "the aggregation or the ranking, makes the default 1.",
        least=0,
        most=1,
    )
    full_length: bool = setting(
        False,
        "train to the end of --epochs, --tokens or --rounds, without early stopping",
        note="`fedgpt2 train` does so unless you type `--run.patience`.",
    )


@dataclass(frozen=True)
class MinerRun(Settings):
    """A miner's folder and threads."""

    dir: str = setting(
        "~/.fedgpt2/miner",
        "folder for receipts (results sent by validators) and the last accepted order of each run",
        common=True,
    )
    threads: int = setting(0, "CPU threads for computing; 0: one per core", common=True, least=0, most=1024)
