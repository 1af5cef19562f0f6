"""The validator's training state: weights, optimizer and the aggregate of the round. Blocking.

A checkpoint has up to eight files:

    model.safetensors      the weights that the optimizer updates
    average.safetensors    their average over the last steps, if the learning rate does not decay
    best.safetensors       the weights with the lowest held-out loss, if the run has `--run.patience`
    broadcast.safetensors  the weights that miners have, if they receive changes instead of complete weights
    velocity.safetensors   the outer optimizer's momentum, if the last step was one of streaming local steps
    optimizer.safetensors  the optimizer's state
    history.safetensors    running means of each miner's gradients, see aggregation.history
    state.json             counters, and the digest of the weights that miners have, see `checkpoint_state`
"""

import gc
import math
import threading
from collections.abc import Iterable, Iterator, Mapping, Sequence

import msgspec
import torch
from torch import Tensor

from fedgpt2.batch import BatchLike
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream, streams_after_updates
from fedgpt2.errors import CheckpointError
from fedgpt2.model.device.memory import release_memory
from fedgpt2.model.device.precision import supports_bf16
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import random_weights
from fedgpt2.model.precision_check import CHECKED, UNCHECKED, loss_precision
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.digests import model_digest
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.protocol.streaming import BITS, Fragment
from fedgpt2.run.checkpoint_state import CheckpointState, read_state
from fedgpt2.run.checkpoints import Checkpoint
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.training.algorithms.optimizer_steps import TakenStep, take_steps
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.training.optim.server_optimizer import ServerOptimizer
from fedgpt2.training.optim.weight_average import add_weights
from fedgpt2.training.weights.rounding import round_weights
from fedgpt2.training.weights.versions import StateBlob, WeightVersions
from fedgpt2.types import Digest, Hotkey, Schema
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.audit.measuring import Meter
from fedgpt2.validator.audit.meters import meter_of
from fedgpt2.validator.step.best_weights import BestWeights
from fedgpt2.validator.step.device_memory import Contributions, claim, free_bytes
from fedgpt2.validator.step.device_needs import fitting_buffers, lean_working_bytes
from fedgpt2.validator.step.evaluation import Evaluation
from fedgpt2.validator.step.weights_snapshot import Snapshot, substitute_for


class Training:
    """Weights, aggregate and optimizer state, in buffers on the device that are allocated once.

    `device_needs` has their table, which puts some or all on the host if the device has too little memory.
    Order of use in a round: write the aggregate of the contributions to `aggregate`, then call `prepare`, `trial`
    and `step`. A direct round calls `take_steps`, then `end_steps`.
    """

    def __init__(
        self, config: ValidatorConfig, device: torch.device, start: FlatState | None = None, *, direct: bool = False
    ) -> None:
        """`start`: the weights before the first round; None: random ones.

        `direct`: allocate only what direct rounds need, which is what a plain training loop has.
        """
        self.config = config
        self.is_direct = direct
        shape = config.model.shape
        self._device = device
        held = start.flat.nbytes if start and start.device.type != "cpu" else 0
        free = math.inf if device.type == "cpu" else free_bytes(device, shape) + held
        buffers = fitting_buffers(config, free, direct=direct)
        places = {name: torch.device("cpu") if each.on_host else device for name, each in buffers.items()}
        needed = {name for name, each in buffers.items() if each.size}
        gpu = places.get("weights of a pass")

        weights = (start or random_weights(shape, config.run.seed)).to(places["weights"])
        if start is None and streams_after_updates(config):
            round_weights(weights)  # as random as before, and half the bytes for the first miners
        self.optimizer = ServerOptimizer(config.optimizer, weights, shape.spec(), places["optimizer"], gpu)
        if "direction" in needed:
            self.optimizer.reserve()
        self.average = weights.clone() if "average" in needed else None
        self._plan: PlanRecord | None = None  # of the round in progress
        whole = codec.get(config.codec.state, "state")
        self.versions = WeightVersions(weights, whole, self._update_codec(), compact=may_stream(config))
        precision = loss_precision(shape, device)
        self.evaluation = Evaluation(self.versions, shape, precision, UNCHECKED if direct else CHECKED, gpu)
        self.best = BestWeights(self.versions, self.average, self.evaluation) if "best" in needed else None
        self.aggregate = weights.empty_like() if "aggregate" in needed else self.evaluation.scratch
        meter = Meter if direct else meter_of(config.ranking.rule)
        self.meter = meter(config, weights, self.optimizer)
        # copy of the broadcast weights before the last step; the ranking computes gradients at these weights
        self.before = weights.empty_like() if self.meter.needs_weights else weights
        self.history: History = {}
        self.contributions = Contributions(shape, weights.device, config.data.widest)
        if gpu:  # a miner that shares it takes what it finds
            claim(gpu, lean_working_bytes(config))

    @one_at_a_time()
    def snapshot(self, miners: Iterable[ConnectedMiner] = ()) -> Snapshot:
        """Encode the weights for `miners`, once in each codec, and compute their digest; valid until the next step."""
        state = tuple(Blob(each.ref, *each.parts) for each in self.versions.blobs())
        names = sorted({name for miner in miners if (name := substitute_for(miner, [each.ref for each in state]))})
        others = (self.versions.complete(codec.get(name, "state")) for name in names)
        substitutes = tuple(Blob(each.ref, *each.parts) for each in others)
        brief = tuple(Blob(each.ref, *each.parts) for each in self.versions.brief())
        return Snapshot(self.versions.digest(), state, substitutes, brief)

    @property
    def weights(self) -> FlatState:
        """The weights that the optimizer updates: on the device, or in a lean run on the host."""
        return self.versions.weights

    @one_at_a_time()
    def follow(self, plan: PlanRecord | None) -> None:
        """Take the next step, and send its result, as the `plan` of its round says."""
        self._plan = plan
        self.versions.change_codec(self._update_codec())

    def stream_from(self, velocity: FlatState) -> None:
        """Go on from a state after streaming; call it before the broadcast weights are restored."""
        self.optimizer.velocity = velocity
        self.versions.change_codec(codec.get(Fragment(0, 1, max(BITS)).name, "update"))

    def _update_codec(self) -> codec.Codec | None:
        name = algorithm_of(self.config, self._plan).update_codec(self.config, self._plan)
        return codec.get(name, "update") if name else None

    @one_at_a_time()
    def prepare(self) -> float:
        """Compute the direction of the step from the aggregate, in the round's algorithm.

        Returns the aggregate's norm before any clipping. Raises Refused(non_finite) if it is NaN or infinite.
        """
        return algorithm_of(self.config, self._plan).prepare_step(self.optimizer, self.aggregate, self._plan)

    @one_at_a_time()
    def trial(self, lr: float, windows: BatchLike) -> float:
        """Compute the loss on `windows` that `step(lr)` would lead to; may be NaN or infinite."""
        candidate = self.evaluation.scratch
        self.optimizer.preview(lr, candidate)
        self.versions.send(candidate)
        return self.evaluation.loss_of(candidate, windows)

    @one_at_a_time()
    def keep_start(self) -> None:
        """Before a step, keep what the ranking needs of the state that the miners had."""
        if self.meter.needs_weights:
            self.before.copy_(self.versions.on_device())

    def remember(self, history: History) -> None:
        """After a step, keep the running means of the miners' gradients that its aggregation has returned."""
        self.history = history

    def gradient_before(self, windows: BatchLike) -> Tensor:
        """Compute the gradient on `windows` at the weights that `keep_start` copied; see `Evaluation.gradient`."""
        return self.evaluation.gradient(self.before, windows)

    @one_at_a_time()
    def step(self, lr: float) -> None:
        """Take the optimizer's step."""
        self.move(lr)
        self.versions.advance(self.evaluation.scratch)

    def move(self, lr: float) -> None:
        """Take the step without computing new broadcast weights; a follower adopts those of its leader."""
        self.optimizer.step(lr)
        self._add_to_average()

    def _add_to_average(self) -> None:
        if not self.average:
            return
        # A closing round brings the steps of a whole pass over the fragments, which the average would hardly notice.
        stream = self._plan.streaming if self._plan else None
        span = stream.usual_fragments if stream and stream.is_closing else 1
        add_weights(self.average, self.weights, self.optimizer.steps, sparingly=self.is_direct, span=span)

    def take_steps(
        self,
        batches: Iterable[tuple[BatchLike, float]],
        strategy: Strategy,
        stop: threading.Event,
        tokens_left: float = math.inf,
    ) -> Iterator[TakenStep]:
        """Train `weights` in place, as `steps.take_steps` does. The digest stays the old one until `end_steps`."""
        return take_steps(
            self.evaluation.network(self.weights),
            batches,
            strategy=strategy,
            optimizer=self.optimizer,
            gradient=self.aggregate,
            stop=stop,
            after_step=self._add_to_average,
            tokens_left=tokens_left,
        )

    @one_at_a_time()
    def count_step(self) -> None:
        """Note that the caller has changed `weights` in place of the optimizer, so that their average follows."""
        self.optimizer.steps += 1
        self._add_to_average()

    @one_at_a_time()
    def end_steps(self, *, for_download: bool = False) -> Digest:
        """Make the present weights the run's next version, and return the digest of the version before.

        Afterwards `versions.digest` needs only the host, so it may run during further steps.
        `for_download`: round them to bf16, so that newcomers get half the bytes. Full fine-tuning keeps them exact,
        because its changes can be smaller than that rounding.
        """
        parent = self.versions.digest()
        model = self.config.model
        if for_download and may_stream(self.config) and (model.shape.lora or not model.init):
            round_weights(self.weights)
        self.follow(None)
        self.versions.advance()
        if self.versions.broadcast() is self.weights:  # on a CPU there is no copy to hash later
            self.versions.digest()
        return parent

    @one_at_a_time()
    def capture(self, run_id: str, number: int, attempt: int, *, hashed: bool = True) -> Checkpoint:
        """Return the checkpoint after round `number`. Write it before the next step, which changes its tensors.

        Unless it is `hashed`, the caller must put the digest of the weights into its state, as "model".
        """
        best = self.best if self.best and self.best.state else None
        state = CheckpointState(
            run_id=run_id,
            round=number,
            attempt=attempt,
            model=self.versions.digest() if hashed else Digest("0" * 64),
            updates=tuple(blob.ref for blob in self.versions.kept),
            optimizer_steps=self.optimizer.steps,
            outer_steps=self.optimizer.outer_steps,
            precision=self.evaluation.precision,
            optimizer_precision=self.optimizer.precision,
            best=(best and best.state) or msgspec.UNSET,
        )
        further = {
            "average": self.average,
            "broadcast": self.versions.unsaved(),
            "velocity": self.optimizer.velocity,
            "best": best.weights if best else None,
        }
        return Checkpoint(
            self.weights.views,
            self.optimizer.tensors(),
            msgspec.to_builtins(state),
            {name: each.views for name, each in further.items() if each is not None},
            {str(hotkey): values for hotkey, values in self.history.items()},
        )

    def checkpoint_bytes(self) -> int:
        """Return the size of a checkpoint, without the miners' histories, which are small."""
        vectors = 1 + sum(map(bool, (self.average, self.best, self.optimizer.velocity, self.versions.unsaved())))
        state = self.optimizer.tensors().values()
        return vectors * self.weights.flat.nbytes + sum(tensor.nbytes for tensor in state)

    def schemas(self) -> tuple[Schema, Schema]:
        """Names and shapes of a checkpoint's tensors: those of the model, and those of the optimizer."""
        moments = {name: tuple(tensor.shape) for name, tensor in self.optimizer.tensors().items()}
        return dict(self.weights.schema), moments

    def restore(self, checkpoint: Checkpoint, kept: Sequence[StateBlob] = ()) -> None:
        """Load the state of a checkpoint; `kept`: what was saved with it for `WeightVersions.restore`.

        Raises CheckpointError if its state is damaged, or the weights do not match the stored digest.
        """
        state, broadcast = read_state(checkpoint.state), checkpoint.further.get("broadcast")
        if velocity := checkpoint.further.get("velocity"):
            self.stream_from(_filled(self.weights.empty_like(), velocity))
        by_updates = self.config.codec.sends_updates or velocity
        saved = broadcast if broadcast and not by_updates else checkpoint.model
        for name, view in self.weights.views.items():
            view.copy_(saved[name])
            if self.average:
                self.average.views[name].copy_(checkpoint.further.get("average", checkpoint.model)[name])
        if self.best and state.best is not msgspec.UNSET and "best" in checkpoint.further:
            self.best.restore(state.best, checkpoint.further["best"])
        moments = {name: checkpoint.optimizer[name] for name in self.optimizer.tensors()}
        self.optimizer.load(moments, state.optimizer_steps)
        self.optimizer.outer_steps = state.outer_steps
        self.history = {Hotkey(name): values.clone() for name, values in checkpoint.history.items()}
        self.evaluation.precision = _usable(state.precision, self._device)
        self.optimizer.precision = _usable(state.optimizer_precision, self._device)
        self.versions.restore(broadcast, kept)
        if self.versions.digest() != state.model:
            self._restore_rounded(state.model)

    def _restore_rounded(self, model: Digest) -> None:
        """Continue from the rounded weights that miners have, if the run had a lossy state codec and now has none.

        Their digest `model` tells which codec that was. With updates, the first one makes up for the rounding.
        """
        rounded, lossless = self.evaluation.scratch, not self.versions.codec.relative_error
        for name in codec.names("state") if lossless else ():
            codec.round_trip(codec.get(name, "state"), rounded.schema, rounded.copy_(self.weights).flat)
            if model_digest(rounded.schema, rounded.to("cpu").memory(), threads=2) == model:
                self.versions.restore(rounded.views)
                return
        raise CheckpointError("the checkpoint's weights do not match its state")


def _usable(precision: str | None, device: torch.device) -> str | None:
    """Return a saved precision if `device` has it."""
    usable = precision == "fp32" or (precision == "bf16" and supports_bf16(device))
    return precision if usable else None


def _filled(state: FlatState, tensors: Mapping[str, Tensor]) -> FlatState:
    for name, view in state.views.items():
        view.copy_(tensors[name])
    return state


class Buffers:
    """Holds the `Training`, whose memory is freed for another kind of round, and for the export.

    Whatever outlives a round holds this object, and never the training or one of its tensors.
    """

    def __init__(self, training: Training) -> None:
        self.training = training

    def free(self, device: torch.device) -> None:
        """Drop the training, and return its memory on `device`. Blocking. Nobody else may refer to it."""
        del self.training
        gc.collect()
        release_memory(device)

    def refill(self, training: Training) -> None:
        """Hold the `training` that was built after `free`."""
        self.training = training
