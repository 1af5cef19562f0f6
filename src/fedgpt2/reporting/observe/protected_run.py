"""What screens must know of a protected run, whose records have no tokens and no losses. Blocking."""

from msgspec.structs import replace

from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import read_groups


def with_protection(start: RunStart, ledger: Ledger, done: int) -> RunStart:
    """Add the length of a protected run after round `done`, and what its sites count. Raises RunDirectoryError."""
    groups = read_groups(ledger, done)
    schedule = groups[-1].schedule if groups else None
    if schedule is None:
        return start
    units = " or ".join(f"{unit}s" for unit in groups[-1].unit.split(" or "))
    return replace(start, rounds=schedule.steps, protected_epochs=schedule.epochs, site_units=units)
