"""Print the findings of `fedgpt2 doctor` as they come, and sum them up at the end."""

import json
import sqlite3
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from typing import TypeVar

from fedgpt2.errors import FedGPT2Error, PeerError
from fedgpt2.event_loop import Stop, Stopped, until_stopped
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.terminal import escaped

T = TypeVar("T")

_INTERRUPTED = 130


class Severity(StrEnum):
    """How serious a finding is."""

    OK = "ok"
    NOTE = "note"  # the program runs, but the user should know this
    ERROR = "error"  # the program cannot run


@dataclass(frozen=True)
class Finding:
    """Result of one check. The text of an error also says what to do."""

    check: str
    severity: Severity
    text: str


class Report:
    """The findings so far. Prints each at once, unless the result is printed as JSON."""

    def __init__(self, stop: Stop, *, as_json: bool) -> None:
        """`stop`: set if the user interrupts the program."""
        self.findings: list[Finding] = []
        self._stop = stop
        self._as_json = as_json

    @property
    def errors(self) -> int:
        """Number of errors found."""
        return sum(finding.severity is Severity.ERROR for finding in self.findings)

    def add(self, name: str, text: str, severity: Severity = Severity.OK) -> None:
        """Add the finding of the check `name`."""
        self.findings.append(Finding(name, severity, text))
        if not self._as_json:
            shown = severity.upper() if severity is Severity.ERROR else severity
            print(escaped(f"{shown:6}{name}: {text}", keep="\n"), flush=True)

    async def check(
        self, name: str, work: Awaitable[T], describe: Callable[[T], str], *, handles_stop: bool = False
    ) -> T | None:
        """Await `work`, add `describe(result)` as a finding, and return the result.

        If `work` fails, the message becomes a finding, and None is returned. If the user interrupts the program, this
        raises Stopped at once; with `handles_stop`, it waits until `work` has ended by itself.
        """
        try:
            result = await (work if handles_stop else self.until_stopped(work))
        except FedGPT2Error as error:
            self.add(name, _explained(error), Severity.ERROR)
            return None
        except (OSError, sqlite3.Error) as error:
            self.add(name, str(error), Severity.ERROR)
            return None
        self.add(name, describe(result))
        return result

    async def until_stopped(self, work: Awaitable[T]) -> T:
        """Await `work`. Raises Stopped at once if the user interrupts the program."""
        return await until_stopped(self._stop, work)

    def close(self) -> int:
        """Print the summary, or everything as JSON; return the exit code: 0 ready, 1 with errors, 130 interrupted."""
        if self._stop.is_set():
            print("interrupted", file=sys.stderr)
            return _INTERRUPTED
        if self._as_json:
            print(json.dumps({"ready": not self.errors, "findings": [asdict(finding) for finding in self.findings]}))
        elif self.errors:
            print(f"not ready: solve {many(self.errors, 'problem')}, then check again")
        else:
            print("ready")
        return 1 if self.errors else 0


async def run_checks(checks: Callable[[Report], Awaitable[None]], stop: Stop, *, as_json: bool) -> int:
    """Run `checks`, which add their findings to a report; return the exit code."""
    report = Report(stop, as_json=as_json)
    with suppress(Stopped):
        await checks(report)
    return report.close()


def _explained(error: FedGPT2Error) -> str:
    """Return the message of an error; for a failure between two machines, also what it means and what to do."""
    if not isinstance(error, PeerError):
        return str(error)
    meaning, remedy = EXPLANATIONS[error.reason]
    return f"{meaning}: {remedy} ({error})"
