"""Train the scale model with torchft's streaming DiLoCo on eight processes, for comparison with `speedup.py eight`.

    PYTHONPATH=peers .venv/bin/python -m benchmarks.home_links.speedup_torchft runs/gcide.txt [--steps 20] ...

Text, held-out windows and first weights are those of `speedup.py`; the inner optimizer is the package's Muon. Six
fragments take turns, and each travels for all but one of the `--steps` until the next. They travel in fp32, because
torchft quantises only on a GPU. Times are calculated for the same machines and links, with a ring all-reduce that has
no latency, and with no time for the quorum or the first weights. Prints a line of JSON for results/speedup.jsonl.
"""

import argparse
import json
import math
import os
import threading
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any
from unittest import mock

import torch
import torch.distributed
import torch.multiprocessing
from torch import nn

from benchmarks.home_links.speedup import EMULATION, configured, heading
from benchmarks.home_links.speedup_groups import SCALE, SPEED
from fedgpt2.config import PRESETS, Optimizer
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.tokens import Tokens
from fedgpt2.gradient.strategy import Exact
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.hardware import prepare
from fedgpt2.model.loss import mean_loss
from fedgpt2.model.state import FlatState
from fedgpt2.observe.observer import Observer
from fedgpt2.optim.flat import FlatOptimizer
from fedgpt2.protocol.deal import Deck
from fedgpt2.simulate.program import simulate

PEERS, FRAGMENTS = 8, 6
MODEL = PRESETS["scale"]
_WINDOWS, _WARMUP = 8, 20  # of a peer's step; steps
_EVALUATIONS = 8
_HOST = "127.0.0.1"
_PATIENCE = timedelta(hours=1)  # the processes share the cores


@dataclass(frozen=True)
class Text:
    """What the peers train on, and are measured on."""

    steps: Tokens  # [steps, peers, windows, tokens]
    held_out: Tokens


def read_text(file: str, seed: int, steps: int) -> Text:
    """Return the text that a simulation with this seed assigns, and holds out."""
    config = replace(configured(file, "eight", seed, "1"), rounds=1)
    with mock.patch.object(Corpus, "report_batch", autospec=True, side_effect=Corpus.report_batch) as report:
        simulate(config, Observer())
    corpus, key, count = report.call_args.args
    deal = corpus.deal(Deck(), {0: steps * PEERS * _WINDOWS})
    tokens = corpus.sequences(deal.orders[0]).tokens
    return Text(tokens.reshape(steps, PEERS, _WINDOWS, -1), corpus.report(key, count))


def seconds_of(steps: int, between: int) -> float:
    """Return the time of so many steps, if a fragment leaves after every `between` of them."""
    step = _WINDOWS * MODEL.block_size * SCALE / SPEED
    bits = 2 * (PEERS - 1) / PEERS * 32 * SCALE * MODEL.spec().parameters / FRAGMENTS
    waiting = max(0.0, bits / (EMULATION["emulate.up"] * 1e6) - (between - 1) * step)
    return float(steps * step + steps // between * waiting)


def peer(rank: int, given: argparse.Namespace, text: Text, lighthouse: str, row: dict[str, Any]) -> None:
    """Be one replica. The first one measures the shared weights, and prints the `row` with the results."""
    from torchft import Manager, ProcessGroupGloo
    from torchft.local_sgd import DiLoCo

    prepare("cpu", 1)
    weights = initialise(MODEL, given.seed)
    model, gradient, shared = GPT2(MODEL, weights), weights.empty_like(), weights.clone()
    inner = FlatOptimizer(Optimizer("muon", momentum=0.8, beta2=0.99, weight_decay=given.decay), weights, MODEL.spec())
    fragments = [nn.ParameterList([part]) for part in weights.flat.chunk(FRAGMENTS)]
    store = torch.distributed.TCPStore(_HOST, 0, is_master=True, wait_for_workers=False)
    manager = Manager(
        ProcessGroupGloo(_PATIENCE),
        None,
        None,
        PEERS,
        use_async_quorum=False,
        **dict.fromkeys(("timeout", "quorum_timeout", "connect_timeout"), _PATIENCE),
        rank=0,
        world_size=1,
        store_addr=_HOST,
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=str(rank),
        hostname=_HOST,
        heartbeat_interval=timedelta(seconds=1),
        init_sync=False,
    )
    counter = torch.optim.SGD([torch.zeros(1)])  # DiLoCo counts the steps of a torch optimizer, which ours is not
    outer = [torch.optim.SGD(each.parameters(), given.outer, given.momentum, nesterov=True) for each in fragments]
    for optimizer, own, kept in zip(outer, fragments, shared.flat.chunk(FRAGMENTS), strict=True):
        optimizer.register_step_post_hook(lambda *_, own=own, kept=kept: kept.copy_(own[0].detach()))
    overlap = {"fragment_sync_delay": given.steps - 1, "fragment_update_alpha": given.alpha}
    total, curve = len(text.steps), []
    with DiLoCo(manager, fragments, counter, outer, FRAGMENTS * given.steps, pin_memory=False, **overlap):
        for step, windows in enumerate(text.steps[:, rank], 1):
            Exact(16, "fp32")(model, windows, out=gradient, stop=threading.Event())
            rate = given.lr * min(1.0, step / _WARMUP) * (1 + math.cos(math.pi * (step - 1) / total)) / 2
            inner.clip(gradient)
            inner.prepare(gradient)
            inner.step(rate)
            counter.step()
            if rank == 0 and _EVALUATIONS * step // total > _EVALUATIONS * (step - 1) // total:
                curve.append([round(seconds_of(step, given.steps)), held_out_loss(shared, text)])
    if manager.current_step() != total // given.steps:
        raise SystemExit("an exchange of torchft failed")
    if rank == 0:
        seconds, loss = curve[-1]
        tokens = text.steps[..., 1:].size
        print(json.dumps(row | {"loss": loss, "seconds": seconds, "tokens": tokens, "curve": curve}), flush=True)
    manager.shutdown()


def held_out_loss(weights: FlatState, text: Text) -> float:
    """Return nats per token."""
    return round(mean_loss(GPT2(MODEL, weights), text.held_out, micro_batch=32, precision="fp32"), 4)


def main() -> None:
    """Run and print."""
    from torchft.coordination import LighthouseServer

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tokens", type=float, default=3.7e6, help="rounded to whole passes over the fragments")
    parser.add_argument("--steps", type=int, default=20, help="between two fragments; with 20, nobody waits")
    parser.add_argument("--lr", type=float, default=0.025)
    parser.add_argument("--decay", type=float, default=0.03)
    parser.add_argument("--outer", type=float, default=0.7)
    parser.add_argument("--momentum", type=float, default=0.6, help="outside")
    parser.add_argument("--alpha", type=float, default=0.5, help="share of its own weights that a peer keeps")
    given = parser.parse_args()
    steps = FRAGMENTS * given.steps
    steps *= max(1, round(given.tokens / (steps * PEERS * _WINDOWS * MODEL.block_size)))
    flags = " ".join(f"--{key} {getattr(given, key)}" for key in ("steps", "lr", "decay", "outer", "momentum", "alpha"))
    row, text = heading("torchft", given.seed, flags), read_text(given.text, given.seed, steps)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    lighthouse = LighthouseServer(f"{_HOST}:0", PEERS)
    address = f"http://{_HOST}:{lighthouse.address().rpartition(':')[2]}"
    torch.multiprocessing.spawn(peer, (given, text, address, row), PEERS)  # type: ignore[attr-defined,no-untyped-call]


if __name__ == "__main__":
    main()
