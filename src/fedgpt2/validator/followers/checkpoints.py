"""The leader's training state as blobs: write it, and load it into a follower's `Training`. Blocking.

The histories of the miners stay out: they are projections with the leader's secret key, and could betray it.
"""

from collections.abc import Iterator

import torch
from torch import Tensor

from fedgpt2.errors import ProtocolError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.following import CheckpointStatement, RunStatement
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training import codec
from fedgpt2.training.weights.versions import StateBlob
from fedgpt2.types import Digest, Schema
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.step.training_state import Training

CHECKPOINT_ROUNDS = 32  # most rounds between two checkpoints; rounding errors add up meanwhile
VELOCITY = "outer.velocity"  # among the optimizer's tensors, while the run streams
_TRAFFIC = 8  # rounds of this many times its size make a checkpoint due; evidence holds the rounds since the last one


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
