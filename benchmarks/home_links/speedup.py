"""Measure how much sooner miners on home links reach the loss of one machine, on the scale model.

    .venv/bin/python -m benchmarks.data.dictionary runs/gcide.txt
    .venv/bin/python -m benchmarks.home_links.speedup runs/gcide.txt loop --seed 1 [--lr 0.04]
    .venv/bin/python -m benchmarks.home_links.speedup runs/gcide.txt eight --seed 1 --tokens 6.3e6 [--flags FLAGS]

`loop` is one machine in a plain loop, by default on 20 tokens a parameter. A group is `fedgpt2 simulate` with its
defaults, rule, gate and audits. Both begin with `plain_loop.structured_model`, and the loop's code measures both.

Times are those that `--emulate` calculates for GPT-2 small: miners of 110,000 tokens/s on 100/20 Mbit/s and 40 ms, and
a validator with a pause of 0.5 s. `speedup_groups.py` has the groups, and the cost of an optimizer step. Prints a line
of JSON for `speedup_figures.py`.
"""

import argparse
import math
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest import mock

import torch
from msgspec import UNSET
from torch import Tensor
from transformers import PreTrainedModel

import fedgpt2
from benchmarks.home_links import plain_loop
from benchmarks.home_links.speedup_groups import EMULATION, GROUPS, STEP_TOKENS, seconds_alone
from benchmarks.home_links.yardstick import Row, Task, heading, open_task, print_row
from fedgpt2.cli.parsing import parse
from fedgpt2.config import PRESETS, SimulationConfig
from fedgpt2.model.state import FlatState
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.validator.miners.collector import Collector

LINKS = " ".join(f"--{key} {value}" for key, value in EMULATION.items())
TENTHS = 10
BATCH = 4096  # tokens


class Records(Observer):
    """Keeps the rounds, and prints the notices."""

    def __init__(self) -> None:
        self.rounds: list[RoundRecord] = []
        self.tokens = 0

    def round_done(self, record: RoundRecord) -> None:
        self.rounds.append(record)
        self.tokens += record.tokens
        if record.val_loss is not None:
            self.notice(f"round {record.round}: {record.val_loss:.4f} after {self.tokens:,} tokens")

    def notice(self, line: str) -> None:
        print(line, file=sys.stderr, flush=True)


@contextmanager
def taking_turns(seen: Records, tokens: int) -> Iterator[None]:
    """Let eight miners be present, of which one is replaced in the middle of each tenth of the `tokens`."""
    present = Collector.present

    async def eight(self: Collector, at_least: int) -> Sequence[ConnectedMiner]:
        gone = int(TENTHS * seen.tokens / tokens + 0.5)
        return (await present(self, at_least))[gone : gone + 8]

    with mock.patch.object(Collector, "present", eight):
        yield


@contextmanager
def beginning_with(model: PreTrainedModel) -> Iterator[None]:
    """Let new runs begin with the weights of `model`. `--model.init` would choose the defaults of fine-tuning."""
    weights = FlatState(PRESETS["scale"].schema())
    for name, values in weights.views.items():
        values.copy_(model.transformer.state_dict()[name])
    with mock.patch("fedgpt2.validator.step.training.random_weights", return_value=weights):
        yield


def simulated(flags: Sequence[str], seen: Records, validation: Tensor) -> Row:
    """Run `fedgpt2 simulate`, and return the losses of its last weights, its calculated time and what it exchanged."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        config = parse(SimulationConfig(), [*flags, "--run.threads", "1", "--run.dir", str(folder / "run")], prog="")
        simulate(config, seen)
        fedgpt2.export(folder / "run", folder / "model")
        losses = plain_loop.losses(plain_loop.load(folder / "model"), validation)
    seconds = sum(config.emulate.pause + max(each.seconds for each in record.miners) for record in seen.rounds)
    return losses | {"seconds": round(seconds)} | described(seen.rounds)


def described(rounds: Sequence[RoundRecord]) -> Row:
    """Return what the rounds of a run have exchanged, and the least share of its tokens that a miner was credited."""
    answers = [miner for record in rounds for miner in record.miners if miner.admitted]
    streams = [each.plan.streaming for each in rounds if each.plan and each.plan.streaming]
    assigned = Counter[str]()
    for miner in answers:
        assigned[miner.hotkey] += miner.tokens
    credited = {miner.hotkey: (miner.verified_tokens or 0) / assigned[miner.hotkey] for miner in answers}
    return {
        "tokens": sum(record.tokens for record in rounds),
        "rounds": len(rounds),
        "exchanges": Counter(f"{each.fragments}x{each.answer_bits}/{each.update_bits}" for each in streams),
        "duplex_rounds": sum(each.patience is not UNSET for each in streams),
        "steps": Counter(each.steps for each in streams),
        "reduced_steps": Counter(each.reason for each in rounds if each.reason),
        "answers": len(answers),
        "answers_without_weight": sum(not miner.weight for miner in answers),
        "credited": round(min(credited.values()), 4),
    }


def flags_of(name: str) -> str:
    """Return the flags of `fedgpt2 simulate` that describe a group's machines."""
    group = GROUPS[name]
    miners = len(group.speeds) + (TENTHS if name == "churn" else 0)
    speeds = " ".join(map(str, group.speeds))
    flags = f"--miners {miners} {LINKS} --emulate.speeds {speeds} --emulate.step_tokens {STEP_TOKENS}"
    if group.at_home:
        flags += " --emulate.host true --emulate.validator_down 100 --emulate.validator_up 20"
    return f"{flags} --emulate.mirror true" if group.mirror else flags


def measure_group(given: argparse.Namespace, task: Task) -> Row:
    """Train a group, and return its results."""
    tokens = round(given.tokens)
    flags = f"--model.preset scale --run.seed {given.seed} --tokens {tokens} {flags_of(given.group)} {given.flags}"
    seen = Records()
    with ExitStack() as stack:
        if not given.usual_weights:
            stack.enter_context(beginning_with(plain_loop.structured_model(task.model, given.seed)))
        if given.group == "churn":
            stack.enter_context(taking_turns(seen, tokens))
        found = simulated(["--data.source", given.text, *flags.split()], seen, task.validation)
    return found | {"usual_weights": given.usual_weights}


def measure_loop(given: argparse.Namespace, task: Task) -> Row:
    """Train in the plain loop, and return its results."""
    tokens = round(given.tokens)
    model = plain_loop.structured_model(task.model, given.seed)
    plain_loop.pretrain(model, task.training, tokens=tokens, batch=BATCH, lr=given.lr)
    seconds = seconds_alone(tokens, steps=math.ceil(tokens / BATCH))
    return plain_loop.losses(model, task.validation) | {"seconds": round(seconds), "tokens": tokens, "lr": given.lr}


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("group", choices=["loop", *GROUPS])
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--tokens", type=float, default=3.7e6)
    parser.add_argument("--lr", type=float, default=0.04, help="of the loop")
    parser.add_argument("--usual_weights", action="store_true", help="begin a group with the product's random weights")
    parser.add_argument("--flags", default="", help="further flags of a group, in one string")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    row = heading(given.group, given.seed, given.flags)
    measure = measure_loop if given.group == "loop" else measure_group
    print_row(row | measure(given, open_task(given.text, {"preset": "scale"})))


if __name__ == "__main__":
    main()
