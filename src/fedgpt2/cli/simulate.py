"""`fedgpt2 simulate`: train with many miners in one process, and print the results as tables or JSON."""

import json
import sys
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import TextIO

from rich.console import Console
from rich.table import Table

from fedgpt2 import event_loop
from fedgpt2.api.automatic_export import with_exported_init
from fedgpt2.api.settings import warn
from fedgpt2.api.simulation import MOST_MINERS, run_simulation
from fedgpt2.cli.command_settings import SimulateSettings
from fedgpt2.cli.simulate_files import Labelled, check_files, write_files
from fedgpt2.cli.simulate_sweep import run_sweep
from fedgpt2.reporting.observe.formatting import loss, many
from fedgpt2.reporting.observe.miner_names import short_key
from fedgpt2.tools.simulate.result import Miner, Result, RoundResult

_INTERRUPTED = 130
_MOST_ROUNDS = 12
_TEXTS = ("", "miner", "weights", "refusals")  # columns with text instead of numbers
_STATUSES = ("admitted", "refused", "failed")


def run(settings: SimulateSettings) -> int:
    """Run a simulation and print its results; if interrupted, print those so far and return 130."""
    check_files(settings.out, settings.plot)
    if settings.sweep:
        settings = with_exported_init(settings, warn)  # once, before several processes read it
        return event_loop.run(partial(run_sweep, settings))
    result = run_simulation(settings.config(), handle_signals=True)
    if settings.json:
        print(json.dumps(result.document(), allow_nan=False))
    else:
        show(result, sys.stdout)
    if result.rounds:
        write_files([Labelled({}, result.document())], settings.out, settings.plot)
    return 0 if result.finished else _INTERRUPTED


def show(result: Result, out: TextIO) -> None:
    """Print losses, rounds, and the results of honest and hostile miners."""
    console = Console(file=out, width=None if out.isatty() else 120, soft_wrap=True, highlight=False)
    console.print(_headline(result), markup=False)
    if not result.rounds:
        return
    console.print(_rounds(result.rounds))
    console.print(_groups(result))
    if len(result.miners) <= MOST_MINERS:
        console.print(_miners(result))


def _headline(result: Result) -> str:
    config, unigram = result.config, result.unigram_loss
    miners = many(config.miners, "miner")
    if config.byzantine > 0 and config.attack != "none":
        miners += f", {config.byzantine} of them with the attack {config.attack}"
    beside = "" if unigram is None else f"; a unigram model of the same data: {loss(unigram)}"
    done = f"{many(len(result.rounds), 'round')} of {miners}, aggregation rule {config.aggregation.rule}"
    bits = f"; {result.final_bits_per_byte:.3f} bits per byte" if result.final_bits_per_byte else ""
    return f"validation loss {loss(result.final_val_loss)} after {done}{bits}{beside}"


def _table(*names: str) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for name in names:
        table.add_column(name, justify="left" if name in _TEXTS else "right")
    return table


def _rounds(rounds: Sequence[RoundResult]) -> Table:
    """Make a table of at most 12 rounds. If the held-out loss was measured in any, only such rounds are listed."""
    table = _table("round", "train", "val", "hostile share", "cosine", "seconds", "weights")
    measured = [row for row in rounds if row.val_loss is not None] or list(rounds)
    step = -(-len(measured) // _MOST_ROUNDS)
    for row in measured[::-1][::step][::-1]:
        share = "-" if row.hostile_share is None else f"{100 * row.hostile_share:.1f} %"
        cosine = "-" if row.cosine is None else f"{row.cosine:.3f}"
        cells = (loss(row.train_loss), loss(row.val_loss), share, cosine)
        kept = "stepped" if row.applied else "kept"
        why = f"{kept}: {row.reason}" if row.reason else kept
        table.add_row(str(row.round), *cells, f"{row.seconds:.2f}", why)
    return table


def _groups(result: Result) -> Table:
    """Make a table with one row for the honest and one for the hostile miners."""
    table = _table("", "miners", *_STATUSES, "weight a round", "refusals")
    for name, hostile in (("honest", False), ("hostile", True)):
        members = [miner for miner in result.miners if miner.hostile is hostile]
        if members:
            *counts, refusals = _counts(result, members)
            weight = f"{sum(miner.weight for miner in members):.3f}"
            table.add_row(name, str(len(members)), *counts, weight, refusals)
    return table


def _miners(result: Result) -> Table:
    """Make a table of all miners by rank; unranked ones come last, by weight."""
    table = _table("miner", "", "rank", "rating", *_STATUSES, "weight a round", "refusals")
    for miner in sorted(result.miners, key=lambda miner: (miner.rank or sys.maxsize, -miner.weight)):
        *counts, refusals = _counts(result, [miner])
        kind = "hostile" if miner.hostile else "honest"
        rank = ("-", "-") if miner.rank is None or miner.rating is None else (str(miner.rank), f"{miner.rating:.1f}")
        table.add_row(short_key(miner.hotkey), kind, *rank, *counts, f"{miner.weight:.3f}", refusals)
    return table


def _counts(result: Result, miners: Sequence[Miner]) -> list[str]:
    """Return table cells: how many answers of these miners were admitted, refused and failed, and for which reasons."""
    hotkeys = {miner.hotkey for miner in miners}
    accounts = [account for account in result.board.miners.values() if account.hotkey in hotkeys]
    statuses = sum((account.statuses for account in accounts), Counter[str]())
    reasons = sum((account.reasons for account in accounts), Counter[str]())
    whys = ", ".join(f"{why} {n}x" for why, n in reasons.most_common())
    return [*(str(statuses[status]) for status in _STATUSES), whys]
