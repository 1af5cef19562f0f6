"""Whether a run has begun to end, and why. `ending` has the duties of the end."""

from dataclasses import dataclass

from fedgpt2.run.ledger.stored_end import EndCause


@dataclass
class Ending:
    """Why the run ends, once it does. A further round is then its closing one."""

    cause: EndCause | None = None
    has_given_up: bool = False  # whether a machine that the run cannot do without has stayed away for too long

    def begin(self, cause: EndCause) -> None:
        """Note the cause."""
        self.cause = cause

    def give_up(self) -> None:
        """Note that the run stops because it has waited in vain."""
        self.has_given_up = True

    def true_cause(self, cause: EndCause) -> EndCause:
        """Return the cause to report. A run that has given up does the duties of a signal, but ends by an outage."""
        return EndCause.OUTAGE if cause is EndCause.SIGNAL and self.has_given_up else cause
