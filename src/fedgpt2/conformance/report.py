"""Print the result of each check of `fedgpt2 conformance`, and sum them up at the end."""

import json
from dataclasses import asdict, dataclass

from fedgpt2.observe.text import many

__all__ = ["Check", "Report"]


@dataclass(frozen=True)
class Check:
    """A rule, and whether the miner keeps it."""

    rule: str
    passed: bool
    expected: str
    got: str
    section: str  # of the document that has the rule


class Report:
    """The checks so far. Prints each at once, unless the result is printed as JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self.checks: list[Check] = []
        self._as_json = as_json

    def add(self, rule: str, section: str, expected: str, got: str, *, passed: bool | None = None) -> None:
        """Add a check. `passed`: by default, whether `got` is `expected`."""
        check = Check(rule, expected == got if passed is None else passed, expected, got, section)
        self.checks.append(check)
        if not self._as_json:
            result = "pass" if check.passed else "FAIL"
            print(f"{result}  {rule}: expected {expected}, got {got} ({section})", flush=True)

    def close(self) -> int:
        """Print the summary, or everything as JSON; return the exit code: 1 if a check failed, else 0."""
        failed = sum(not check.passed for check in self.checks)
        if self._as_json:
            print(json.dumps({"passed": not failed, "checks": [asdict(check) for check in self.checks]}))
        else:
            print(f"{many(failed, 'check')} of {len(self.checks)} failed" if failed else "all checks passed")
        return 1 if failed else 0
