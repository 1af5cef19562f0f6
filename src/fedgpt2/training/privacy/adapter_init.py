"""Fit the adapters' frozen first factors to public text, before a protected run. Blocking.

A layer's inputs have a few directions that nearly all tokens share. These would take most of each row's bounded norm,
so the random factor A shrinks them. It is then scaled so that every layer has an equal share of a row's gradient,
whose norm is about 1. That also makes the learning rate the same for all models.
Letters in shapes: n tokens, i inputs of a layer, k main directions.
"""

import random
import re
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial

import torch
from jaxtyping import Float
from torch import Tensor, nn

from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.examples import Example, padded
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sites.record_rows import usable_examples
from fedgpt2.errors import ChatTemplateError
from fedgpt2.model.chat.messages import Chat, Message, SystemMessage
from fedgpt2.model.chat.render import OTHER_TEMPLATE
from fedgpt2.model.device.precision import arithmetic
from fedgpt2.model.device_batch import to_tokens
from fedgpt2.model.lora.adapters import factor_names
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.training.privacy.clipping import squared_norms
from fedgpt2.training.privacy.pass_sizes import full_rows
from fedgpt2.training.privacy.row_gradients import row_gradients

_ROWS = 128
_MEASURED_ROWS = 32  # whose gradients decide the scales
_DOCUMENTS = 800  # of the embedded speeches: the latest, whose language is today's
_DIRECTIONS = 96  # but at most an eighth of a layer's inputs
_FITTING_TOKENS = 1024
_MAX_TOKENS = 4096  # whose inputs are kept; a long system message would multiply them


def public_rows(run: Manifest, tokenizer: Tokenizer, vocab_size: int, system: str = "") -> list[Example]:
    """Return short conversations in the run's template, made of the embedded corpus. Raises ChatTemplateError."""
    text = " ".join(SampleSource.load().texts[Pool.ASSIGN][-_DOCUMENTS:])
    draw = random.Random(0)  # noqa: S311
    sentences = draw.sample([each for each in re.split(r"(?<=[.?!])\s+", text) if 20 < len(each) < 110], 2 * _ROWS)
    chats = []
    for question, other in zip(sentences[:_ROWS], sentences[_ROWS:], strict=True):
        words = other.lower().rstrip(".?!").split()
        answer = " ".join(words[draw.randrange(len(words)) :][: draw.randint(1, 4)])
        chats.append(SystemMessage(system).added_to(Chat([Message("user", question), Message("assistant", answer)])))
    rows = usable_examples(chats, run, tokenizer, seq_len=run.seq_len, vocab_size=vocab_size)
    if not rows:
        raise ChatTemplateError(
            f"no short conversation fits into {run.seq_len:,} tokens, or the chat template fails on them; "
            f"raise --data.seq_len, or {OTHER_TEMPLATE}"
        )
    return rows


def fit_first_factors(model: Network, rows: Sequence[Example], precision: str) -> None:
    """Change the adapters of `model` in place, but not what it computes. `rows`: see `public_rows`.

    Adapters that have been trained keep the directions of their first factors.
    """
    views = model.weights.views
    factors = [factor_names(matrix) for matrix in model.shape.without_lora().spec().names("matrix")]
    untrained = [a for a, b in factors if not views[b].any()]
    for name, inputs in _inputs(model, untrained, rows, precision).items():
        directions, shrinking = _main_directions(inputs.float())
        first = views[name].cpu()
        views[name].copy_(first - (first @ directions * shrinking) @ directions.T)

    shares = _mean_squares(model, rows[:_MEASURED_ROWS], precision) * len(factors)
    for (a, b), share in zip(factors, shares.tolist(), strict=True):
        if 0 < share < torch.inf:
            views[a].div_(share**0.5)
            views[b].mul_(share**0.5)


def _mean_squares(model: Network, rows: Sequence[Example], precision: str) -> Float[Tensor, " tensors"]:
    """Return the mean squared norm of a row's gradient for each of `second_factors`."""
    length = max(map(len, rows)) - 1
    size, recomputing = model.fit(length, full_rows(length, model))
    batches = (padded(rows[first : first + size], length) for first in range(0, len(rows), size))
    squares = [squared_norms(row_gradients(model, batch, precision, recomputing=recomputing)) for batch in batches]
    return torch.cat(squares).mean(0).cpu()


@torch.no_grad()
def _inputs(model: Network, names: Sequence[str], rows: Sequence[Example], precision: str) -> dict[str, Tensor]:
    """Return what each of the first factors `names` reads at the tokens of the `rows`, [n, i], on the CPU."""
    seen: dict[str, list[Tensor]] = {name: [] for name in names}
    length = max(map(len, rows)) - 1
    size = max(1, _FITTING_TOKENS // length)
    stride = -(-sum(map(len, rows)) // _MAX_TOKENS)

    def keep(name: str, places: Tensor, _module: nn.Module, inputs: tuple[Tensor]) -> None:
        seen[name].append(inputs[0].flatten(0, -2).cpu()[places].bfloat16())

    for first in range(0, len(rows) if names else 0, size):
        some = rows[first : first + size]
        is_read = torch.arange(length) < torch.tensor([len(row) - 1 for row in some])[:, None]
        places = is_read.flatten().nonzero().flatten()[::stride]
        with model.turn(), ExitStack() as hooks, arithmetic(model.device, precision):
            for name in names:
                module = model.get_submodule(name.rpartition(".")[0])
                hooks.enter_context(module.register_forward_pre_hook(partial(keep, name, places)))
            model(to_tokens(padded(some, length).tokens[:, :-1], model.device))
    return {name: torch.cat(parts) for name, parts in seen.items()}


def _main_directions(inputs: Float[Tensor, "n i"]) -> tuple[Float[Tensor, "i k"], Float[Tensor, " k"]]:
    """Return the main directions of `inputs`, and the share to take off each, so that it is as strong as the last.

    This is the randomised SVD of Halko, Martinsson and Tropp (2009, https://arxiv.org/abs/0909.4061), as in
    `torch.svd_lowrank`, which takes no generator.
    """
    count = max(1, min(_DIRECTIONS, inputs.shape[1] // 8, len(inputs) // 2))
    basis = torch.randn(inputs.shape[1], count + 8, generator=torch.Generator().manual_seed(0))
    for matrix in (inputs, inputs.T, inputs):
        basis = torch.linalg.qr(matrix @ basis).Q
    _, sizes, directions = torch.linalg.svd(basis.T @ inputs, full_matrices=False)
    return directions[:count].T, (1 - sizes[count - 1] / sizes[:count]).nan_to_num()
