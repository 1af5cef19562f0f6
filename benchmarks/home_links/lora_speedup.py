"""Measure how much sooner home machines reach the loss of one, with adapters of rank 16.

    python -m benchmarks.home_links.lora_speedup TEXT small loop --lr 5e-3 --seed 1
    python -m benchmarks.home_links.lora_speedup TEXT distilgpt2 4 --factor 1.3 --seed 1

`loop` is one machine with transformers and peft. A number is a group in `fedgpt2 simulate`, with the planner, rule,
gate and audits of a real run, on --factor times the loop's tokens. All its settings are the defaults, except for the
batch: it is scaled down with the run, to four sequences on both sides.

Times are calculated as if the loop's tokens were 20M at 8,000 a second, and the adapters those of Llama-3.2-1B. All
machines have 100/20 Mbit/s and 40 ms, the host too, and there is no mirror. Prints a line of JSON for
`speedup_figures.py`.
"""

import argparse

import torch

from benchmarks.home_links import plain_loop
from benchmarks.home_links.speedup import Records, simulated
from benchmarks.home_links.speedup_groups import LORA_MODEL, LORA_SPEED, LORA_TOKENS
from benchmarks.home_links.yardstick import heading, open_task, print_row, small_base
from fedgpt2.config import Lora, Model
from fedgpt2.model.pretrained.folder import sized

SEQUENCES = 4  # of a step
PAUSE = 0.5  # seconds; the gate's two passes over four sequences of 1,024 tokens, at twice the speed of training
TOKENS = {"small": 307_200, "distilgpt2": 102_400}  # of the loop
VALIDATION_SEQUENCES = {"small": 2048, "distilgpt2": 128}


def group_flags(base: str, machines: int, speed: float) -> str:
    """Return the flags of machines that compute `speed` tokens a second, and whose adapters stand for the real ones."""
    parameters = sized(Model(init=base), Lora(plain_loop.RANK)).shape.spec().parameters
    scale = Model(LORA_MODEL).shape.spec().parameters / parameters
    return (
        f"--miners {machines} --emulate.speed {speed * scale} --emulate.scale {scale} --emulate.pause {PAUSE} "
        "--emulate.down 100 --emulate.up 20 --emulate.delay 40 "
        "--emulate.validator_down 100 --emulate.validator_up 20 --emulate.host true"
    )


def main() -> None:
    """Train and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text")
    parser.add_argument("model", choices=TOKENS)
    parser.add_argument("group", help="loop, or the number of machines")
    parser.add_argument("--factor", type=float, default=1.0)
    parser.add_argument("--lr", type=float, default=5e-3, help="of the loop")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--flags", default="", help="further flags of a group, in one string")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)

    base = str(small_base()) if given.model == "small" else "distilbert/distilgpt2"
    task = open_task(given.text, {"init": base})
    validation = task.validation[:: len(task.validation) // VALIDATION_SEQUENCES[given.model]]
    batch = SEQUENCES * (validation.shape[1] - 1)
    tokens = round(given.factor * TOKENS[given.model])
    speed = LORA_SPEED * TOKENS[given.model] / LORA_TOKENS
    row = heading(given.group, given.seed, given.flags) | {"model": given.model}
    if given.group == "loop":
        torch.manual_seed(given.seed)
        model = plain_loop.with_adapters(plain_loop.load(base), task.training, tokens=tokens, batch=batch, lr=given.lr)
        row |= plain_loop.losses(model, validation)
        row |= {"seconds": round(tokens / speed), "tokens": tokens, "lr": given.lr}
    else:
        flags = (
            f"--lora.rank {plain_loop.RANK} --tokens {tokens} --optimizer.critical_batch {batch} "
            f"--run.seed {given.seed} --run.eval_every 100 {group_flags(base, int(given.group), speed)} {given.flags}"
        )
        row |= simulated(["--model.init", base, "--data.source", given.text, *flags.split()], Records(), validation)
    print_row(row)


if __name__ == "__main__":
    main()
