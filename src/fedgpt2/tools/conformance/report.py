"""Print the result of each check of `fedgpt2 conformance`, and sum them up at the end."""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass

from fedgpt2.errors import printable
from fedgpt2.reporting.observe.formatting import many


@dataclass(frozen=True)
class Check:
    """A rule, and whether the miner keeps it."""

    rule: str
    passed: bool
    expected: str
    got: str
    section: str  # of the document that has the rule
    required: bool = True  # False: the protocol only recommends what was expected


class Report:
    """The checks so far. Prints each at once, unless the result is printed as JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self.checks: list[Check] = []
        self._as_json = as_json
        self._package: str | None = None
        self._offers: Mapping[str, bool] = {}

    def describe(self, package: str, offers: Mapping[str, bool]) -> None:
        """Note the miner's software, and for each optional part of the protocol whether the miner announces it."""
        self._package, self._offers = package, offers
        has, lacks = (", ".join(name for name in offers if offers[name] == wanted) for wanted in (True, False))
        self._print(f"info  Optional parts of {printable(package)}: has {has or 'none'}; lacks {lacks or 'none'}")

    def remark(self, text: str) -> None:
        """Print a line that is no check. JSON leaves it out."""
        self._print(f"info  {text}")

    def add(
        self, rule: str, section: str, expected: str, got: str, *, passed: bool | None = None, required: bool = True
    ) -> bool:
        """Add a check, and return whether it has passed.

        `passed`: by default, whether `got` is `expected`. Only a `required` check can fail the miner.
        """
        check = Check(rule, expected == got if passed is None else passed, expected, got, section, required)
        self.checks.append(check)
        result = "pass" if check.passed else "FAIL" if required else "note"
        self._print(f"{result}  {rule}{'' if required else ' (optional)'}: expected {expected}, got {got} ({section})")
        return check.passed

    def close(self) -> int:
        """Print the summary, or everything as JSON; return the exit code: 1 if a required check failed, else 0."""
        failed = sum(check.required and not check.passed for check in self.checks)
        noted = sum(not check.passed for check in self.checks) - failed
        if self._as_json:
            checks = [asdict(check) for check in self.checks]
            print(
                json.dumps({"passed": not failed, "package": self._package, "offers": self._offers, "checks": checks})
            )
        elif failed:
            print(f"{many(failed, 'check')} of {len(self.checks)} failed")
        else:
            print(
                f"all required checks passed; {many(noted, 'optional one')} did not" if noted else "all checks passed"
            )
        return 1 if failed else 0

    def _print(self, line: str) -> None:
        if not self._as_json:
            print(line, flush=True)
