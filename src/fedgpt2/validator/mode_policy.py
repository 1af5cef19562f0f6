"""What a mode asks of the steps that all modes share. The defaults are those of checked rounds."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True)
class Policy:
    """A mode's choices in the shared steps. Its `Start` states them, because the run is built before the mode."""

    trains_alone: bool = False  # whether the operator's machine trains without miners while no other helps
    places_own_miners: bool = False  # whether the mode divides the GPU between the validator and its own miner
    may_lengthen: bool = False  # whether a typed length grows by the tokens that streaming wastes
    evaluates_first_epoch: bool = False  # whether evaluations follow the epoch even without `--run.patience`
    rations_samples: bool = False  # whether the model writes only rarely, since the device could train meanwhile
    doubts_own_miners: bool = True  # whether a round with only the operator's miners is checked as after an attack
    reports_own_loss: bool = False  # whether the training loss is the host's, even if the loss gate has measured one
