"""The encoded weights of a round, and the blobs of them that each miner can read."""

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile

from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.messages import (
    REQUIRED_CODEC,
    BlobRef,
)
from fedgpt2.types import Digest


@dataclass(frozen=True)
class Snapshot:
    """The weights that miners receive this round: their digest, and the blobs that encode them."""

    model: Digest
    blobs: tuple[Blob, ...]
    substitutes: tuple[Blob, ...] = ()  # the complete weights for miners that lack a codec of `blobs`
    brief: tuple[Blob, ...] = ()  # for miners that have the weights of the last round; see `WeightVersions.brief`

    @property
    def every_blob(self) -> tuple[Blob, ...]:
        """All blobs that an order may name as its state."""
        return *self.blobs, *self.substitutes, *self.brief

    @property
    def refs(self) -> tuple[BlobRef, ...]:
        """The references to the blobs, as orders contain them."""
        return tuple(blob.ref for blob in self.blobs)


def substitute_for(miner: ConnectedMiner, state: Sequence[BlobRef]) -> str | None:
    """Return the codec in which a miner needs the current weights, if it cannot get them from `state`."""
    whole = any(ref.base is None for ref in _readable(miner, state))
    return miner.substitutes.state or (None if whole else REQUIRED_CODEC)


def state_for(miner: ConnectedMiner, state: Sequence[BlobRef], others: Sequence[BlobRef]) -> list[BlobRef]:
    """Return the `state` of a miner's order; `others`: the current weights in the codecs of `substitute_for`."""
    name = substitute_for(miner, state)
    return [*_readable(miner, state), *(ref for ref in others if ref.codec == name)]


def _readable(miner: ConnectedMiner, state: Sequence[BlobRef]) -> list[BlobRef]:
    """Return the blobs after the last one that the miner cannot decode."""
    if miner.substitutes.state:
        return []
    return [*takewhile(lambda ref: miner.reads(ref.codec), reversed(state))][::-1]
