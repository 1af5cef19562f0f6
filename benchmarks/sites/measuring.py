"""Train one run, count its right answers, and keep the result, so that a later start goes on after it."""

import json
import shutil
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.race.rivals.recipes import BASE
from benchmarks.sites import SitesError, dp_fedavg, fedavg
from benchmarks.sites.counter import right_rows
from benchmarks.sites.machines import group_in
from benchmarks.sites.ours import run_ours
from benchmarks.sites.runs import DP_RECIPES, DP_TRIALS, RECIPES, STAND_IN, TRIALS, Run
from benchmarks.sites.splits import Row, tables, write_rows
from benchmarks.sites.theirs import VERSION, run_flower

Result = dict[str, Any]


@dataclass(frozen=True)
class Benchmark:
    """What all runs share."""

    data: Path  # the folder with Banking77
    folder: Path  # for the runs and their results
    commit: str
    flower: Path | None = None  # its packages
    base: str = BASE

    def kept(self, run: Run) -> Result | None:
        """Return the result of a run that has been measured."""
        file = self._result_file(run)
        return json.loads(file.read_text()) if file.exists() else None

    def check(self, runs: Sequence[Run]) -> None:
        """Raise SitesError now if one of these runs would later lack Flower."""
        if self.flower and (self.flower / f"flwr-{VERSION}.dist-info").is_dir():
            return
        if any(run.way == "flower" and not self.kept(run) for run in runs):
            raise SitesError(f"Flower's runs need --flower DIR, after `pip install --target DIR flwr=={VERSION}`")

    def measure(self, run: Run) -> Result:
        """Return the result of a run, which is trained unless it has one. Raises SitesError."""
        if result := self.kept(run):
            return result
        rows = tables(self.data, run.size)
        export, facts = self._train(run, rows)
        result = {"name": run.name, "commit": self.commit, **facts, **self.count(run, export, rows)}
        self._result_file(run).write_text(json.dumps(result))
        return result

    def count(self, run: Run, export: Path, rows: Mapping[str, Sequence[Row]]) -> dict[str, int]:
        """Return the numbers of questions and of right answers, in all and in the categories of the first site."""
        right = right_rows(self.base, export, rows["test"])
        own = {row[1] for row in rows[f"{run.split}-0"]}
        return {
            "asked": len(rows["test"]),
            "right": len(right),
            "own_asked": sum(answer in own for _, answer in rows["test"]),
            "own_right": sum(answer in own for _, answer in right),
        }

    def _train(self, run: Run, rows: Mapping[str, Sequence[Row]]) -> tuple[Path, Result]:
        """Return the folder of the trained adapter, and what it has cost."""
        folder = self.folder / run.name
        if folder.exists():  # a resumed run would report only a part of its costs
            shutil.rmtree(folder)
        files = [folder / table / f"{table}.csv" for table in run.tables]
        for file in files:
            file.parent.mkdir(parents=True)
            write_rows(file, rows[file.stem])
        homes = [file.parent for file in files]

        if run.way in RECIPES | DP_RECIPES:
            began = time.process_time()
            _try_recipe(run, files, folder / "export")
            return folder / "export", {"cpu_seconds": round(time.process_time() - began)}
        if run.way != "flower":
            with group_in(homes) as group:
                return run_ours(run, group, self.base), group.costs()
        recipe = max(TRIALS if run.epsilon == "off" else DP_TRIALS, key=lambda trial: self.measure(trial)["right"]).way
        with group_in(homes) as group:
            return run_flower(run, group, self.flower, recipe), {"recipe": recipe, **group.costs()}

    def _result_file(self, run: Run) -> Path:
        return self.folder / f"{run.name}.json"


def _try_recipe(run: Run, files: Sequence[Path], export: Path) -> None:
    if run.way in RECIPES:
        fedavg.train_in_one_process(files, run.way, run.seed, export)
        return
    noise = dp_fedavg.noise_multiplier(float(run.epsilon)) / STAND_IN
    dp_fedavg.train_in_one_process(files, DP_RECIPES[run.way], run.seed, noise, export)
