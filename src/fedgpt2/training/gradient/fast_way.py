"""Decide when the gradients of a model go the fast way, and prepare their passes.

Training begins at once: in eager mode, or in the stage that has passed its trial in an earlier run (`Stages`). In the
stage "packed", gradients come from `FastPasses`; in the stage "compiled", these have compiled layers. A fault, in a
trial or later, is said once, and training goes on in the stage before.
"""

import math
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from weakref import WeakKeyDictionary

import numpy as np
import torch
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient
from fedgpt2.errors import UsageError
from fedgpt2.model.device.failures import first_line, out_of_memory
from fedgpt2.model.device.memory import held_memory, release_after, release_memory, usable_memory
from fedgpt2.model.device.precision import supports_bf16
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Kernels, Network, run_block
from fedgpt2.model.output_head import CHUNK
from fedgpt2.model.packing import Census, Layout, Pack
from fedgpt2.model.varlen_attention import why_no_flash_attention
from fedgpt2.setting_fields import Auto
from fedgpt2.training.gradient.fast_passes import FastPasses
from fedgpt2.training.gradient.fast_way_stages import Stages
from fedgpt2.training.gradient.fast_way_trial import Request, Trial
from fedgpt2.training.gradient.pass_sizes import Layouts, up_to
from fedgpt2.training.gradient.tally import Tally
from fedgpt2.types import ModelShape, Stage
from fedgpt2.units import volume

MOST_TRIALS = 3  # per process, so that a validator cannot keep a miner compiling by changing the model
_LARGEST_PASS = 32_768  # tokens; larger ones are no faster
_LOGIT_TOKENS = (256, 8192)  # the fewest and the most whose logits are in a GPU's memory at once
_LOGITS_PART = 16  # of the free memory that they may take

# torch's compiler raises RuntimeError; the next ones come from a missing or broken Triton or C compiler
FAILURES = (RuntimeError, MemoryError, ImportError, OSError, subprocess.SubprocessError)

AddPass = Callable[..., Tensor]
"""Adds the gradient of a pass and returns its loss; it takes `divisor`, `check` and `scale` of `add_gradient`."""

Say = Callable[[str], None]
"""Prints a line for the operator, unless it has printed that before."""


@dataclass
class _Standing:
    """How far the fast way is open to a model in a precision."""

    stages: Stages
    most: int = _LARGEST_PASS  # tokens of a pass; it falls if memory is short, and is 0 if no pass fits
    began: float = field(default_factory=time.monotonic)
    tokens: int = 0  # computed since then


@dataclass
class _Prepared:
    """The passes of one network."""

    key: object  # what they were prepared for
    passes: FastPasses
    layouts: Layouts
    longest: int  # tokens of a sequence
    largest: int = 0  # tokens of the largest pass of the last batch
    is_explained: bool = False  # whether it was said why they are no graphs


class FastWay:
    """Runs the trials of one strategy, and keeps its passes."""

    def __init__(self, *, always: bool, grows: bool = False, waits: bool = False) -> None:
        """Begin without a trial.

        `always`: whether the user has asked for it. Short runs then compile too.
        `grows`: whether a pass may be larger than the micro-batch where memory allows.
        `waits`: whether the first gradient waits for the trials, as a measurement of the speed needs.
        """
        self.always = always
        self.waits = waits
        self._grows = grows
        self._trusted: Stage | None = None
        self._standings: dict[tuple[ModelShape, str], _Standing] = {}
        self._prepared: WeakKeyDictionary[Network, _Prepared] = WeakKeyDictionary()

    @classmethod
    def build(cls, config: Gradient, device: torch.device) -> "FastWay | None":
        """Return None if `--gradient.compile` wants eager mode on `device`. Raises UsageError."""
        setting = config.compile
        if setting not in ("auto", "on", "off"):
            raise UsageError(f"--gradient.compile {setting}: one of auto, on, off")
        wanted = setting == "on" or (setting == "auto" and device.type == "cuda")
        return cls(always=setting == "on", grows=isinstance(config.micro_batch, Auto)) if wanted else None

    @classmethod
    def trusting(cls, stage: Stage) -> "FastWay":
        """Return a way that uses `stage` without a trial, and raises its faults; the trial itself computes with it."""
        way = cls(always=True)
        way._trusted = stage
        return way

    @property
    def is_settled(self) -> bool:
        """Whether all trials are over. Until then, they may be the cause of a lack of memory."""
        return all(each.stages.is_settled for each in self._standings.values())

    @property
    def running(self) -> list[Trial]:
        """The trials that have no verdict yet."""
        return [trial for each in self._standings.values() for trial in each.stages.running]

    def give_way(self) -> bool:
        """End the trials' processes, because the run needs their memory. Returns whether there were any."""
        had_trials = [each.stages.give_way() for each in self._standings.values()]
        return any(had_trials)

    def is_open(
        self, model: Network, batch: Batch, precision: str, say: Say, tokens_left: float, *, recomputing: bool
    ) -> bool:
        """Whether `batch` goes the fast way. Until then, each call starts the trials or looks at their results.

        `tokens_left`: until the end of the run. `recomputing`: whether eager mode would have to, for lack of memory.
        """
        if cause := _why_unsuited(model, precision):
            say(f"the fast step is not used: {cause}")
            return False
        key = model.shape, precision
        if key not in self._standings and not recomputing:
            if len(self._standings) == MOST_TRIALS:
                say(f"the fast step has had {MOST_TRIALS} trials; further models are computed without it")
                return False
            self._standings[key] = _Standing(self._start(model, batch, precision, say))
        if standing := self._standings.get(key):
            standing.tokens += batch.n_tokens
        self._follow_trials(model.device, tokens_left)

        prepared = self._prepared.get(model)
        if recomputing and not (prepared and prepared.passes.largest_graph):  # graphs have their memory already
            if self.is_settled:
                say("the fast step is not used while activations are recomputed")
            return False
        return standing is not None and standing.stages.present != "eager" and standing.most > 0

    def _start(self, model: Network, batch: Batch, precision: str, say: Say) -> Stages:
        request = Request("packed", model.shape, precision, batch.usual_len, str(model.device), torch.get_num_threads())
        stages = Stages(request, say, self._trusted or "eager")
        if not self._trusted:
            stages.start()
        return stages

    def _follow_trials(self, device: torch.device, tokens_left: float) -> None:
        def make_room() -> None:
            self._prepared.clear()
            release_memory(device)

        for standing in (each for each in self._standings.values() if not each.stages.is_settled):
            seconds_left = tokens_left * (time.monotonic() - standing.began) / standing.tokens
            standing.stages.follow(make_room, math.inf if self.always else seconds_left, waits=self.waits)
            if standing.stages.is_settled:
                standing.most = _LARGEST_PASS  # the trials have given their memory back

    def passes(
        self, model: Network, batch: Batch, grads: FlatState, precision: str, plain: int, tally: Tally, say: Say
    ) -> list[AddPass]:
        """Return the passes over a batch for which the way `is_open`. `plain`: the tokens of an eager micro-batch."""
        standing = self._standings[model.shape, precision]
        stage = standing.stages.present
        usual, *long = _by_length(batch)
        key = precision, stage, standing.most, self.is_settled, usual.seq_len, usual.is_masked
        prepared = self._prepared.get(model)
        if prepared is None or prepared.key != key:
            del prepared
            self._prepared.pop(model, None)  # its graphs hold memory
            passes = FastPasses(precision, kernels_of(stage), _logit_tokens(model), partial(tally.add, stage))
            largest = max(plain, _LARGEST_PASS) if self._grows and model.device.type == "cuda" else plain
            most = min(largest, standing.most) // usual.seq_len * usual.seq_len
            layouts = Layouts(usual.seq_len, most, is_masked=usual.is_masked)
            prepared = self._prepared[model] = _Prepared(key, passes, layouts, usual.seq_len)

        packs = self._packs(prepared, model.device, usual, plain, say)
        for sequence in long:  # too rare for graphs
            layout = Layout.fitting(Census().add(sequence), sequence.seq_len, sequence.seq_len, is_masked=True)
            packs += [(pack, False) for pack in layout.packs(sequence)]
        return [partial(prepared.passes.add, model, pack, grads, replayed=replayed) for pack, replayed in packs]

    def _packs(
        self, prepared: _Prepared, device: torch.device, batch: Batch, plain: int, say: Say
    ) -> list[tuple[Pack, bool]]:
        """Divide a batch into passes that graphs have room for, if any; tell of each whether it is to be one."""
        passes = prepared.passes
        layout = prepared.layouts.fitting(batch)
        free = 0
        if device.type == "cuda":
            free = _free_memory(device) + passes.graph_bytes
            sizes = [shape.tokens for shape in layout.shapes]
            layout = up_to(layout, max(passes.largest_graph, passes.peaks.largest_pass(sizes, plain, free)))
        packs = list(layout.packs(batch))
        prepared.largest = largest = max((pack.shape.tokens for pack in packs), default=0)

        def is_replayed(tokens: int) -> bool:
            return tokens <= passes.largest_graph or passes.peaks.fits(tokens, free)

        peak = passes.peaks.measured.get(largest)
        if peak and not is_replayed(largest) and self.is_settled and not prepared.is_explained:
            prepared.is_explained = True
            needs = f"each takes {volume(peak)} of the {volume(free)} that are free"
            say(f"passes of {largest:,} tokens are not replayed as CUDA graphs: {needs}")
        return [(pack, is_replayed(pack.shape.tokens)) for pack in packs]

    def failed(self, error: Exception, model: Network, precision: str, say: Say) -> None:
        """Go on with smaller passes after a lack of memory, and otherwise in the stage before the present one."""
        if self._trusted:
            raise error
        standing = self._standings[model.shape, precision]
        prepared = self._prepared.pop(model, None)
        largest, least = (prepared.largest, prepared.longest) if prepared else (0, 0)
        del prepared
        release_after(error, model.device)
        if not out_of_memory(error):
            standing.stages.fall_back(first_line(error))
        elif largest > least and standing.most > least:
            standing.most = max(least, min(largest, standing.most) // 2)
            say(f"{model.device} is out of memory: passes of the fast step halved to {standing.most:,} tokens")
        else:
            standing.most = 0
            when = "is no longer used" if standing.stages.is_settled else "waits for the end of the trials"
            say(f"the fast step {when}: {model.device} is out of memory")


def kernels_of(stage: Stage) -> Kernels:
    """Return the kernels of a stage."""
    if stage != "compiled":
        return Kernels(run_block, None)
    from fedgpt2.model.compiling import compiled_kernels

    return compiled_kernels()


def _free_memory(device: torch.device) -> int:
    return usable_memory(device) - held_memory(device)


def _logit_tokens(model: Network) -> int:
    if model.device.type != "cuda":
        return CHUNK[torch.float32]
    fitting = _free_memory(model.device) // (_LOGITS_PART * torch.float32.itemsize * model.shape.vocab_size)
    return min(max(fitting // 256 * 256, _LOGIT_TOKENS[0]), _LOGIT_TOKENS[1])


def _by_length(batch: Batch) -> list[Batch]:
    """Return a batch of the usual sequences, which may be empty, and then one for each long sequence."""
    if not batch.usual:
        return [batch]
    is_long = batch.lengths > batch.usual_len
    return [batch[np.flatnonzero(~is_long)], *(batch[[row]] for row in np.flatnonzero(is_long).tolist())]


def _why_unsuited(model: Network, precision: str) -> str:
    if not model.takes_offsets:
        return "it is for GPT-2 and the known types of models, without capped attention or length-dependent rotations"
    device = model.device
    if device.type != "cpu" and not (supports_bf16(device) and precision != "fp32"):
        return "on a GPU, it needs CUDA with compute capability 8.0, and gradients in 16 bits"
    return why_no_flash_attention(model.head_size) if device.type == "cuda" else ""
