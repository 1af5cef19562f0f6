"""Say which weights a run keeps, and why it stops early."""

from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.run.checkpoint_state import Best


def best_notice(best: Best) -> str:
    """Say which weights a run keeps."""
    if best.is_tie:
        when = f"after round {best.round}" if best.round else "before training"
        lowest = f"the lowest validation loss, {loss(best.loss)} {when}"
        return f"the last weights are kept: {lowest}, is within the noise of theirs"
    if not best.round:
        return f"the initial weights are kept: training has made their validation loss, {loss(best.loss)}, only worse"
    which = "averaged weights" if best.averaged else "weights"
    return f"the {which} after round {best.round} have the lowest validation loss, {loss(best.loss)}, and are kept"


def stalled_notice(best: Best) -> str:
    """Say that a run ends because it no longer improves, and how to go on."""
    return (
        f"early stopping: the validation loss has not fallen in {many(best.later, 'evaluation')} since round "
        f"{best.round}; --run.patience {2 * best.later} continues the run"
    )
