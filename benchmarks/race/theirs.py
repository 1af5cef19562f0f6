"""Run a rival until its first save after its time is up. It pays for neither evaluations nor a stop."""

import importlib.util
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path

import msgspec

from benchmarks.race import RaceError
from benchmarks.race.curves import POINTS, Point
from benchmarks.race.heats import Contestant, Heat
from benchmarks.race.machines import PATIENCE, POLL_SECONDS, Machine, Program
from benchmarks.race.rivals.arithmetic import MALLOC
from benchmarks.race.rivals.recipes import RECIPES, Recipe, Task
from benchmarks.race.table import Run, weights_file

_VARIABLES = {"GLOO_SOCKET_IFNAME": "eth0", **MALLOC}


def check_installed(heat: Heat) -> None:
    """Raise RaceError if the heat has a rival whose package is missing."""
    rivals = {each.settings.get("rival", RECIPES[heat.job].rival) for each in heat.contestants if not each.is_ours}
    if "torchft" in rivals and importlib.util.find_spec("torchft") is None:
        raise RaceError("torchft is missing: install benchmarks/requirements.txt")


def run_rival(heat: Heat, contestant: Contestant, machines: Sequence[Machine], text: Path, folder: Path) -> Run:
    """Train on `text` until the time is up, and to the end of that step. Raises RaceError."""
    try:
        recipe = msgspec.convert(asdict(RECIPES[heat.job]) | contestant.settings, Recipe, strict=False)
    except msgspec.ValidationError as error:
        raise RaceError(f"{contestant}: {error}") from error
    seconds = heat.seconds_of(contestant)
    began = time.monotonic()
    programs = []
    for rank, machine in enumerate(machines):
        task = Task(
            job=heat.job,
            recipe=recipe,
            text=str(text),
            seed=contestant.seed,
            rank=rank,
            addresses=[each.network.host for each in machines],
            began=began,
            save_every=seconds / heat.share / POINTS,
        )
        programs.append(Program(machine, ["benchmarks.race.rivals", msgspec.json.encode(task).decode()], _VARIABLES))

    curve: list[Point] = []
    while not curve or curve[-1].seconds < round(seconds, 1):
        time.sleep(POLL_SECONDS)
        if not all(program.is_running() for program in programs) or programs[0].seconds > seconds + PATIENCE:
            raise RaceError(f"{contestant} no longer trains: see {programs[0].log}")
        for saved in sorted(machines[0].home.glob("*.safetensors")):
            saved.rename(weights_file(folder, len(curve)))
            curve.append(Point(round((time.monotonic() - began) * heat.share, 1), tokens=int(saved.stem)))
    return Run(
        contestant=contestant,
        curve=curve,
        sent_bytes=[machine.network.sent_bytes() for machine in machines],
        used=[program.used_share() for program in programs],
        recipe=recipe,
    )
