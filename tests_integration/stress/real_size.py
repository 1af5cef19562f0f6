"""Check work logs at a GPU's size: one order of the published GPT-2 in `int4`, audited as for 20 rounds.

    .venv/bin/python -m tests_integration.stress.real_size [--model openai-community/gpt2] [--windows 8 64]

Three miners answer the same order with the product's log and codec: an honest one in bf16, one
that computes every second part and repeats it, and one that computes the first half of each window. The product's audit
and ranking then run on these answers for 20 rounds, once for each of three secret keys, in fp32. A gradient that was
recomputed is kept, so 64 windows take 12 GB and about 40 CPU-minutes. Products of bf16 matrices are summed in fp32 and
then rounded, as on a GPU; most CPUs would take far longer otherwise.

It holds if the honest miner is paid in full under each key, and each of the others for at most 0.55 of its tokens.
"""

import argparse
import json
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from statistics import fmean
from typing import Any, NoReturn, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode

from benchmarks.bench.report import commit, hardware
from fedgpt2.batch import Batch
from fedgpt2.config import Model, Ranking
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from fedgpt2.data.token_cache import encode
from fedgpt2.model.device.selection import prepare
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.pretrained.initial_model import initial_weights, sized
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.messages import Assignment, Caps, Order
from fedgpt2.protocol.round_record import Bytes, Evidence, MinerRecord, PhaseSeconds, RoundRecord
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import LogRequest, log_bytes, log_request, read_log, with_log
from fedgpt2.tools.simulate.attacks.false_logs import taking
from fedgpt2.training import codec
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.strategy import Strategy
from fedgpt2.training.gradient.work_log_writer import LogWriter
from fedgpt2.types import Hotkey, ModelShape, WorkId
from fedgpt2.validator.audit.default_meter import audit_round
from fedgpt2.validator.audit.interface import AuditedRound, Findings, Submission
from fedgpt2.validator.audit.log_request import asking_for_log
from fedgpt2.validator.audit.work_logs import usual_chance
from fedgpt2.validator.ranking.table import Table, advance, doubts_in, ranks

CODEC = "int4"
ROUNDS = 20
KEYS = 3
MOST_PAY = 0.55
LARGER = (1 << 16, 1 << 17, 1 << 19, 1 << 22)  # tokens of the orders whose checks are calculated
NOTHING = "0" * 64
Row = dict[str, Any]


class SumsInFp32(TorchDispatchMode):  # type: ignore[no-untyped-call]
    """Multiplies bf16 matrices by the kernels for fp32."""

    def __torch_dispatch__(self, function: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operator."""
        kwargs = dict(kwargs or {})
        is_product = function.overloadpacket in (torch.ops.aten.mm, torch.ops.aten.addmm, torch.ops.aten.bmm)
        if not is_product or args[0].dtype != torch.bfloat16:
            return function(*args, **kwargs)
        out = kwargs.pop("out", None)
        with torch.autocast("cpu", enabled=False):
            product = function.overloadpacket(*(each.float() for each in args), **kwargs)
        return product.bfloat16() if out is None else out.copy_(product)


class Gradients:
    """Computes gradients in fp32, and keeps those of whole windows."""

    def __init__(self, model: Network) -> None:
        self.seconds: list[float] = []  # of each one that is kept
        self._model = model
        self._kept: dict[bytes, Tensor] = {}

    def __call__(self, windows: Batch) -> Tensor:
        """Return the mean gradient, which must not be changed."""
        if (known := self._kept.get(windows.tobytes())) is not None:
            return known
        began = time.process_time()
        out = self._model.weights.empty_like()
        Exact(1, "fp32")(self._model, windows, out=out, stop=threading.Event())
        if windows.seq_len >= self._model.shape.block_size:
            self._kept[windows.tobytes()] = out.flat
            self.seconds.append(time.process_time() - began)
        return out.flat


def main() -> int:
    """Measure and print; 0 if the claim holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", default="openai-community/gpt2")
    parser.add_argument("--windows", type=int, nargs="+", default=[8, 64])
    given = parser.parse_args()
    source = commit()
    prepare("cpu", 1)
    settings = sized(Model(init=given.model))
    model = build_network(settings.shape, initial_weights(settings))
    rows = []
    for windows in given.windows:
        rows.append(measure(model, windows))
        print(json.dumps(rows[-1]), file=sys.stderr)
    cheats = [row[name]["paid"][1] for row in rows for name in ("half_windows", "half_tokens")]
    holds = all(row["honest"]["paid"][0] == 1.0 for row in rows) and max(cheats) <= MOST_PAY
    larger = [calculated(model.shape, tokens) for tokens in LARGER]
    print(json.dumps({"commit": source, "hardware": hardware(), "rows": rows, "larger": larger, "holds": holds}))
    return 0 if holds else 1


def measure(model: Network, windows: int) -> Row:
    """Answer and audit an order of so many windows."""
    order = order_of(model.shape, windows)
    text = read_text(model.shape.block_size, windows)
    true = Gradients(model)
    parts = request_of(order).parts(windows)
    repeated = np.concatenate([text[parts[i - i % 2]] for i in range(len(parts))])
    in_fp32 = taking(lambda gradients, weights, piece: gradients(weights, piece), lambda _weights, piece: true(piece))
    with SumsInFp32():  # type: ignore[no-untyped-call]
        honest, upload = answer("honest", model, order, text, Exact(1, "bf16"))
    half_windows, _ = answer("half_windows", model, order, repeated, in_fp32)
    half_tokens, _ = answer("half_tokens", model, order, text[:, : model.shape.block_size // 2 + 1], in_fp32)
    audited = AuditedRound(
        [honest, half_windows, half_tokens], text.shape[1] - 1, lambda _: Batch(text), unused, true, unused
    )

    began = time.process_time() - sum(true.seconds)
    runs = [[*audit(audited, key)] for key in range(KEYS)]
    besides_gradients = time.process_time() - sum(true.seconds) - began
    checks = sum(len(found.checks) for run in runs for _, found in run)
    check_seconds = 2 * fmean(true.seconds) + besides_gradients / checks
    miners: Row = {each.hotkey: summary(each.hotkey, runs) for each in audited.submissions}
    return {
        "name": f"windows {windows}",
        "tokens": honest.tokens,
        "parts": len(parts),
        "log_share": round(log_bytes(len(parts)) / upload, 4),
        "honest_cost": round(miners["honest"]["checks"] / ROUNDS * check_seconds / len(parts) / fmean(true.seconds), 4),
        **miners,
    }


def order_of(shape: ModelShape, windows: int) -> Order:
    """Return an order that asks for a log."""
    order = Order(
        run_id=NOTHING,
        round=1,
        attempt=0,
        sender="validator",
        receiver="miner",
        parent=NOTHING,
        model=shape,
        state=(),
        assignment=Assignment(manifest=NOTHING, manifest_length=2, slot=0, pages=(0,), windows=((*range(windows),),)),
        answer_codecs=(CODEC,),
        caps=Caps(answer_bytes=0),
        budget_seconds=1.0,
    )
    return asking_for_log(order, shape.block_size)


def request_of(order: Order) -> LogRequest:
    """Return what an order of `order_of` asks of the log."""
    return cast("LogRequest", log_request(order))


def unused(*_: object) -> NoReturn:
    """Stand for what only the audit by traces needs."""
    raise ValueError("every miner has a log")


def read_text(length: int, windows: int) -> Tokens:
    """Return the last windows of the embedded text, [windows, length + 1]."""
    tokens = np.concatenate([encode(each) for each in SampleSource.load().texts[Pool.ASSIGN]])
    return tokens[-windows * (length + 1) :].reshape(windows, -1)


def answer(name: str, model: Network, order: Order, text: Tokens, strategy: Strategy) -> tuple[Submission, int]:
    """Return what the validator decodes of a miner's answer, and its bytes."""
    writer = LogWriter(request_of(order), order.round)
    out = model.weights.empty_like()
    writer.logging(strategy)(model, Batch(text), out=out, stop=threading.Event())
    which = codec.get(CODEC, "gradient")
    body = which.encode(out.schema, out.flat)
    header = with_log(body.header, writer.sketches())
    layout = which.open(header[PREFIX:], out.schema, body.data.nbytes)
    which.decode_into(layout, body.data, out.flat)
    tokens = order.n_windows * model.shape.block_size
    norm = float(out.flat.norm())
    return Submission(Hotkey(name), order, tokens, out.flat, {}, norm, log=read_log(order, header)), body.data.nbytes


def audit(audited: AuditedRound, key: int) -> Iterator[tuple[Table, Findings]]:
    """Yield the ranking and the findings after each round."""
    table = Table()
    for number in range(1, ROUNDS + 1):
        chances = doubts_in(table).chances
        submissions = [replace(each, chance=chances.get(each.hotkey, 1.0)) for each in audited.submissions]
        found = audit_round(replace(audited, submissions=submissions), miners=3, tokens=0, seed=key * ROUNDS + number)
        table, _ = advance(table, record_of(number, submissions, found))
        yield table, found


def record_of(number: int, submissions: Sequence[Submission], found: Findings) -> RoundRecord:
    """Return as much of a round's record as the ranking reads."""
    miners = tuple(
        MinerRecord(
            hotkey=it.hotkey, axon="", slot=0, work_id=WorkId(""), status="admitted", tokens=it.tokens, seconds=0.0
        )
        for it in submissions
    )
    evidence = Evidence(rule=Ranking(rule="verified"), checks=found.checks, effects=dict(found.effects))
    unread: Row = {
        "attempt": 0,
        "parent": "",
        "model": "",
        "train_loss": 0.0,
        "lr": 0.0,
        "rule": "",
        "f": 0,
        "tokens": 0,
    }
    return RoundRecord(
        round=number, applied=True, seconds=PhaseSeconds(), bytes=Bytes(), miners=miners, evidence=evidence, **unread
    )


def summary(name: str, runs: Sequence[Sequence[tuple[Table, Findings]]]) -> Row:
    """Return a miner's mean number of checks, and the least and the most of its other figures."""
    checks = [check for run in runs for _, found in run for check in found.checks if check.hotkey == name]
    lines = [line for run in runs for line in ranks(run[-1][0]) if line.hotkey == name]
    return {
        "checks": round(len(checks) / len(runs), 1),
        "cosine": extremes([check.cosine for check in checks]),
        "alignment": extremes([check.alignment for check in checks]),
        "paid": extremes([line.trusted for line in lines]),
    }


def extremes(values: Sequence[float]) -> list[float]:
    """Return the least and the largest value."""
    return [round(min(values), 3), round(max(values), 3)]


def calculated(shape: ModelShape, tokens: int) -> Row:
    """Return the checks of a miner that is in no doubt, and the share of its tokens that they recompute."""
    order = order_of(shape, tokens // shape.block_size)
    parts = len(request_of(order).parts(order.n_windows))
    _, upload = codec.get(CODEC, "gradient").size_bounds(shape.schema())
    return {
        "tokens": tokens,
        "parts": parts,
        "log_share": round(log_bytes(parts) / upload, 4),
        "chance": usual_chance(parts),
        "cost": round(usual_chance(parts) * 2 / parts, 4),
    }


if __name__ == "__main__":
    sys.exit(main())
