"""Decide when the gradients of a model go the fast way, and how large its passes are.

Training begins at once, in the plain way, and a `Trial` begins beside it. After its first stage, gradients come from
`FastPasses`; after its second, these have compiled layers. A fault, in the trial or later, is said once, and training
goes on in the way before.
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
from fedgpt2.model.device.memory import held_memory, release_after, usable_memory
from fedgpt2.model.device.precision import supports_bf16
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Kernels, Network, run_block
from fedgpt2.model.output_head import CHUNK
from fedgpt2.model.packing import Census, Layout
from fedgpt2.setting_fields import Auto
from fedgpt2.training.gradient.fast_passes import FastPasses
from fedgpt2.training.gradient.fast_way_trial import Request, Stage, Trial
from fedgpt2.types import ModelShape

MOST_TRIALS = 3  # per process, so that a validator cannot keep a miner compiling by changing the model
_LARGEST_PASS = 32_768  # tokens; larger ones are no faster
_LOGIT_TOKENS = (256, 8192)  # the fewest and the most whose logits are in a GPU's memory at once
_MEMORY_PART = 4  # graphs keep their activations for good, so these may take only this part of the free memory
_PAYBACK_SECONDS = 20.0  # loading compiled layers stops training for a few seconds, which they win back in this time
_POLL_SECONDS = 0.1

# torch's compiler raises RuntimeError; the next ones come from a missing or broken Triton or C compiler
FAILURES = (RuntimeError, MemoryError, ImportError, OSError, subprocess.SubprocessError)

_NAMES: dict[Stage, str] = {"graphs": "the fast step", "compiled": "torch.compile"}

AddPass = Callable[..., Tensor]
"""Adds the gradient of a pass and returns its loss; it takes `divisor`, `check` and `scale` of `add_gradient`."""


@dataclass
class _Standing:
    """How far the fast way is trusted for a model in a precision."""

    trial: Trial | None  # while it runs
    passed: list[Stage] = field(default_factory=list)
    most: int = _LARGEST_PASS  # tokens of a pass; it falls if memory is short
    began: float = field(default_factory=time.monotonic)
    tokens: int = 0  # computed since then


@dataclass
class _Prepared:
    """The passes of one network."""

    key: tuple[str, Stage, int]  # precision, stage and `_Standing.most`
    passes: FastPasses
    layout: Layout
    kind: tuple[int, bool]  # of the batches that `layout` is for: their length, and whether they have masks
    most: int  # tokens of a pass
    replayed: int  # tokens of the largest pass that is a graph


class FastWay:
    """Runs the trials of one strategy, and keeps its passes."""

    def __init__(self, *, always: bool, grows: bool = False, waits: bool = False) -> None:
        """Begin without a trial.

        `always`: whether the user has asked for it. Short runs then compile too, and an unsuited model is said.
        `grows`: whether a pass may be larger than the micro-batch where memory allows.
        `waits`: whether the first gradient waits for the trial, as a measurement of the speed needs.
        """
        self.always = always
        self.waits = waits
        self._grows = grows
        self._standings: dict[tuple[ModelShape, str], _Standing] = {}
        self._prepared: WeakKeyDictionary[Network, _Prepared] = WeakKeyDictionary()
        self._counted: WeakKeyDictionary[Network, dict[tuple[int, bool], Census]] = WeakKeyDictionary()

    @classmethod
    def build(cls, config: Gradient, device: torch.device) -> "FastWay | None":
        """Return None if `--gradient.compile` wants the plain way on `device`. Raises UsageError."""
        setting = config.compile
        if setting not in ("auto", "on", "off"):
            raise UsageError(f"--gradient.compile {setting}: one of auto, on, off")
        wanted = setting == "on" or (setting == "auto" and device.type == "cuda")
        return cls(always=setting == "on", grows=isinstance(config.micro_batch, Auto)) if wanted else None

    @classmethod
    def trusting(cls, shape: ModelShape, precision: str, stage: Stage) -> "FastWay":
        """Return a way on which a model has passed `stage`; the trial itself computes with it."""
        way = cls(always=True)
        way._standings[shape, precision] = _Standing(None, [stage])
        return way

    def is_open(
        self, model: Network, batch: Batch, precision: str, say: Callable[[str], None], tokens_left: float = math.inf
    ) -> bool:
        """Whether `batch` goes the fast way. Until then, each call starts the trial or looks at its results.

        `say` prints a line for the operator, unless it has printed that before.
        `tokens_left`: until the end of the run.
        """
        if cause := _why_unsuited(model, precision):
            if self.always:
                say(f"the fast step is not used: {cause}")
            return False
        key = model.shape, precision
        if key not in self._standings:
            if len(self._standings) == MOST_TRIALS:
                say(f"the fast step has had {MOST_TRIALS} trials; further models are computed without it")
                return False
            self._standings[key] = _Standing(_start(model, batch, precision, say))
        standing = self._standings[key]
        standing.tokens += batch.n_tokens
        self._follow_trial(standing, say, tokens_left * (time.monotonic() - standing.began) / standing.tokens)
        if standing.trial and not standing.passed:
            self._census(model, _by_length(batch)[0])
        return bool(standing.passed)

    def _follow_trial(self, standing: _Standing, say: Callable[[str], None], seconds_left: float) -> None:
        """Note the stages that have ended. End the trial if the rest of the run is too short to gain from it."""
        while standing.trial:
            stage: Stage = "compiled" if standing.passed else "graphs"
            if stage == "compiled" and seconds_left < _PAYBACK_SECONDS and not self.always:
                standing.trial = None
            elif verdict := standing.trial.verdict(stage):
                say(f"{_NAMES[stage]} is not used: {verdict.fault}" if verdict.fault else f"{_NAMES[stage]} is used")
                standing.passed += [] if verdict.fault else [stage]
                if verdict.fault or stage == "compiled":
                    standing.trial = None
            elif self.waits:
                time.sleep(_POLL_SECONDS)
            else:
                return

    def passes(self, model: Network, batch: Batch, grads: FlatState, precision: str, most: int) -> list[AddPass]:
        """Return the passes over a batch for which the way `is_open`. `most`: the tokens of a plain micro-batch."""
        standing = self._standings[model.shape, precision]
        key = precision, standing.passed[-1], standing.most
        usual, *long = _by_length(batch)
        kind = usual.seq_len, usual.is_masked
        prepared = self._prepared.get(model)
        if prepared is None or (prepared.key, prepared.kind) != (key, kind):
            del prepared
            self._prepared.pop(model, None)  # its graphs hold memory
            prepared = self._prepared[model] = self._prepare(model, usual, key, most)

        add = partial(prepared.passes.add, model, grads=grads)
        packs = prepared.layout.packs(usual)
        passes: list[AddPass] = [partial(add, pack, replayed=pack.shape.tokens <= prepared.replayed) for pack in packs]
        for sequence in long:  # too rare for graphs
            layout = Layout.fitting(Census().add(sequence), sequence.seq_len, sequence.seq_len, is_masked=True)
            passes += [partial(add, pack, replayed=False) for pack in layout.packs(sequence)]
        return passes

    def failed(self, error: Exception, model: Network, precision: str, say: Callable[[str], None]) -> None:
        """Go on with smaller passes after a lack of memory, and otherwise in the way before the present one."""
        standing = self._standings[model.shape, precision]
        prepared = self._prepared.pop(model, None)
        most, least = (prepared.most, prepared.layout.longest) if prepared else (0, 0)
        del prepared
        release_after(error, model.device)
        if out_of_memory(error) and most > least:
            standing.most = most // 2
            say(f"{model.device} is out of memory: passes of the fast step halved to {max(least, most // 2):,} tokens")
        else:
            standing.trial = None
            say(f"{_NAMES[standing.passed.pop()]} is no longer used: {first_line(error)}")

    def _prepare(self, model: Network, batch: Batch, key: tuple[str, Stage, int], most: int) -> _Prepared:
        precision, stage, limit = key
        replayed = 0
        logit_tokens = CHUNK[torch.float32]
        if model.device.type == "cuda":
            spare = (usable_memory(model.device) - held_memory(model.device)) // _MEMORY_PART
            replayed = spare // model.shape.spec().activation_bytes
            if self._grows:
                most = max(most, min(replayed, _LARGEST_PASS) // batch.seq_len * batch.seq_len)
            fitting = spare // (_MEMORY_PART * torch.float32.itemsize * model.shape.vocab_size)
            logit_tokens = min(max(fitting // 256 * 256, _LOGIT_TOKENS[0]), _LOGIT_TOKENS[1])
        most = min(most, limit)
        passes = FastPasses(precision, kernels_of(stage), logit_tokens)
        layout = Layout.fitting(self._census(model, batch), batch.seq_len, most, is_masked=batch.is_masked)
        return _Prepared(key, passes, layout, (batch.seq_len, batch.is_masked), most, replayed)

    def _census(self, model: Network, batch: Batch) -> Census:
        """Count a batch without long sequences, and return the sums over all that were like it."""
        census = self._counted.setdefault(model, {}).setdefault((batch.seq_len, batch.is_masked), Census())
        return census.add(batch)


def kernels_of(stage: Stage) -> Kernels:
    """Return the kernels of a stage."""
    if stage == "graphs":
        return Kernels(run_block, None)
    from fedgpt2.model.compiling import compiled_kernels

    return compiled_kernels()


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
    return ""


def _start(model: Network, batch: Batch, precision: str, say: Callable[[str], None]) -> Trial | None:
    say("trying CUDA graphs and torch.compile in the background (--gradient.compile off skips that)")
    try:
        return Trial(Request(model.shape, precision, batch.usual_len, str(model.device), torch.get_num_threads()))
    except OSError as error:
        say(f"the fast step is not used: {type(error).__name__}: {first_line(error)}")
        return None
