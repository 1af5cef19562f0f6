"""Kill a validator again and again at random instants, and compare its run with one that was not interrupted.

Both runs continue copies of the same run. Each kill is aimed at a random instant of the phase that was hit least so
far. Which phases it really hit, the killed validator has written down.

Orders are planned from measured times, and checkpoints are written by time, so a kill takes several rounds back. No two
runs measure the same times. So the run without kills is given the plan with which the other one first committed each
round; both end alike only if every repeated round had that plan again.
"""

import json
import random
import shutil
import zlib
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import asdict, dataclass
from statistics import median

from fedgpt2.run.ledger.ledger import Ledger
from tests.support.waiting import TIMEOUT

from .federation import Federation, write_corpus
from .program import start_server, wait_until

__all__ = ["Crashes", "crash", "crash_alone"]

PHASES = (
    *("start", "snapshot", "collect", "admit", "rank", "aggregate", "gate", "step"),
    *("evaluate", "updates", "checkpoint", "commit"),  # updates: writing the updates of the weights to the disk
)
OVERLAP = "overlap"  # a round is judged (ranked, evaluated, saved, committed) while the next one has begun
_MOST_BEFORE = {"start": 1, "updates": 2, "checkpoint": 2}  # a kill hits one of the first 4 of a phase, or of so many
_MINERS = 4  # enough for the robust aggregation rule, whose state must survive, too
_FLAGS = (
    *("--codec.update", "int4", "--optimizer.min_lr_factor", 1),  # else the learning rate depends on --rounds
    *("--round.min_miners", _MINERS, "--round.deadline", TIMEOUT, "--run.eval_every", 1),
    *("--data.windows", "auto", "--checkpoint.every", "auto", "--optimizer.batch", 512, "--data.span", 1),
)
# what differs between two runs of the same rounds, in the lines of rounds.jsonl and in state.json
_OTHERWISE = {
    "attempt",
    "seconds",
    "round_trip",
    "bytes",
    "work_id",
    "sent",
    "waited",
    "committed",
    "bytes_down",
    "bytes_up",
}


@dataclass(frozen=True)
class Crashes:
    """What the kills hit, and what they changed."""

    phases: dict[str, int]  # number of kills in each phase; a kill may hit several at once
    rounds: int  # of each run
    repeated: int  # rounds that were committed, taken back by a kill, and committed again
    order_sizes: list[int]  # in tokens
    differences: list[str]


def crash(federation, kills, seed=0, miners=()):
    """Kill the validator `kills` times, let it finish, and compare. `miners`: those that already run; others start."""
    miners = [*miners, *(federation.miner(f"M{number}") for number in range(len(miners), _MINERS))]
    draw, hit = random.Random(seed), Counter()  # noqa: S311
    lengths = _begin(federation, miners)
    for number in range(kills):
        fewest = min(hit[phase] for phase in PHASES)
        phase = draw.choice([phase for phase in PHASES if hit[phase] == fewest])
        count, seconds = draw.randint(1, _MOST_BEFORE.get(phase, 4)), draw.random() * median(lengths[phase])
        killed, events = _watched(federation, miners, f"events-{number}", KILL=f"{phase} {count} {seconds}")
        killed.ended(-9)
        hit.update(_under_way(_read(events)))
        _add_lengths(lengths, _read(events))  # else kills could keep missing a phase that was slow in the first run
    ((last,),) = federation.ledger("SELECT max(round) FROM entries", run="killed")
    _validator(federation, miners, rounds=last + 1, run="killed").ended(seconds=TIMEOUT + 10 * last)
    committed = _committed(federation)
    _give_plans(federation, committed)
    _validator(federation, miners, rounds=last + 1, run="whole").ended(seconds=TIMEOUT + 10 * last)
    sizes = sorted({miner["tokens"] for row in committed for miner in row["miners"]})
    found = {phase: hit[phase] for phase in (*PHASES, OVERLAP)}
    return Crashes(found, last + 1, len(committed) - last - 1, sizes, list(_differences(federation, last + 1)))


def crash_alone(folder, kills, seed):
    """The same outside pytest; returns the fields of `Crashes`."""
    start_server()
    federation = Federation(folder, write_corpus(folder / "corpus.txt"))
    try:
        return asdict(crash(federation, kills, seed))
    finally:
        federation.close()


def _committed(federation):
    """The records of all rounds that the run "killed" has committed, also those that were taken back."""
    bodies = federation.ledger("SELECT body FROM entries WHERE kind = 'round' ORDER BY seq", run="killed")
    return [json.loads(zlib.decompress(body)) for (body,) in bodies]


def _give_plans(federation, committed):
    """Store in the run "whole" the plan of the first record of each round."""
    seq_len = json.loads((federation.folder / "whole" / "manifest.json").read_text())["seq_len"]
    with closing(Ledger(federation.folder / "whole" / "ledger.sqlite")) as ledger:
        for row in reversed(committed):
            windows = {miner["hotkey"]: miner["tokens"] // seq_len for miner in row["miners"]}
            ledger.store_plan(row["round"], json.dumps({"windows": windows, "record": row["plan"]}))


def _validator(federation, miners, **how):
    return federation.validator(miners, *_FLAGS, program="killed_validator:main", **how)


def _watched(federation, miners, events, **environment):
    """Start or continue the run "killed"; returns the validator, and the file to which it writes what it does."""
    file = federation.folder / events
    environment = {"PHASES": str(file), **environment}
    return _validator(federation, miners, rounds=0, run="killed", environment=environment), file


def _begin(federation, miners):
    """Make two copies of a run of a few rounds; returns, for each phase, the seconds that it took each time."""
    validator, events = _watched(federation, miners, "events")
    validator.wait_for("round 2 ")
    wait_until(lambda: "- checkpoint" in events.read_text(), "a checkpoint", [validator])
    validator.interrupt()
    shutil.copytree(federation.folder / "killed", federation.folder / "whole")
    (_, _, started), (_, _, ready), *_ = found = _read(events)
    lengths = defaultdict(list, start=[ready - started])
    _add_lengths(lengths, found)
    return lengths


def _add_lengths(lengths, events):
    """Append the seconds of each phase that has ended to the list of this phase in `lengths`."""
    begun = {}
    for sign, phase, seconds in events:
        if sign == "+":
            begun[phase] = seconds
        else:
            lengths[phase].append(seconds - begun[phase])


def _read(events):
    """The events that a validator wrote: begin or end, phase, seconds."""
    lines = (line.split() for line in events.read_text().splitlines())
    return [(sign, phase, float(seconds)) for sign, phase, seconds in lines]


def _under_way(events):
    """The phases that had begun and not ended."""
    count, begun = Counter(), {}
    for sign, phase, seconds in events:
        count[phase] += 1 if sign == "+" else -1
        if sign == "+":
            begun[phase] = seconds
    found = {phase for phase in count if count[phase]} - ({"start"} if len(count) > 1 else set())
    return found | ({OVERLAP} if "judge" in found and begun["snapshot"] > begun["judge"] else set())


def _differences(federation, last):
    """What differs between the two runs: the first round that does, and files and ranking after the last one."""
    for one, other in zip(federation.rows("whole"), federation.rows("killed"), strict=True):
        if [miner["digest"] for miner in one["miners"]] != [miner["digest"] for miner in other["miners"]]:
            yield f"round {one['round']}: other gradients were admitted, so the runs cannot be compared"
            return
        if names := [name for name in one if _plain({name: one[name]}) != _plain({name: other[name]})]:
            yield f"round {one['round']}: {', '.join(names)}"
            break
    whole, killed = (federation.checkpoint(last, run) for run in ("whole", "killed"))
    if _plain(json.loads((whole / "state.json").read_text())) != _plain(
        json.loads((killed / "state.json").read_text())
    ):
        yield "state.json"
    for file in sorted(whole.glob("*.safetensors")):  # weights, optimizer, what miners have, averages
        if file.read_bytes() != (killed / file.name).read_bytes():
            yield file.name
    ranking = "SELECT value FROM meta WHERE key = 'ranking'"
    if federation.ledger(ranking, run="whole") != federation.ledger(ranking, run="killed"):
        yield "the ranking"


def _plain(value):
    """`value` without what differs between any two runs."""
    if isinstance(value, dict):
        return {name: _plain(each) for name, each in value.items() if name not in _OTHERWISE}
    return [_plain(each) for each in value] if isinstance(value, list) else value
