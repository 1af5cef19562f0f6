"""Keep the newest notices of a run for a screen."""

from collections import deque
from collections.abc import Collection

from fedgpt2.reporting.observe.observer import Absence
from fedgpt2.types import Hotkey


class Notices(deque[str]):
    """Notices, oldest first. Those of `Observer.explain` are left out once the run is known to be among friends."""

    def __init__(self, maxlen: int) -> None:
        super().__init__(maxlen=maxlen)
        self._among_friends: bool | None = None
        self._early: set[str] = set()  # explanations from before the reader was known

    def explain(self, line: str) -> bool:
        """Add an explanation unless the run is among friends; return whether it was added."""
        if self._among_friends:
            return False
        if self._among_friends is None:
            self._early.add(line)
        self.append(line)
        return True

    def drop_absences(self, present: Collection[Hotkey]) -> list[Hotkey]:
        """Remove the notices that any of the `present` miners has left, and return these miners."""
        outdated = [line for line in [*self] if isinstance(line, Absence) and line.hotkey in present]
        for line in outdated:
            self.remove(line)
        return list(dict.fromkeys(line.hotkey for line in outdated))

    def set_reader(self, *, among_friends: bool) -> None:
        """Note who reads the screen; among friends, remove the explanations so far."""
        self._among_friends = among_friends
        if among_friends:
            for line in [*self]:
                if line in self._early:
                    self.remove(line)
        self._early.clear()
