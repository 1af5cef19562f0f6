"""The log-likelihood of continuations, from which benchmarks such as LAMBADA and HellaSwag are computed."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import NamedTuple

import torch
from jaxtyping import Bool, Float, Int
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from fedgpt2.model.inference_pass_size import in_large_passes
from fedgpt2.model.network import Network

_BATCH_TOKENS = 1024  # whose logits are in memory at once, unless one window is longer; also the least of a pass


class Likelihood(NamedTuple):
    """How likely a model finds a continuation."""

    log_probability: float  # nats, summed over its tokens
    greedy: bool  # whether each of its tokens is the most likely one


class _Window(NamedTuple):
    pair: int  # the number of the pair that it is from
    tokens: list[int]  # the model reads all but the last
    scored: int  # how many tokens at its end belong to the continuation


def likelihoods(
    model: Network,
    pairs: Sequence[tuple[Sequence[int], Sequence[int]]],
    progress: Callable[[float], None] = lambda _share: None,
) -> list[Likelihood]:
    """Score each pair of a context (at least one token) and its continuation.

    A context that is too long loses its beginning. A continuation that is too long is scored in parts of `block_size`
    tokens. `progress` gets the share of the work that is done, from 0 to 1.
    """
    windows = [window for i, pair in enumerate(pairs) for window in _windows(i, *pair, model.shape.block_size)]
    longest = max((len(window.tokens) for window in windows), default=0)
    return in_large_passes(partial(_add_up, model, windows, len(pairs), progress), model, longest, _BATCH_TOKENS)


def _add_up(
    model: Network, windows: Sequence[_Window], pairs: int, progress: Callable[[float], None], tokens: int
) -> list[Likelihood]:
    """Score the windows of so many `pairs`, in passes of so many `tokens`."""
    found, done, total = [Likelihood(0.0, True)] * pairs, 0, sum(len(window.tokens) for window in windows)
    for batch in _batches(windows, tokens):
        for window, part in zip(batch, _score(model, batch), strict=True):
            before = found[window.pair]
            found[window.pair] = Likelihood(
                before.log_probability + part.log_probability, before.greedy and part.greedy
            )
            done += len(window.tokens)
        progress(done / total)
    return found


def _windows(pair: int, context: Sequence[int], continuation: Sequence[int], most: int) -> Iterator[_Window]:
    tokens = [*context, *continuation]
    for first in range(len(context), len(tokens), most):
        end = min(first + most, len(tokens))
        yield _Window(pair, tokens[max(0, end - most - 1) : end], end - first)


def _batches(windows: Sequence[_Window], tokens: int) -> Iterator[list[_Window]]:
    """Yield windows of similar lengths, so that little is padded; the longest first, as they need the most memory."""
    ordered, first = sorted(windows, key=lambda window: -len(window.tokens)), 0
    while first < len(ordered):
        count = max(1, tokens // len(ordered[first].tokens))
        yield ordered[first : first + count]
        first += count


@torch.no_grad()
def _score(model: Network, batch: Sequence[_Window]) -> Iterator[Likelihood]:
    """Score the windows. Attention is causal, so padding at their ends changes nothing before it."""
    tokens = pad_sequence([torch.tensor(window.tokens) for window in batch], batch_first=True).to(model.device)
    ends, counts = torch.tensor([[len(window.tokens) - 1, window.scored] for window in batch]).T[:, :, None]
    positions = torch.arange(tokens.shape[1] - 1)
    scored = ((ends - counts <= positions) & (positions < ends)).to(model.device)
    states, targets = model(tokens[:, :-1])[scored], tokens[:, 1:][scored]  # the head only where needed
    chunk = max(_BATCH_TOKENS, tokens.shape[1])
    parts = map(partial(_score_targets, model), torch.split(states, chunk), torch.split(targets, chunk))
    chosen, best = (torch.cat(each).cpu() for each in zip(*parts, strict=True))
    sizes = [window.scored for window in batch]
    for log_probabilities, greedy in zip(torch.split(chosen.double(), sizes), torch.split(best, sizes), strict=True):
        yield Likelihood(float(log_probabilities.sum()), bool(greedy.all()))


def _score_targets(
    model: Network, states: Float[Tensor, "m c"], targets: Int[Tensor, " m"]
) -> tuple[Float[Tensor, " m"], Bool[Tensor, " m"]]:
    """Return the log-probability of each target, and whether it is the most likely token."""
    logits = model.logits(states)
    return logits.gather(1, targets[:, None])[:, 0] - logits.logsumexp(1), logits.argmax(1) == targets
