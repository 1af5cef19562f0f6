"""Compute the loss of model weights on windows of text, and the gradient of this loss. All calls block the thread.

Letters: d parameters.
"""

import logging
import math
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from functools import partial
from itertools import takewhile

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config import Gradient
from fedgpt2.errors import SetupError, printable
from fedgpt2.event_loop import Stop, Stopped
from fedgpt2.model.device.precision import native_precision
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.generation import generate
from fedgpt2.model.gradient_factors import Factors, token_factors
from fedgpt2.model.inference_pass_size import in_large_passes
from fedgpt2.model.loss import L, mean_loss, part_losses, part_sizes, without_overflow
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.output_head import Check
from fedgpt2.model.precision_check import CHECKED, forgetting, measure_precision
from fedgpt2.model.pretrained.tokenizer import added_ids
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.memory_table import gradient_bytes, logits_bytes
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.types import ModelShape
from fedgpt2.validator.step.device_memory import LOSS_TOKENS, free_bytes, working_bytes

_LOGGER = logging.getLogger(__name__)

_CPU_VALUES = 1 << 19  # on a CPU, the most of `LOSS_TOKENS` times the width; more would only take memory
_SAMPLE_TOKENS = 40
_QUESTION_CHARACTERS = 200  # of the end of a question that a sample shows
_GRADIENT_TOKENS = 1024  # tokens per forward and backward pass for which the estimates of memory allow


class Evaluation:
    """Computes the loss of the broadcast weights (those that miners receive), and loss and gradient of any weights."""

    next_sample = -math.inf  # when a direct round can afford the next text, by the monotonic clock

    def __init__(
        self,
        versions: WeightVersions,
        shape: ModelShape,
        loss_precision: str = "fp32",
        least_cosine: float = CHECKED,
        gpu: torch.device | None = None,
    ) -> None:
        """Losses are computed in `loss_precision` if `measure_precision` finds the `least_cosine` for it.

        `gpu`: computes losses and gradients although the weights are on the host; they are copied there for each.
        """
        self._suiting = partial(measure_precision, least=least_cosine)
        self.loss_precision = loss_precision
        self._measuring = threading.Lock()  # the loss gate of an abandoned round goes on in its thread
        self.precision: str | None = None  # of `gradient`, bf16 or fp32; None until its first call chooses the faster
        self._has_warned = False
        self._versions = versions
        self._is_lean = gpu is not None
        self._model = build_network(shape, versions.on_device().to(gpu or versions.weights.device))
        self._on_host: Network | None = None
        # `gradient` overwrites this buffer, and so do `Training.trial` and `Training.step`. It and the memory for
        # logits are allocated before the first forward pass. Later they would occupy memory that was freed for a
        # while, so that the next temporary values would need new memory.
        self.scratch = versions.weights.empty_like()
        self._model.scores(torch.float32)

    @one_at_a_time()
    def loss(self, windows: BatchLike, stop: Stop | None = None) -> float:
        """Compute the loss of the broadcast weights on `windows`, in nats per token.

        Raises Stopped soon after `stop` is set, and SetupError if the loss is not finite: training has then diverged.
        """
        loss = self.loss_of(self._versions.on_device(), windows, stop)
        if not math.isfinite(loss):
            raise diverged(f"the loss is {loss}")
        return loss

    @one_at_a_time()
    def loss_of(self, weights: FlatState, windows: BatchLike, stop: Stop | None = None) -> float:
        """Compute the loss of `weights`, which must be on the optimizer's device. It may be NaN or infinite."""
        batch = Batch.of(windows)
        with self._measuring:
            model = self._with(weights)
            measure = partial(mean_loss, model, batch, check=_check_of(stop))
            return _measured(measure, model, batch, self._suiting(model, batch, self.loss_precision).precision)

    @one_at_a_time()
    def parts_of(self, weights: FlatState, batch: Batch, stop: Stop | None = None) -> tuple[float, ...]:
        """Compute the terms of `loss_of` for the parts of `part_sizes`."""
        with self._measuring:
            model = self._with(weights)
            sizes = part_sizes(batch)
            measure = partial(part_losses, model, batch, sizes, check=_check_of(stop))
            return tuple(_measured(measure, model, batch, self._suiting(model, batch, self.loss_precision).precision))

    def precision_of_losses(self, batch: Batch) -> str:
        """Return `loss_precision`, or the finer one that the broadcast weights need."""
        with self._measuring:
            return self._suiting(self._with(self._versions.on_device()), batch, self.loss_precision).precision

    @one_at_a_time()
    def sample(self, tokenizer: Tokenizer, held_out: Batch | None = None) -> str:
        """Return a short text that the broadcast weights write; the random draws are the same each time.

        If the sequences `held_out` are conversations, the text is their first question and the model's answer.
        """
        model = self._with(self._versions.on_device())
        draws = torch.Generator().manual_seed(0)
        question, answer = _first_exchange(held_out)
        # a template closes the turn with one of its special tokens
        special = {token for text, token in added_ids(tokenizer).items() if text.strip()}
        ends = {tokenizer.end_of_text, *[token for token in answer if token in special][-1:]}
        prompt = torch.tensor(question or [tokenizer.end_of_text])
        tokens = generate(model, prompt, _SAMPLE_TOKENS, temperature=0.7, top_k=50, generator=draws)
        written = tokenizer.decode(takewhile(lambda token: token not in ends, tokens)).decode(errors="replace")
        asked = tokenizer.decode(token for token in question if token not in special).decode(errors="replace")
        if len(asked) > _QUESTION_CHARACTERS:
            asked = "…" + asked[-_QUESTION_CHARACTERS:]
        return printable(" ".join(f"{asked} {written}".split()))

    def gradient(self, weights: FlatState, windows: BatchLike) -> Tensor:
        """Compute the gradient of the mean loss of `weights` on `windows`; fp32 [d], where the weights are.

        The result is in the buffer `scratch`, so the next call overwrites it. Raises SetupError if it is not finite.
        """
        gradient = self.gradient_of(weights, windows)
        if not math.isfinite(self.scratch.norm()):
            raise diverged("the scoring gradient is not finite")
        return gradient

    def gradient_of(self, weights: FlatState, windows: BatchLike) -> Tensor:
        """Like `gradient`, but the result may hold NaN or Inf."""
        self.precision = self.precision or native_precision(self._model.device)
        batch = Batch.of(windows)
        with self._measuring:
            model = self._with(weights)
            finding = measure_precision(model, batch, self.precision)
            if finding.notice() and not self._has_warned:
                self._has_warned = True
                _LOGGER.warning("in checks, %s", finding.notice())
            if self._is_lean:
                exact = _in_what_is_left(model, batch.seq_len, finding.precision)
            else:
                exact = Exact(_gradient_windows(model, batch.seq_len), finding.precision)
            exact(model, windows, out=self.scratch, stop=threading.Event())
        return self.scratch.flat

    def factors(
        self, weights: FlatState, windows: BatchLike, chosen: NDArray[np.bool_], names: Sequence[str]
    ) -> dict[str, Factors]:
        """Compute the factors of the gradients of single tokens at `weights`, in fp32; see `token_factors`."""
        spare = 0 if weights.device.type == "cpu" else free_bytes(weights.device) // 2  # a miner may share the GPU
        return token_factors(self.network(weights), windows, chosen, names, spare)

    def forgetting(self) -> AbstractContextManager[None]:
        """Return a context for a miner's weights, so that the precision which they need decides nothing for others."""
        return forgetting(self._model)

    def _with(self, weights: FlatState) -> Network:
        """Return the model of losses and gradients, with `weights` or a copy of them."""
        if not self._is_lean:
            return self.network(weights)
        self._model.weights.copy_(weights)
        return self._model

    def network(self, weights: FlatState) -> Network:
        """Return a model with `weights`. Those of a lean run get their own, as each keeps memory on its device."""
        if weights.device == self._model.device:
            return self._model if self._model.weights is weights else self._model.bind(weights)
        self._on_host = self._on_host or build_network(self._model.shape, weights)
        return self._on_host.bind(weights)


def _check_of(stop: Stop | None) -> Check | None:
    """Return a function that raises Stopped once `stop` is set; the network calls it after each layer."""

    def check() -> None:
        if stop and stop.is_set():
            raise Stopped

    return check if stop else None


def _measured(measure: Callable[..., L], model: Network, batch: Batch, precision: str) -> L:
    """Call `measure` with the `micro_batch` that suits the device, and with a `precision` that does not overflow."""

    def in_passes_of(tokens: int) -> L:
        return without_overflow(partial(measure, micro_batch=max(1, tokens // (batch.seq_len + 1))), precision)

    if model.device.type == "cpu":
        return in_passes_of(min(LOSS_TOKENS, _CPU_VALUES // model.shape.n_embd))
    spare = free_bytes(model.device) - working_bytes(model.shape, batch.seq_len)
    return in_large_passes(in_passes_of, model, batch.seq_len, LOSS_TOKENS, spare)


def _gradient_windows(model: Network, seq_len: int) -> int:
    """Return the sequences in a pass of an audit: on a GPU with memory to spare, as many as in a miner's."""
    least = max(1, _GRADIENT_TOKENS // (seq_len + 1))
    if model.device.type != "cuda" or model.shape.lora:  # a host's passes through a shared base need that memory
        return least
    spare = (free_bytes(model.device) - working_bytes(model.shape, seq_len)) // 3  # the rest would hold a miner
    fitting = spare // (seq_len * model.shape.spec().activation_bytes)
    return max(least, min(fitting, Gradient().micro_batch))


def _in_what_is_left(model: Network, seq_len: int, precision: str) -> Exact:
    """Return the fastest way to a gradient on the host that fits into the free memory of the model's GPU."""
    shape = model.shape
    free = free_bytes(model.device) - logits_bytes(shape) // 2  # the model holds the other half

    def fits(windows: int, *, drains: bool) -> bool:
        gradient = 0 if drains else model.weights.flat.nbytes
        return gradient + gradient_bytes(shape, windows * seq_len, recomputing=drains) <= free

    drains = not fits(1, drains=False)
    windows = Gradient().micro_batch
    while windows > 1 and not fits(windows, drains=drains):
        windows //= 2
    return Exact(windows, precision, drains=drains)


def _first_exchange(batch: Batch | None) -> tuple[list[int], list[int]]:
    """Return the tokens of the first prompt in a batch and of its answer; both are empty if no loss mask marks one."""
    if batch is None or batch.learnt is None:
        return [], []
    for tokens, learnt, positions in zip(batch.tokens, batch.learnt, batch.positions, strict=True):
        first = int(learnt.argmax())
        if first and positions[first - 1]:  # in plain text, only a document's first token is outside the loss
            start = first - 1 - positions[first - 1]
            length = len(list(takewhile(bool, learnt[first:])))
            return tokens[start:first].tolist(), tokens[first : first + length].tolist()
    return [], []


def diverged(what: str) -> SetupError:
    """Return the error that ends a run because of `what`."""
    return SetupError(f"{what}: training has diverged; start a run with a lower --optimizer.lr")
