"""Compare `fedgpt2 train` on one GPU with transformers and peft, compiled or not, with Liger and with Unsloth.

    python -m benchmarks.gpu [ROW ...] [--quick] [--only PROGRAM ...] [--out FOLDER]

The rows are lora-135m, lora-1b, full-135m, lora-8b and pretrain; the default is the first two. Nothing is downloaded:
the models have published shapes and random weights, and the data is made from the installed Python sources.

1. Our command runs with the defaults and a fixed length: first with empty caches, and then with those that it has left.
   The last rounds of each run give its steady rate, its step size and its stage.
2. The bare matrix products of such a step are timed. Each program's rate is also given as a share of theirs.
3. In a trial, the rivals load and compile side by side. Then each has the machine to itself, and times a few steps of
   that size, with padded and with flat batches.
4. The fastest rival does the whole job in its better way, with the step sizes and the tokens of our first run. In
   pretraining, the rival is a compiled loop with AdamW, which does so with each of the learning rates.

BENCH_GPU_UNSLOTH_PYTHON and BENCH_GPU_UNSLOTH_PYTHONPATH give that rival another interpreter or other libraries, and
likewise for the others. The exit code is 1 if a target is missed.
"""

import argparse
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from benchmarks.gpu import ours, theirs
from benchmarks.gpu.bench import Bench, bench_parser
from benchmarks.gpu.rivals.order import FLAT, LIBRARIES, PADDED
from benchmarks.gpu.rows import ROWS, Row, tiny
from benchmarks.gpu.table import page
from benchmarks.gpu.theirs import Entry, Trial
from benchmarks.gpu.verdicts import best_speed, verdicts

_OURS = "ours"
_RIVALS = "rivals"  # all of them
_PRETRAINING_RIVALS = ("compiled", "graphed")


def positive(word: str) -> float:
    """Read a number above 0, such as 2.5, 8k or 100M."""
    factor = {"k": 1e3, "M": 1e6, "B": 1e9}.get(word[-1:], 1)
    number = float(word[:-1] if factor > 1 else word) * factor
    if not 0 < number < float("inf"):
        raise ValueError(word)
    return number


def count(word: str) -> int:
    """Read a whole number above 0."""
    return max(1, round(positive(word)))


def _parser() -> argparse.ArgumentParser:
    parser = bench_parser(__doc__)
    add = parser.add_argument
    add("rows", nargs="*", metavar="ROW", default=list(ROWS)[:2])
    add("--only", nargs="+", choices=[_OURS, _RIVALS, *LIBRARIES], default=[_OURS, _RIVALS], help="what to run")
    add("--quick", action="store_true", help="stop our runs once they have a rate, and leave out step 4")
    add("--all-whole", action="store_true", help="let every rival do the whole job")
    add("--tokens", type=count, help="the length of a run, such as 20M; each row has a default")
    add("--our-tokens", type=count, help="another length for our run, to reach the loss of pretraining sooner")
    add("--seconds", type=positive, help="stop our run after this time; rows of fine-tuning have a default")
    add("--rates", type=positive, nargs="+", help="the rival's learning rates in pretraining")
    add("--steps", type=count, nargs="+", default=[], help="the tokens in a trial's steps; by default, as in ours")
    add("--layouts", nargs="+", choices=[PADDED, FLAT], default=[PADDED, FLAT], help="the batches that a trial tries")
    add("--timed-seconds", type=positive, default=1.5, help="the length of each measurement in steps 2 and 3")
    add("--ready-seconds", type=positive, default=240.0, help="a rival's time to get ready, and for its turn")
    add("--json", action="store_true", help="print JSON in place of the table")
    return parser


def _chosen_row(name: str, given: argparse.Namespace) -> Row:
    row = tiny(ROWS[name]) if given.tiny else ROWS[name]
    rates = tuple(given.rates) if given.rates and not row.shape else row.rates
    return replace(row, tokens=given.tokens or row.tokens, seconds=given.seconds or row.seconds, rates=rates)


def _entries(row: Row, only: Sequence[str]) -> list[Entry]:
    rivals = [name for name in (LIBRARIES if row.shape else _PRETRAINING_RIVALS) if {name, _RIVALS} & {*only}]
    return [Entry(row, rival, rate) for rival in rivals for rate in row.rates]


def _tried(entries: Sequence[Entry]) -> list[Entry]:
    """Return those of a row's entries that have a trial. The learning rates of pretraining are equally fast."""
    return [entry for entry in entries if entry.rate == entry.row.rates[0]]


def _finalists(bench: Bench, entries: Sequence[Entry], *, all_whole: bool) -> list[Entry]:
    """Return those of a row's entries that do the whole job."""
    speeds = {entry.rival: best_speed(bench.result(entry.row, entry.name), None) for entry in _tried(entries)}
    rates = {rival: speed.tokens_per_second for rival, speed in speeds.items() if speed}
    fastest_first = sorted(rates, key=rates.__getitem__, reverse=True)
    return [entry for rival in fastest_first[: None if all_whole else 1] for entry in entries if entry.rival == rival]


def _time_products(bench: Bench, row: Row, given: argparse.Namespace) -> None:
    from benchmarks.gpu.products import bare_speed  # it imports torch, which `--help` does not need

    step = bench.steady_step(row)
    try:
        speed = bare_speed(row, step, bench.inputs.target_share(row), bench.card.device, given.timed_seconds)
    except RuntimeError as error:
        bench.say(f"{row.name}: the bare products have failed, so the table has no shares: {error}")
    else:
        bench.keep_products(row, speed)


def _measure(bench: Bench, rows: Sequence[Row], given: argparse.Namespace) -> None:
    bench.say(f"making the inputs in {bench.work}; logs and results go to {bench.out}")
    bench.inputs.make(rows)
    for row in rows:
        if _OURS in given.only:
            our_row = replace(row, tokens=given.our_tokens or row.tokens)
            ours.train_twice(bench, our_row, is_quick=given.quick and not given.seconds)
        if _OURS in given.only or row.name not in bench.results.products:
            _time_products(bench, row, given)

    entries = {row: _entries(row, given.only) for row in rows}
    tried = [entry for row in rows for entry in _tried(entries[row])]
    trial = Trial(
        steps=given.steps,
        layouts=given.layouts,
        timed_seconds=given.timed_seconds,
        ready_seconds=given.ready_seconds,
        share_of_card=0.7 if given.quick else 0.4,
    )
    theirs.try_out(bench, tried, trial)

    for row in [] if given.quick else rows:
        for entry in _finalists(bench, entries[row], all_whole=given.all_whole):
            bench.say(f"{row.name}: {entry.name} trains")
            bench.keep(row, entry.name, theirs.train(bench, entry))


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and print the table; after a Ctrl-C, that of the programs that have ended."""
    parser = _parser()
    given = parser.parse_args(arguments)
    if unknown := [name for name in given.rows if name not in ROWS]:
        parser.error(f"there is no row {unknown[0]}; choose from {', '.join(ROWS)}")
    bench = Bench.of(given)
    results = bench.results
    is_complete = True
    try:
        _measure(bench, [_chosen_row(name, given) for name in dict.fromkeys(given.rows)], given)
    except KeyboardInterrupt:
        is_complete = False

    found = {name: verdicts(ROWS[name], programs) for name, programs in results.rows.items()}
    if given.json:
        named = {name: [each._asdict() for each in some] for name, some in found.items()}
        print(msgspec.json.encode(msgspec.structs.asdict(results) | {"verdicts": named}).decode())
    else:
        print(page(results), end="")
    return 0 if is_complete and all(each.holds for some in found.values() for each in some) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a time limit also ends the programs
    sys.exit(main())
