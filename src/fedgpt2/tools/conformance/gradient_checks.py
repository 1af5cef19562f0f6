"""Compare the miner's gradients with our own: tokens of the text, each tensor, each codec, the work log."""

import math
import threading
from dataclasses import replace
from itertools import zip_longest

import numpy as np
import torch
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient, Model
from fedgpt2.data.manifest import EPOCHS
from fedgpt2.event_loop import off_loop
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import uniform_weights
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.protocol.deal import Range, Ranges
from fedgpt2.protocol.work_log import log_request, read_log
from fedgpt2.tools.conformance.miner_under_test import MinerUnderTest, Work
from fedgpt2.tools.conformance.report import Report
from fedgpt2.training import codec as codecs
from fedgpt2.training.gradient.registry import build
from fedgpt2.training.gradient.sketch import Sketcher

ERROR = 0.1  # largest relative error of a tensor's gradient; with bf16 arithmetic, it is about 0.01

_PARALLEL = 0.99  # cosine above which only the length of a gradient is wrong
_GRADIENT_MODEL = "tiny"
_SMALLEST = "1x1x1x16"  # one layer, one head, one value per position
_EVERY_WINDOW = 1 << 20  # more windows than a round has
_BUFFERS = 8  # shuffle buffers of an epoch
_SHOWN = 3  # number of wrong tokens that are shown


async def check_tokens(miner: MinerUnderTest, report: Report) -> None:
    """Check the tokens of all windows that a slot has in a round."""
    await _count_tokens(miner, report, "Tokens of the text", "docs/data-scheme.md#tokens")


async def check_epochs(miner: MinerUnderTest, report: Report) -> None:
    """If the miner announces data scheme 4, check the tokens of orders that name ranges of sequences."""
    if not miner.info.reads_scheme(EPOCHS):
        return
    miner.begin_run()
    try:
        await off_loop(miner.orders.divide_text, buffers=_BUFFERS)
        last = _BUFFERS - 1
        size = await off_loop(miner.orders.corpus.epochs.size, last)
        orders = {
            "Sequences of the first shuffle buffer": (Range(0, 0, 24), Range(0, 100, 108)),
            "Sequences at the turn of an epoch": (Range(last, size - 8, size), Range(last + 1, 0, 24)),
        }
        for rule, sequences in orders.items():
            await _count_tokens(miner, report, rule, "spec/data.md#epochs", sequences)
    finally:
        miner.begin_run()


async def _count_tokens(miner: MinerUnderTest, report: Report, rule: str, section: str, sequences: Ranges = ()) -> None:
    """Check which tokens the miner predicts, with weights at which its gradient counts them.

    All weights are 0, except the bias of the last normalisation, which is 1. So the model gives each of the V tokens of
    the vocabulary the same probability, and the gradient of row v of the head is 1 / V - (count of v) / T, where T
    is the number of target tokens. Most tokens do not occur, so the median of these gradients belongs to the count 0.
    """
    shape = Model(_SMALLEST).shape
    work = miner.order(_SMALLEST, uniform_weights(shape), windows=_EVERY_WINDOW, sequences=sequences)
    targets = work.windows[:, 1:].ravel()
    rows = (await miner.gradient(work)).views[shape.spec().head].flatten().double()
    counts = ((1 - rows / rows.median()) * targets.size / len(rows)).numpy()
    expected = np.bincount(targets, minlength=len(rows))
    difference = np.abs(counts - expected)
    wrong = np.flatnonzero(~(difference < 0.5 + 0.01 * expected))
    wrong = wrong[np.argsort(-difference[wrong])]
    names = {v: GPT2_TOKENIZER.decode([v]).decode(errors="replace") for v in wrong[:_SHOWN].tolist()}
    shown = (f"{name!r} {counts[v]:.0f} times, not {expected[v]}" for v, name in names.items())
    whole = f"{targets.size:,} tokens"
    got = f"{len(wrong):,} tokens with another count, such as {', '.join(shown)}" if len(wrong) else whole
    report.add(rule, section, whole, got)


async def check_tensors(miner: MinerUnderTest, report: Report) -> None:
    """Compare the gradient of each tensor with the exact one."""
    work = miner.order(_GRADIENT_MODEL, uneven_weights(_GRADIENT_MODEL), windows=6)
    theirs, ours = await miner.gradient(work), await off_loop(exact_gradient, work)
    for name, view in ours.views.items():
        _add_comparison(report, f"Gradient of {name}", "docs/protocol.md#gradient", view, theirs.views[name])


async def check_codecs(miner: MinerUnderTest, report: Report) -> None:
    """Send weights in each codec that the miner lists in its info, and get gradients in each."""
    states = [name for name in codecs.names("state") if name in miner.info.state_codecs]
    gradients = [name for name in codecs.names("gradient") if name in miner.info.gradient_codecs]
    for state, gradient in zip_longest(states[1:], gradients[1:], fillvalue="fp32"):
        work = miner.order(
            _GRADIENT_MODEL, uneven_weights(_GRADIENT_MODEL), windows=2, state_codec=state, codec=gradient
        )
        theirs, ours = (await miner.gradient(work)).flat, (await off_loop(exact_gradient, work)).flat
        encoded = ours.clone()
        codecs.round_trip(codecs.get(gradient, "gradient"), work.weights.schema, encoded)
        limit = compare(ours, encoded)[0] + ERROR
        error, _ = compare(ours, theirs)
        rule = f"Weights in {state}, gradient in {gradient}"
        expected = f"relative error ≤ {limit:.2g}"
        report.add(rule, "spec/weights.md#codecs", expected, f"{error:.2g}", passed=error <= limit)


async def check_log(miner: MinerUnderTest, report: Report) -> None:
    """If the miner announces a work log, compare each of its sketches; the last part is shorter than the others."""
    if not miner.info.writes_log:
        return
    work = miner.order(_GRADIENT_MODEL, uneven_weights(_GRADIENT_MODEL), windows=5, log=True)
    order = work.issued.order
    request = log_request(order)
    log = read_log(order, (await miner.answer(work)).header)
    if request is None or log is None:
        raise ValueError("the order asks for no log")
    sketcher = Sketcher(request.seed, order.round)
    for number, part in enumerate(request.parts(order.n_windows)):
        gradient = await off_loop(exact_gradient, replace(work, windows=work.windows[part]))
        ours = await off_loop(sketcher, gradient.flat)
        _add_comparison(
            report, f"Sketch of part {number}", "spec/checks.md#work-log", ours, torch.from_numpy(log[number])
        )


def _add_comparison(report: Report, rule: str, section: str, ours: Tensor, theirs: Tensor) -> None:
    error, cosine = compare(ours, theirs)
    passed = error <= ERROR
    got = f"{error:.2g} with cosine {cosine:.4f}{'' if passed else _gradient_cause(ours, theirs)}"
    report.add(rule, section, f"relative error ≤ {ERROR}", got, passed=passed)


def uneven_weights(preset: str) -> FlatState:
    """Return random weights. No tensor has a special value, such as 0, with which a mistake would not show."""
    weights = random_weights(Model(preset).shape, 1)
    weights.flat.add_(torch.randn(weights.flat.shape, generator=torch.Generator().manual_seed(1)), alpha=0.05)
    return weights


def exact_gradient(work: Work) -> FlatState:
    """Return the mean gradient of the windows of `work` at its weights, in fp32. Blocking."""
    gradient = work.weights.empty_like()
    strategy = build(Gradient(precision="fp32"), gradient.device)
    strategy(
        build_network(work.issued.order.model, work.weights), Batch(work.windows), out=gradient, stop=threading.Event()
    )
    return gradient


def compare(ours: Tensor, theirs: Tensor) -> tuple[float, float]:
    """Return relative error and cosine of `theirs`; NaN if it is not finite."""
    a, b = ours.double().flatten(), theirs.double().flatten()
    return float((b - a).norm() / a.norm()), float(a @ b / (a.norm() * b.norm()))


def _gradient_cause(ours: Tensor, theirs: Tensor) -> str:
    """Name the likely cause of a wrong gradient; empty if it is unknown."""
    _, cosine = compare(ours, theirs)
    if abs(cosine) >= _PARALLEL:
        factor = math.copysign(float(theirs.norm() / ours.norm()), cosine)
        return f": multiplied by {factor:.3g}"
    if ours.ndim == 2 and compare(ours, theirs.reshape(ours.shape[::-1]).T)[1] >= _PARALLEL:
        return ": transposed"
    return ""
