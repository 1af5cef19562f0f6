"""Run the README's `train` and `join` until Ctrl-C.

The last point of the curve is the real export, at the time when `train` has ended. An earlier point stands for an
earlier Ctrl-C. It has the weights of a checkpoint that the run wrote anyway, and is charged the cost of the real stop.
A stop chooses between the latest weights and their average by the validation loss; all points follow the choice of the
real one. For a streaming group they err on the late side, because they lack the steps that are not sent yet.
"""

import os
import re
import signal
import time
from collections.abc import Sequence
from pathlib import Path

import fedgpt2
from benchmarks.race import RaceError
from benchmarks.race.curves import POINTS, Point
from benchmarks.race.heats import SEED, Contestant, Heat
from benchmarks.race.machines import PATIENCE, POLL_SECONDS, Machine, Program
from benchmarks.race.rivals.recipes import BASE, LORA_RANK
from benchmarks.race.rounds import profile_of, spans_of, stop_cost
from benchmarks.race.table import Run, weights_file
from benchmarks.race.watching import Watcher
from fedgpt2.protocol.round_record import RoundRecord

MODEL_FLAGS = {
    "nano": ("--model.preset", "nano"),
    "small": ("--model.preset", "small"),
    "lora": ("--model.init", BASE, "--lora.rank", str(LORA_RANK)),
}
RUN = Path("host/runs/friends")  # in the folder of a contestant
_GROUP_FLAGS = ("--run.dir", "runs/friends", "--data.share")
_LINK = re.compile(rb"fedgpt2://\S+(?=\s)")
_CONSENT = {"FEDGPT2_BASE__ALLOW": BASE}  # a friend cannot ask the hub whether its cached base is public


def run_ours(heat: Heat, contestant: Contestant, machines: Sequence[Machine], text: Path, folder: Path) -> Run:
    """Train on `text`, and press Ctrl-C when its time is up, unless the run has ended by itself. Raises RaceError."""
    seconds = heat.seconds_of(contestant)
    seed = {} if contestant.seed == SEED else {"FEDGPT2_RUN__SEED": str(contestant.seed)}
    watcher = Watcher(folder / RUN, folder / "checkpoints", seconds / POINTS)
    words = ["fedgpt2", "train", "--data.source", str(text), *MODEL_FLAGS[heat.job], *_GROUP_FLAGS]
    words += ["--validator.share_model"] if heat.job == "lora" else []
    host = Program(machines[0], words, contestant.settings | seed)
    friends = [_join(machine, host) for machine in machines[1:]]

    used = _watch(host, friends, watcher, seconds)
    stopped = host.seconds
    _stop(host, watcher)
    ended = host.seconds

    records = list(fedgpt2.open_run(folder / RUN).records())
    if not records:
        raise RaceError(f"{contestant} has finished no round: see {host.log}")
    workers = {miner.hotkey for record in records for miner in record.miners if miner.admitted}
    if len(workers) < contestant.machines:
        print(f"warning: only {len(workers)} of {contestant.machines} machines have contributed: see {host.log}")
    spans = spans_of(records, watcher.committed, heat.share)
    return Run(
        contestant=contestant,
        curve=_curve(folder, watcher, records, stop_cost(spans, stopped, ended), ended),
        sent_bytes=[machine.network.sent_bytes() for machine in machines],
        used=used,
        stop_seconds=round(ended - stopped, 1),
        profile=profile_of(records, watcher.committed, stopped, heat.share),
    )


def _join(machine: Machine, host: Program) -> Program:
    """Start a friend as soon as the host has printed its link."""
    while not (link := _LINK.search(host.log.read_bytes())):
        if not host.is_running() or host.seconds > PATIENCE:
            raise RaceError(f"the host has printed no link: see {host.log}")
        time.sleep(POLL_SECONDS)
    return Program(machine, ["fedgpt2", "join", link[0].decode(), "--name", machine.home.name], _CONSENT)


def _watch(host: Program, friends: Sequence[Program], watcher: Watcher, seconds: float) -> list[float]:
    """Follow the run for `seconds` or to its end, and return the share of a core that each machine used."""
    used = dict.fromkeys([host, *friends], 0.0)
    while host.is_running() and host.seconds < seconds:
        rounds = len(watcher.committed)
        watcher.note_rounds(host.seconds)
        watcher.note_checkpoint(host.seconds)
        if len(watcher.committed) > rounds:
            used |= {program: program.used_share() for program in used if program.is_running()}
        time.sleep(POLL_SECONDS)
    return list(used.values())


def _stop(host: Program, watcher: Watcher) -> None:
    """Interrupt the host's process group, as a terminal does, and wait for the end of the command."""
    deadline = host.seconds + PATIENCE
    if host.is_running():
        os.killpg(host.process.pid, signal.SIGINT)
    while host.is_running():
        if host.seconds > deadline:
            raise RaceError(f"the host does not stop: see {host.log}")
        watcher.note_rounds(host.seconds)
        time.sleep(POLL_SECONDS)
    watcher.note_rounds(host.seconds)


def _curve(folder: Path, watcher: Watcher, records: Sequence[RoundRecord], cost: float, ended: float) -> list[Point]:
    """Return the points of a run whose stop has `cost` so many seconds, and put their weights where scoring looks."""
    averaged = watcher.has_exported_average()
    (export,) = (folder / RUN / "export").glob("*.safetensors")
    saved = [(kept.seconds + cost, kept.round, kept.weights(averaged=averaged)) for kept in watcher.kept]
    saved.append((ended, len(records), export))
    curve = []
    for index, (seconds, rounds, weights) in enumerate(saved):
        os.link(weights, weights_file(folder, index))
        curve.append(Point(round(seconds, 1), sum(record.progress for record in records[:rounds])))
    watcher.release()
    return curve
