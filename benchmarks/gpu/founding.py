"""Compare a validator and one miner on the same GPU with `fedgpt2 train`, in pretraining GPT-2 (124M).

    python -m benchmarks.gpu.founding [--seconds 150]

The batch grows during a run of 2.5B tokens. So each program runs three times: with the batch of that run's first token,
of its middle and of its end. The last rounds give the time of a step, without evaluations and checkpoints. Times for
the batches in between are interpolated, and added up over the whole run.

The validator and miner should have 70 % of the tokens a second of `train`. The exit code is 1 if they do not.
"""

import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

import numpy as np

from benchmarks import ROOT
from benchmarks.gpu import ours
from benchmarks.gpu.bench import Bench, bench_parser
from benchmarks.gpu.records import Record, Records, steps_in, training_seconds
from benchmarks.gpu.results import Speed
from benchmarks.gpu.rows import ROWS, Row, tiny
from benchmarks.gpu.table import aligned
from benchmarks.gpu.verdicts import Verdict
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.plan.schedule import round_tokens

_TOKENS = 2_500_000_000
_TRAIN = "train"
_CHECKED = "validator and miner"
_COMMANDS = {
    _TRAIN: ("-m", "fedgpt2", "train"),
    _CHECKED: (str(ROOT / "src" / "validator.py"),),
}
_SHARE = 0.7  # of the tokens a second of `train`
_STEADY_SHARE = 0.15  # of the time of all rounds: the last ones, which give the rate
_STEADY_SECONDS = 30.0  # audits are drawn by chance, so their cost shows only in many rounds
_START_SECONDS = 1800.0  # until the first round; the text is tokenised before it
_PARTS = 1000  # of the run, in each of which the batch counts as constant
_TINY_SHRINKS = 512  # the batches


def scheduled_batches() -> list[int]:
    """Return the default batches of equal parts of the run, in tokens."""
    config = resolve(ValidatorConfig(tokens=_TOKENS))
    return [round_tokens(config, int(before)) for before in np.linspace(0, _TOKENS, _PARTS + 1)]


def whole_rate(samples: Sequence[Speed], batches: Sequence[int]) -> float:
    """Return the tokens a second of a run whose equal parts have these `batches`, from `samples` of growing steps."""
    steps = [each.step for each in samples]
    seconds = [each.step / each.tokens_per_second for each in samples]
    within = np.clip(batches, steps[0], steps[-1])
    return float(1 / np.mean(np.interp(within, steps, seconds) / within))


def verdict(rates: Mapping[str, float]) -> Verdict:
    """Compare the programs' tokens a second over the whole run with the target."""
    share = rates[_CHECKED] / rates[_TRAIN]
    text = f"they have {share:.0%} of the tokens a second of train; the target is {_SHARE:.0%}"
    return Verdict(share >= _SHARE, text)


def measure(bench: Bench, row: Row, program: str, batch: int, seconds: float) -> Speed:
    """Train with a constant `batch` for so many `seconds` after the first round. Raises SystemExit."""
    name = f"founding.{list(_COMMANDS).index(program)}.{batch}"
    constant = {"optimizer.batch": batch, "optimizer.first_batch": batch, "optimizer.critical_batch": 0}
    flags = ours.train_flags(bench, row) | constant | {"tokens": _TOKENS, "run.patience": 0, "dashboard.port": 0}
    with ExitStack() as running:
        miners = []
        if program != _TRAIN:
            (flags["axons"],) = free_ports(1)
            shared = {
                key: flags[key] for key in ("data.source", "data.held_out", "model.preset", "device") if key in flags
            }
            words = [str(ROOT / "src" / "miner.py"), *ours.words_of(shared | {"axon.port": flags["axons"]})]
            miners.append(running.enter_context(ours.start(bench, f"{name}.miner", words)))
        host = running.enter_context(ours.start(bench, name, [*_COMMANDS[program], *ours.words_of(flags)]))
        records = Records(host, bench.out / f"{name}.rounds.jsonl")

        def is_over() -> bool:
            records.look()
            has_enough = bool(records.seconds) and records.seconds[-1] >= records.seconds[0] + seconds
            return has_enough or any(each.has_ended for each in miners)

        host.wait(_START_SECONDS + seconds, is_over)
        for each in (*miners, host):
            if each.has_ended or (each is host and not is_over()):
                raise SystemExit(f"{program} has stopped too soon: {each.error()}")
    return _mean_speed(records.rounds)


def _mean_speed(rounds: Sequence[Record]) -> Speed:
    """Return the mean rate of the last rounds. A steady rate would take a rare audit for a stall, and leave it out."""
    wanted = min(_STEADY_SECONDS, _STEADY_SHARE * sum(map(training_seconds, rounds)))
    seconds = 0.0
    tokens = 0
    steps = 0
    for record in reversed(rounds):
        seconds += training_seconds(record)
        tokens += record["tokens"]
        steps += steps_in(record)
        if seconds >= wanted:
            break
    return Speed(tokens_per_second=tokens / seconds, step=round(tokens / steps))


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and print the table."""
    parser = bench_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=150.0, help="of each sample, enough for the compiler")
    given = parser.parse_args(arguments)
    bench = Bench.of(given)
    row = tiny(ROWS["pretrain"]) if given.tiny else ROWS["pretrain"]
    bench.inputs.make([row])
    batches = [batch // _TINY_SHRINKS if given.tiny else batch for batch in scheduled_batches()]
    sampled = [max(1, batches[part] // row.sequence) * row.sequence for part in (0, _PARTS // 2, _PARTS)]

    lines = [["tokens a second", *(f"batch {batch:,}" for batch in sampled), "whole run"]]
    rates = {}
    for program in _COMMANDS:
        bench.say(f"{program}: training with each of three batches")
        samples = [measure(bench, row, program, batch, given.seconds) for batch in sampled]
        rates[program] = whole_rate(samples, batches)
        lines.append([program, *(f"{each.tokens_per_second:,.0f}" for each in samples), f"{rates[program]:,.0f}"])
    found = verdict(rates)
    print("## A validator and a miner on one card", "", *aligned(lines), "", found, sep="\n")
    return 0 if found.holds else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a time limit also ends the programs
    sys.exit(main())
