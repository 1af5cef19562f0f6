"""`fedgpt2 data budgets`: list the data sets of this user's sites, with what each has spent."""

import msgspec

from fedgpt2.cli.command_settings import BudgetsSettings
from fedgpt2.miner.site.data_sets import DataSet, account_file, data_sets, open_account
from fedgpt2.terminal import escaped


def run(settings: BudgetsSettings) -> int:
    """Print the sets; return the exit code. Nothing is written."""
    with open_account(is_trial=True) as account:
        sets = data_sets(account)
    if settings.json:
        print(msgspec.json.encode([each._asdict() for each in sets]).decode())
    elif not sets:
        print(f"no site of this user has sealed a data set; the account is {account_file()}")
    else:
        table = [("name", "unit", "units", "ε spent", "files"), *map(_cells, sets)]
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        for row in table:
            print("  ".join(map(str.ljust, row, widths)).rstrip())
        for each in sets:
            if each.assumption:
                print(escaped(f"the ε of {each.name} holds {each.assumption}"))
    return 0


def _cells(data_set: DataSet) -> tuple[str, ...]:
    files = ", ".join(data_set.files) or "unknown"
    same = f"; one budget with {', '.join(data_set.same_as)}" if data_set.same_as else ""
    cells = data_set.name, data_set.unit, f"{data_set.units:,}", f"{data_set.epsilon:.1f}", files + same
    return tuple(map(escaped, cells))
