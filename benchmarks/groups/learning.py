"""Measure what the real `train` and `join` learn in a group, under a virtual clock.

    .venv/bin/python -m benchmarks.groups.learning short none --seed 1
    .venv/bin/python -m benchmarks.groups.learning ordinary "three equal friends" --seed 1 --factor 1.3

`ordinary` is the run of the named groups in `benchmarks.groups.world`, on --factor times its tokens. `short` is the
scale model on 900,000 tokens of the included speeches. `chat` is LoRA on three epochs of conversations. In all three, a
step takes the host a second. transformers measures the exported weights. With --simulate, `fedgpt2 simulate` stands in
for the real programs, at the same speeds and links. Prints a line of JSON for results/learning.jsonl.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
from tests.world.groups import Group, Library, run_group
from tests.world.hardware import DELAY
from tests.world.machines import ASYMMETRY, HOME

import fedgpt2
from benchmarks.groups.figures import NAMED
from benchmarks.groups.world import FRIENDS, STEPS
from benchmarks.home_links import plain_loop
from benchmarks.home_links.speedup import Records, described, simulated
from benchmarks.home_links.yardstick import FOLDER, Row, heading, open_task, print_row, small_base

GROUPS = {"none": (), **dict(zip(NAMED, FRIENDS, strict=True))}
CONVERSATIONS = 1500

Flags = dict[str, Any]


def conversations(dictionary: Path) -> str:
    """Return a file in which the user names a word of the dictionary, and the assistant begins its entry."""
    file = FOLDER / "entries.jsonl"
    entries = [each for each in dictionary.read_text(encoding="utf-8").split("\n\n") if len(each) > 100]
    lines = []
    for entry in entries[:: len(entries) // CONVERSATIONS]:
        word, rest = entry[:60].split(maxsplit=1)
        turns = [{"role": "user", "content": word}, {"role": "assistant", "content": rest}]
        lines.append(json.dumps({"messages": turns}))
    if not file.exists():
        file.write_text("\n".join(lines), encoding="utf-8")
    return str(file)


def flags_of(given: argparse.Namespace) -> Flags:
    """Return the flags of the host's command."""
    if given.run == "chat":
        flags = {"model.init": str(small_base().resolve()), "lora.rank": plain_loop.RANK, "epochs": 3}
        flags |= {"data.source": conversations(given.dictionary), "run.eval_windows": CONVERSATIONS, "run.patience": 0}
        flags |= {"optimizer.batch": 512, "optimizer.first_batch": 512}
    elif given.run == "short":
        flags = {"model.preset": "scale", "data.source": "sample", "tokens": 900_000, "optimizer.batch": 4096}
    else:
        flags = Library(FOLDER).flags(Group(steps=STEPS))
    if "tokens" in flags:
        flags["tokens"] = round(given.factor * flags["tokens"])
    return flags | {"run.seed": given.seed, "data.share": True}


def validation_of(flags: Flags) -> torch.Tensor:
    """Return the validation sequences of a run on plain text."""
    return open_task(flags["data.source"], {"preset": flags["model.preset"]}).validation


def played(group: Group, flags: Flags) -> Row:
    """Run the real programs. On conversations, the loss is their own last one, on all held-out answers."""
    with tempfile.TemporaryDirectory() as folder:
        outcome = run_group(group, None, folder, flags=flags)
        host = Path(folder, "host")
        rounds = list(fedgpt2.open_run(host).records())
        if group.lora:
            losses = {"loss": round(outcome.loss, 4)}
        else:
            losses = plain_loop.losses(plain_loop.load(host / "exported"), validation_of(flags))
    row = losses | described(rounds)
    answers = [miner for record in rounds for miner in record.miners if miner.admitted]
    of_friends = sum(miner.tokens for miner in answers if miner.hotkey != answers[0].hotkey)
    return row | {
        "seconds": round(row["tokens"] / outcome.speed),
        "friends_share": round(of_friends / row["tokens"], 3),
        "problems": outcome.problems,
    }


def in_simulator(group: Group, flags: Flags) -> Row:
    """Run `fedgpt2 simulate` for a group of equal friends."""
    mbits = group.link * HOME * 8e-6
    links = {"up": mbits, "down": ASYMMETRY * mbits, "validator_up": mbits, "validator_down": ASYMMETRY * mbits}
    emulation = links | {"speed": flags["optimizer.batch"], "delay": 2000 * DELAY, "host": True}
    given = flags | {f"emulate.{key}": value for key, value in emulation.items()} | {"miners": 1 + len(group.friends)}
    words = [word for key, value in given.items() if key != "data.share" for word in (f"--{key}", str(value))]
    return simulated(words, Records(), validation_of(flags))


def main() -> None:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("run", choices=["ordinary", "short", "chat"])
    parser.add_argument("friends", choices=GROUPS)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--factor", type=float, default=1.0)
    parser.add_argument("--link", type=float, default=1.0, help="a factor for all links; 50 is a local network")
    parser.add_argument("--simulate", action="store_true")
    parser.add_argument("--dictionary", type=Path, default="runs/gcide.txt", help="see benchmarks.data.dictionary")
    given = parser.parse_args()
    torch.set_num_threads(1)
    group = Group(GROUPS[given.friends], STEPS, lora=given.run == "chat", seed=given.seed, link=given.link)
    row = heading(given.friends, given.seed, "") | {"run": given.run, "link": given.link, "simulated": given.simulate}
    measure = in_simulator if given.simulate else played
    print_row(row | measure(group, flags_of(given)))


if __name__ == "__main__":
    main()
