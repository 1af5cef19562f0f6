"""Decide which sites may take part: the members of the run's group, and newcomers while there is room. No I/O."""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from fedgpt2.config import Data
from fedgpt2.errors import UsageError
from fedgpt2.protocol.messages import Info
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.run.ledger.site_groups import Group
from fedgpt2.types import Hotkey

CODE = 8  # characters of a hotkey or a fingerprint that the run prints for `--data.without` and `--data.accept`


@dataclass
class Seats:
    """The places of a run's sites. A member keeps its place while it is away."""

    count: int
    members: frozenset[Hotkey] = frozenset()
    dismissed: frozenset[Hotkey] = frozenset()
    trained: frozenset[Hotkey] = frozenset()  # those that keep their seats at the next start, unless they are dismissed
    is_fixed: bool = False  # whether the members share their noise, so that none can come or go

    def why_refused(self, info: Info, connected: Collection[Hotkey]) -> str | None:
        """Return why a site may not take part beside the `connected` ones; None if it may. Any thread may call this."""
        if info.hotkey in self.members:
            return None
        if self.is_fixed:
            return (
                "this site's key is not among the host's --terms.members; a member returns with the same path to its "
                "data as when it printed its line"
            )
        if info.hotkey in self.dismissed:
            return "the host has chosen to go on without this site"
        if len(self.members.union(connected) - {info.hotkey}) < self.count:
            return None
        line = (
            f"the run has its {many(self.count, 'site')}; one of these returns with the same path to its data as "
            f"before, and a new one needs the host to repeat the command with --data.sites {self.count + 1}"
        )
        if away := sorted(self.trained.difference(connected)):
            flags = f"--data.sites {self.count} --data.without {_codes([*self.dismissed, away[0]])}"
            line += f", or in place of the missing site with {flags}"
        return line


def seats_for(data: Data, groups: Sequence[Group]) -> Seats:
    """Return the seats at a start of the run; `groups`: those that have trained, the last one last. Raises UsageError.

    `--data.without` may also name a site that has left before, so that a command can be repeated as it is.
    """
    known = {site.hotkey for group in groups for site in group.sites}
    dismissed = frozenset(_named(code, known) for code in data.without)
    members = frozenset(site.hotkey for site in groups[-1].sites) - dismissed if groups else frozenset()
    if len(members) > data.sites:
        raise UsageError(
            f"--data.sites {data.sites}: the run has {len(members)} sites; name those that leave with --data.without, "
            f"out of {_codes(members)}"
        )
    return Seats(data.sites, members, dismissed, trained=members)


def _named(code: str, known: Collection[Hotkey]) -> Hotkey:
    found = [hotkey for hotkey in known if hotkey.startswith(code)]
    if len(found) == 1:
        return found[0]
    if not known:
        raise UsageError(f"--data.without {code}: no site has trained in this run yet; leave it out")
    raise UsageError(f"--data.without {code}: name one of the run's sites, which are {_codes(known)}")


def _codes(hotkeys: Collection[Hotkey]) -> str:
    return " ".join(sorted(hotkey[:CODE] for hotkey in hotkeys))
