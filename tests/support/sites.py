"""What the owner of a site reads and does, for tests that need no model."""

import io
import json
import re
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager, redirect_stdout
from pathlib import Path
from typing import Any

import msgspec

from fedgpt2.cli.main import main
from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig
from fedgpt2.miner.site.data_sets import open_account
from fedgpt2.miner.site.sealing import OwnSet, Sealing
from fedgpt2.protocol.sites import Schedule
from fedgpt2.training.privacy.accounting import cost_of

_SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0, 1.0), tied=(0.0, 0.0), batch=10)


def code_in(text: str) -> str:
    """Return the code of the terms that a host has printed, or that a site asks for; empty if there is none."""
    found = re.search(r"(?:terms have the code|--terms\.code) (\w{4}(?:-\w{4})+)", text)
    return found[1] if found else ""


def budgets() -> dict[str, dict[str, Any]]:
    """Return the data sets that `fedgpt2 data budgets` lists, by name."""
    with redirect_stdout(io.StringIO()) as printed:
        assert main(["data", "budgets", "--json"]) == 0
    return {each["name"]: each for each in json.loads(printed.getvalue())}


@contextmanager
def started(file: Path | str, folder: Path, *flags: str, run_id: str = "") -> Iterator[Sealing]:
    """Yield the data of a site that is started with these `flags`, and has agreed to the run `run_id`."""
    config = parse(MinerConfig(), ["--data.own", str(file), *flags], prog="")
    assert config.own_data
    with (
        open_account() as account,
        closing(Sealing(account, config.own_data, config.privacy, folder, run_id, is_trial=False)) as sealing,
    ):
        yield sealing


def begin(sealing: Sealing, run_id: str, epsilon: float = 1.0) -> OwnSet:
    """Let a site begin a run and pay for all of it, as far as its budget goes; return the set of that run."""
    record, own = sealing.record(run_id, "terms", epsilon)
    record.begin(msgspec.json.encode(_SCHEDULE), cost_of(epsilon), 0.0, cost_of(epsilon), lambda _weight: b"{}")
    record.pay(1.0)
    return own


def spend(file: Path | str, epsilon: float, *flags: str) -> str:
    """Charge a file's data set for a new run; return its name."""
    with tempfile.TemporaryDirectory() as folder, started(file, Path(folder), *flags) as sealing:
        return begin(sealing, secrets.token_hex(32), epsilon).name


def snapshot(folder: Path) -> dict[Path, bytes]:
    """Return the content of all files below a folder."""
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}
