"""Who may claim the next term, and what decides who gets it.

The operator decides (`Election`), or else the `chain` or a lease in `etcd`. That, and the miners, ensure
that a term has one leader. `why_wait` only keeps a validator back in favour of one that has more of the run.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.errors import SetupError
from fedgpt2.protocol.following import Mandate, Progress, Standing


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


@dataclass(frozen=True)
class View:
    """What a validator knows while nobody leads."""

    own: Standing
    validators: Sequence[str]  # all hotkeys, in the order of the settings
    peers: Mapping[str, Standing]  # of the other validators that answer
    left: Progress | None  # how far the last leader came; None if this validator was not in touch with it at its end
    overdue: bool  # whether it has waited long enough for a validator that has all rounds


def in_step(progress: Progress, leader: Progress) -> bool:
    """Whether a follower lacks at most the leader's last round, whose receipts still wait for it."""
    return progress >= leader or progress.round + 1 == leader.round


def ahead(own: Standing, peers: Mapping[str, Standing]) -> Standing | None:
    """Return the validator with the most rounds among those that could take over and have more than `own`."""
    better = [peer for peer in peers.values() if peer.candidate and peer.progress > own.progress]
    return max(better, key=lambda peer: peer.progress, default=None)


def why_wait(view: View) -> str | None:
    """Return why the validator must not claim the next term now; None if it may."""
    own = view.own
    if not own.mandate.term or not own.progress.round:
        return _why_not_begin(view)
    if better := ahead(own, view.peers):
        return f"{better.sender} has round {better.progress.round}, this validator only round {own.progress.round}"
    if view.overdue or (view.left is not None and in_step(own.progress, view.left)):
        return None
    return f"{own.mandate.leader} may have trained beyond round {own.progress.round}, which is the last one here"


def _why_not_begin(view: View) -> str | None:
    """Before the first term, or without any round, all must answer: a silent one may have the run."""
    known = {**view.peers, view.own.sender: view.own}
    if silent := [hotkey for hotkey in view.validators if hotkey not in known]:
        return f"{silent[0]} does not answer, and may have the run"
    best = max(view.validators, key=lambda hotkey: known[hotkey].progress)  # of equal ones, the first
    return None if best == view.own.sender else f"{best} is to lead"
