"""What decides who leads: the operator (`Election`), the chain (`chain`), or a lease in etcd (`etcd`)."""

from fedgpt2.errors import SetupError
from fedgpt2.protocol.standing import Mandate

__all__ = ["Election", "ElectionError"]


class ElectionError(SetupError):
    """The service that decides who leads does not answer, or refuses a request."""


class Election:
    """The operator decides, with `fedgpt2 promote`. Subclasses ask a service; their methods raise ElectionError."""

    automatic = False  # whether validators take over by themselves
    patience = float("inf")  # seconds without a leader after which a validator that may lack rounds takes over

    async def check(self) -> None:
        """At the start, raise SetupError if the service can never be used as it is set up; not if it is only away."""

    async def read(self) -> Mandate:
        """Return the newest mandate that the service knows, and renew this validator's own. Called every moment."""
        return Mandate()

    def vacant(self, *, silent: bool) -> bool:
        """Whether nobody leads, as of the last `read`. `silent`: no validator has heard the leader for a lease."""
        return silent

    async def claim(self, mandate: Mandate) -> bool:
        """Try to win a term; returns False if another validator was first."""
        return True

    def holds(self) -> bool:
        """Whether this validator may still act on the last term that it has won."""
        return True

    async def release(self) -> None:
        """Let another validator take over at once."""
