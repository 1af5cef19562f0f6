"""The leader's training state as blobs: write it, load it into a follower's `Training`, and keep it. Blocking.

A follower keeps the last checkpoint and the rounds since then as evidence (`Trail`).

The histories of the miners stay out: they are projections with the leader's secret key, and could betray it.
"""

import os
import secrets
import shutil
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason, Refused
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.following import CheckpointStatement, RunStatement
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Envelope
from fedgpt2.protocol.tensors import PREFIX, blob_digest, header_length
from fedgpt2.system.storage.files import disk_errors, write_parts
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.training import codec
from fedgpt2.training.state import StateBlob
from fedgpt2.types import Digest, Schema
from fedgpt2.validator.step.training import Training

# --- A folder of blobs, each in a file that is named by its digest. Blocking.
# The files are not flushed to the disk: after a crash, leader and follower begin with an empty folder.


def codec_of(weights: BlobRef) -> codec.Codec:
    """Return the codec of encoded weights or of an update. Raises Refused(unsupported_codec)."""
    return codec.get(weights.codec, "state" if weights.base is None else "update")


class BlobFolder:
    """The blobs in `path`. Methods raise DiskFullError or RunDirectoryError if the disk fails."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def clear(self) -> None:
        """Create the folder, or remove all that it holds."""
        shutil.rmtree(self.path, ignore_errors=True)
        with disk_errors(self.path):
            self.path.mkdir(parents=True, exist_ok=True)

    def has(self, digest: str) -> bool:
        """Whether the folder has this blob."""
        return (self.path / digest).is_file()

    def add(self, blob: Blob) -> BlobRef:
        """Write a blob unless it is there; returns its reference."""
        if not self.has(blob.ref.digest):
            temporary = self.path / f".{secrets.token_hex(8)}"
            with disk_errors(self.path):
                try:
                    write_parts(temporary, [blob.header, blob.data], durable=False)
                    temporary.replace(self.path / blob.ref.digest)
                finally:
                    temporary.unlink(missing_ok=True)
        return blob.ref

    def add_json(self, document: bytes) -> BlobRef:
        """Write a JSON document; returns its reference."""
        return self.add(Blob.of(MANIFEST_CODEC, b"", memoryview(document)))

    def add_values(self, schema: Schema, values: Tensor) -> BlobRef:
        """Write tensors, given as one vector, in fp32; returns their reference."""
        body = codec.get("fp32", "state").encode(schema, values)
        return self.add(Blob.of("fp32", body.header, body.data))

    def data(self, digest: str) -> memoryview:
        """Map a blob into memory; writing to it leaves the file as it is. Raises Refused(unknown_blob)."""
        try:
            return np.memmap(self.path / digest, np.uint8, "c").data
        except (OSError, ValueError) as error:  # ValueError: the file is empty
            raise Refused(Reason.UNKNOWN_BLOB, f"{digest} is missing") from error

    def read(self, ref: BlobRef) -> Blob:
        """Return a blob. Raises Refused(unknown_blob), or ProtocolError if it has no valid header."""
        data = self.data(ref.digest)
        if ref.codec == MANIFEST_CODEC:
            return Blob(ref, b"", data)
        if data.nbytes != ref.length or data.nbytes <= PREFIX:
            raise ProtocolError(f"{ref.digest} has {data.nbytes} bytes, not {ref.length}", Reason.WRONG_LENGTH)
        end = PREFIX + header_length(bytes(data[:PREFIX]), data.nbytes - PREFIX)
        return Blob(ref, bytes(data[:end]), data[end:])

    def decode(self, ref: BlobRef, schema: Schema, out: Tensor) -> Blob:
        """Decode weights or an update into `out`, one vector; returns the blob. Raises PeerError if it is invalid."""
        blob, which = self.read(ref), codec_of(ref)
        which.decode_into(which.open(blob.header[PREFIX:], schema, blob.data.nbytes), blob.data, out)
        return blob

    def damaged(self) -> list[str]:
        """Return the names of the files that do not have the digest by which they are named."""
        with disk_errors(self.path):
            files = sorted(self.path.iterdir()) if self.path.is_dir() else []
            return [f.name for f in files if not f.stat().st_size or blob_digest(self.data(f.name)) != f.name]

    def keep_only(self, digests: Collection[str]) -> None:
        """Remove all other blobs. Whoever has mapped one can go on reading it."""
        with disk_errors(self.path):
            for file in self.path.iterdir():
                if file.name not in digests and not file.name.startswith("."):
                    file.unlink(missing_ok=True)

    def share(self, digests: Iterable[str], other: "BlobFolder") -> None:
        """Give blobs to another folder, without a copy if the file system has links."""
        with disk_errors(other.path):
            for digest in set(digests):
                try:
                    os.link(self.path / digest, other.path / digest)
                except OSError:
                    shutil.copyfile(self.path / digest, other.path / digest)


# --- handover ---

CHECKPOINT_ROUNDS = 32  # most rounds between two checkpoints; rounding errors add up meanwhile
VELOCITY = "outer.velocity"  # among the optimizer's tensors, while the run streams
_TRAFFIC = 8  # rounds of this many times its size make a checkpoint due; evidence holds the rounds since the last one
_PATIENCE = 3  # a trail is given up at this multiple of its usual length, or a leader could fill the disk


def is_due(rounds: int, size: int, checkpoint: CheckpointStatement) -> bool:
    """Whether followers should get a new checkpoint after `checkpoint` and further `rounds` with `size` bytes."""
    return rounds >= CHECKPOINT_ROUNDS or size >= _TRAFFIC * sum(ref.length for ref in set(blobs_of(checkpoint)))


def blobs_of(checkpoint: CheckpointStatement) -> Iterator[BlobRef]:
    """Yield the blobs that a checkpoint names."""
    yield from filter(None, (checkpoint.broadcast, checkpoint.weights, checkpoint.average))
    yield from checkpoint.optimizer.values()


@one_at_a_time()
def write_state(
    training: Training,
    folder: BlobFolder,
    run: RunStatement,
    *,
    run_digest: Digest,
    number: int,
    statement: Digest | None,
    tokens: int,
    broadcast: StateBlob | None,
) -> CheckpointStatement:
    """Write the state after round `number`, whose statement has the digest `statement`.

    `broadcast`: the complete weights that miners get, if their codec is lossy.
    """
    schema, optimizer = training.weights.schema, training.optimizer
    exact = broadcast or training.versions.complete(codec.get("fp32", "state"))
    moments = {name: each.float().reshape(-1) for name, each in optimizer.tensors().items()}
    moments |= {VELOCITY: training.optimizer.velocity.flat} if training.optimizer.velocity else {}
    return CheckpointStatement(
        run_id=run.run_id,
        round=number,
        sender=run.sender,
        run=run_digest,
        statement=statement,
        model=training.versions.digest(),
        tokens=tokens,
        steps=optimizer.steps,
        broadcast=folder.add(Blob(exact.ref, *exact.parts)),
        weights=folder.add_values(schema, training.weights.flat),
        average=folder.add_values(schema, training.average.flat) if training.average else None,
        optimizer={name: folder.add_values(_vector(values), values) for name, values in moments.items()},
    )


def load_state(training: Training, folder: BlobFolder, checkpoint: CheckpointStatement, spare: FlatState) -> None:
    """Replace the weights and the optimizer's state; `spare` is overwritten. Raises PeerError for an invalid one."""
    schema = training.weights.schema
    load_moments(training, folder, checkpoint)
    if VELOCITY in checkpoint.optimizer:
        training.stream_from(load_velocity(folder, checkpoint, training.optimizer.velocity or spare.empty_like()))
    else:
        training.optimizer.velocity = None
        training.follow(None)
    if training.average:
        folder.decode(checkpoint.average or checkpoint.weights, schema, training.average.flat)
    folder.decode(checkpoint.weights, schema, training.weights.flat)
    blob = folder.decode(checkpoint.broadcast, schema, spare.flat)
    if training.versions.digest_of(spare) != checkpoint.model or checkpoint.broadcast.base is not None:
        raise ProtocolError(f"the weights of the checkpoint after round {checkpoint.round} have another digest")
    training.versions.adopt(spare, as_state_blob(blob), Digest(checkpoint.model))


def load_moments(training: Training, folder: BlobFolder, checkpoint: CheckpointStatement) -> None:
    """Replace the optimizer's state. Raises PeerError if the checkpoint is of another optimizer."""
    tensors = training.optimizer.tensors()
    if tensors.keys() != checkpoint.optimizer.keys() - {VELOCITY}:
        raise ProtocolError(f"the checkpoint after round {checkpoint.round} is of another optimizer")
    for name, tensor in tensors.items():
        values = torch.empty(tensor.numel())
        folder.decode(checkpoint.optimizer[name], _vector(values), values)
        tensor.copy_(values.view(tensor.shape))
    training.optimizer.steps = checkpoint.steps


def load_velocity(folder: BlobFolder, checkpoint: CheckpointStatement, out: FlatState) -> FlatState:
    """Write the outer optimizer's momentum to `out`; zeros if there is none. Raises PeerError for an invalid one."""
    out.flat.zero_()
    if VELOCITY in checkpoint.optimizer:
        folder.decode(checkpoint.optimizer[VELOCITY], _vector(out.flat), out.flat)
    return out


def as_state_blob(blob: Blob) -> StateBlob:
    """Return the same blob as `WeightVersions` keeps it."""
    return StateBlob(blob.ref, codec.Payload(blob.header, blob.data))


def _vector(values: Tensor) -> Schema:
    return {"values": (len(values),)}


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
