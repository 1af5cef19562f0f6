"""Compare the rows a second of a protected site on one GPU with those of an unprotected site, and of Opacus.

    python -m benchmarks.gpu.protected

Adapters of rank 64 on a model of 135M parameters learn to answer 1,000 short questions. Our sites are the only ones of
their runs, and train for nine epochs. Their rates are those of the run's second half, without evaluations, checkpoints
and stalls, but with the noise, the wire and the host's step. Opacus takes steps with as many rows in one process.

The protected site should have half the rate of the unprotected one, and twice that of Opacus. The exit code is 1 if a
target is missed.
"""

import signal
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace

from benchmarks.gpu import ours, theirs
from benchmarks.gpu.bench import Bench, bench_parser
from benchmarks.gpu.records import Records, training_seconds
from benchmarks.gpu.rivals.order import facts_in
from benchmarks.gpu.rows import ROWS, Row, tiny
from benchmarks.gpu.steady import Piece, steady_rate
from benchmarks.gpu.table import aligned
from benchmarks.gpu.verdicts import Verdict

_ROW = replace(ROWS["lora-135m"], name="site", data="questions", rank=64)
_PROTECTED = "protected site"
_TARGETS = {"unprotected site": 0.5, "Opacus": 2.0}  # the least ratio of the protected site's rate to each
_EPOCHS = 9
_TRAINED_ROWS = {"8": 950, "off": 900}  # by ε; the others are held out
_STEP_ROWS = 158  # in the mean, in a protected run
_OPACUS_STEPS = 6  # for each size of pass
_LONGEST = 3600.0  # seconds of a program


def site_rate(bench: Bench, row: Row, epsilon: str, epochs: int) -> float:
    """Return the rows a second of a whole run's second half. Raises SystemExit."""
    flags = ours.train_flags(bench, row) | {"data.sites": 1, "privacy.epsilon": epsilon, "epochs": epochs}
    del flags["tokens"]
    name = f"site.epsilon-{epsilon}"
    with ours.start(bench, name, ["-m", "fedgpt2", "train", *ours.words_of(flags)]) as program:
        records = Records(program, bench.out / f"{name}.rounds.jsonl")
        program.wait(_LONGEST, records.look)
        records.look()
        if error := program.error():
            raise SystemExit(f"the site with --privacy.epsilon {epsilon} has failed: {error}")
    half = len(records.rounds) // 2
    sizes = [each["tokens"] or 1 for each in records.rounds]  # a protected site tells none, but its rounds are alike
    rows = [epochs * _TRAINED_ROWS[epsilon] * size / sum(sizes) for size in sizes]
    return steady_rate(list(map(Piece, rows, map(training_seconds, records.rounds)))[half:])


def opacus_rate(bench: Bench, row: Row) -> float:
    """Return the rows a second of Opacus. Raises SystemExit."""
    entry = theirs.Entry(row, "opacus", row.rates[0])
    order = replace(theirs.order_for(bench, entry), steps=[_STEP_ROWS] * _OPACUS_STEPS)
    with theirs.start(bench, entry, order, "benchmarks.gpu.rivals.dp_sgd") as program:
        program.wait(_LONGEST)
        if error := program.error():
            raise SystemExit(f"Opacus has failed: {error}")
        return float(facts_in(program.folder)["rows_per_second"])


def verdicts(rates: Mapping[str, float]) -> list[Verdict]:
    """Compare the protected site's rows a second with the others'."""
    found = []
    for name, target in _TARGETS.items():
        ratio = rates[_PROTECTED] / rates[name]
        found.append(Verdict(ratio >= target, f"{ratio:.2f} times the rate of {name}; the target is {target:g}"))
    return found


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and print the table."""
    given = bench_parser(__doc__).parse_args(arguments)
    bench = Bench.of(given)
    row = replace(tiny(_ROW), rank=4) if given.tiny else _ROW
    epochs = 1 if given.tiny else _EPOCHS
    bench.inputs.make([row])
    bench.say("the sites train, one after the other")
    measured = [site_rate(bench, row, "8", epochs), site_rate(bench, row, "off", epochs)]
    bench.say("Opacus trains")
    rates = dict(zip([_PROTECTED, *_TARGETS], [*measured, opacus_rate(bench, row)], strict=True))
    lines = [["program", "rows a second"], *([name, f"{rate:,.0f}"] for name, rate in rates.items())]
    found = verdicts(rates)
    print("## A protected site", "", *aligned(lines), "", *found, sep="\n")
    return 0 if all(each.holds for each in found) else 1


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that a time limit also ends the programs
    sys.exit(main())
