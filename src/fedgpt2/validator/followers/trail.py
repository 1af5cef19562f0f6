"""What a follower keeps as evidence: the leader's last checkpoint, and the rounds since then."""

from collections.abc import Sequence

from fedgpt2.protocol.following import CheckpointStatement
from fedgpt2.protocol.messages import BlobRef, Envelope
from fedgpt2.validator.followers.handover import blobs_of, is_due

__all__ = ["Trail"]

_PATIENCE = 3  # a leader that sends no checkpoint must not fill the disk: at so many times the usual length, give up


class Trail:
    """The signed messages and blobs from which anyone can compute the state that the follower has."""

    def __init__(self, envelope: Envelope, checkpoint: CheckpointStatement) -> None:
        """Begin with a checkpoint."""
        self.messages = [envelope]  # empty if the trail was given up
        self.blobs = set(blobs_of(checkpoint))
        self._checkpoint = checkpoint
        self._rounds = self._bytes = 0

    def add(self, envelope: Envelope, blobs: Sequence[BlobRef]) -> None:
        """Add the statement of a round, and its blobs."""
        if not self.messages or is_due(self._rounds // _PATIENCE, self._bytes // _PATIENCE, self._checkpoint):
            self.messages, self.blobs = [], set()
            return
        self.messages.append(envelope)
        self.blobs.update(blobs)
        self._rounds, self._bytes = self._rounds + 1, self._bytes + sum(ref.length for ref in blobs)
