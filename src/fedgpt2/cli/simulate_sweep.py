"""`fedgpt2 simulate --sweep`: run a simulation for every combination of some settings, several at a time."""

import asyncio
import itertools
import json
import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any

from rich.console import Console
from rich.table import Table

from fedgpt2.cli.command_settings import SimulateSettings
from fedgpt2.cli.simulate_files import Labelled, write_files
from fedgpt2.config import SimulationConfig
from fedgpt2.config.flags import Flag, flags_of, replace_values, suggestion
from fedgpt2.errors import UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.model.device.host_limits import usable_cores
from fedgpt2.reporting.observe.formatting import loss
from fedgpt2.setting_fields import Auto
from fedgpt2.system.launch.process_group import ProcessGroup

_INTERRUPTED = 130
_POLL_SECONDS = 0.1  # between two looks at the running simulations
_NOT_SWEPT = ("json", "out", "plot", "sweep", "run.dir", "run.threads", "run.scalars")


@dataclass(frozen=True)
class Variant:
    """One simulation of a sweep: its own values of the swept settings, and all settings."""

    values: Mapping[str, Any]
    config: SimulationConfig

    @property
    def name(self) -> str:
        """The values as text."""
        return " ".join(f"{name}={value}" for name, value in self.values.items())

    def flags(self) -> list[str]:
        """The settings as flags of `fedgpt2 simulate`, except those that the run chooses."""
        given = [flag for flag in flags_of(self.config) if not isinstance(flag.default, Auto)]
        return [word for flag in given for word in flag.arguments]


async def run_sweep(settings: SimulateSettings, stop: Stop) -> int:
    """Run all simulations, and show the results of those that finished; return the exit code.

    Each simulation is a process of its own with one thread, unless `--run.threads` is set. So the results do not depend
    on the number of cores. Raises UsageError for a setting that cannot be swept.
    """
    if settings.run.dir:
        raise UsageError(f"--run.dir {settings.run.dir}: a sweep keeps no run directories")
    planned = variants(settings)
    documents = await _run(planned, stop)
    results = [Labelled(planned[i].values, documents[i]) for i in sorted(documents)]
    if settings.json:
        print(json.dumps([{"sweep": each.values, **each.document} for each in results], allow_nan=False))
    elif results:
        _show(results)
    if results:
        write_files(results, settings.out, settings.plot)
    return _INTERRUPTED if stop.is_set() else int(len(results) < len(planned))


def variants(settings: SimulateSettings) -> list[Variant]:
    """Return the simulations of `--sweep NAME=VALUE,VALUE ...`: one for each combination of the values."""
    flags = {flag.name[2:]: flag for flag in flags_of(settings) if flag.key not in _NOT_SWEPT}
    swept = [_parse_values(name, texts, flags) for name, texts in _texts_by_name(settings.sweep).items()]
    base = settings.config()
    base = replace(base, run=replace(base.run, threads=base.run.threads or 1))
    combinations = itertools.product(*([(flag.key, value) for value in values] for flag, values in swept))
    return [Variant(dict(each), replace_values(base, dict(each))) for each in combinations]


def _texts_by_name(sweep: Sequence[str]) -> Mapping[str, list[str]]:
    """Return the values of each name. The command line has split them at commas: ["a=1", "2", "b=3"]."""
    found: dict[str, list[str]] = {}
    name = ""
    for word in sweep:
        start, equals, text = word.rpartition("=")
        name = start if equals else name
        if not name:
            raise UsageError(f"--sweep {word}: not NAME=VALUE,VALUE, such as aggregation.rule=default,median")
        found.setdefault(name, []).append(text)
    return found


def _parse_values(name: str, texts: Sequence[str], flags: Mapping[str, Flag]) -> tuple[Flag, list[Any]]:
    if name not in flags:
        raise UsageError(f"--sweep {name}: no setting that can be swept{suggestion(name, flags)}")
    return flags[name], [flags[name].read(text, f"--sweep {name}") for text in texts]


async def _run(variants: Sequence[Variant], stop: Stop) -> Mapping[int, Mapping[str, Any]]:
    """Run the simulations until all have ended or `stop` is set; return the documents of those that succeeded.

    A document is what `fedgpt2 simulate --json` prints.
    """
    config, waiting, running = variants[0].config, list(range(len(variants))), list[int]()
    at_a_time = max(1, usable_cores() // config.run.threads) if config.device == "cpu" else 1
    results: dict[int, Mapping[str, Any]] = {}
    with tempfile.TemporaryDirectory() as folder, ProcessGroup(Path(folder)) as processes:
        while (waiting or running) and not stop.is_set():
            while waiting and len(running) < at_a_time:
                i = waiting.pop(0)
                running.append(i)
                flags = (*variants[i].flags(), f"--run.dir={folder}/run-{i}", "--json")
                processes.start(str(i), "fedgpt2", ("simulate", *flags))
            for i, code in [(i, processes.exit_code(str(i))) for i in running]:
                if code is None:
                    continue
                running.remove(i)
                if code == 0:
                    results[i] = json.loads(processes.log(str(i)).read_text())
                ended = "done" if code == 0 else f"failed with exit code {code}: {processes.last_error(str(i))}"
                number = len(variants) - len(waiting) - len(running)
                print(f"{number} of {len(variants)}: {variants[i].name}: {ended}", file=sys.stderr)
            await asyncio.sleep(_POLL_SECONDS)
    return results


def _show(results: Sequence[Labelled]) -> None:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in results[0].values:
        table.add_column(name)
    for name in ("validation loss", "hostile share"):
        table.add_column(name, justify="right")
    for each in results:
        shares = [row["hostile_share"] for row in each.document["rounds"] if row["hostile_share"] is not None]
        share = f"{100 * fmean(shares):.1f} %" if shares else "-"
        table.add_row(*map(str, each.values.values()), loss(each.document["final_val_loss"]), share)
    Console(width=None if sys.stdout.isatty() else 120, soft_wrap=True, highlight=False).print(table)
