"""The report at the end of a demo: losses, samples, miners, faults, and the commands to try next."""

import re
import sys
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import TextIO

from rich.console import Console

from fedgpt2.errors import Reason, RunDirectoryError
from fedgpt2.reporting.observe.console import miners_table, rank_key
from fedgpt2.reporting.observe.console_totals import Board, MinerStats
from fedgpt2.reporting.observe.failure_reasons import meaning_of
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.reporting.observe.lines import baselines_line
from fedgpt2.system.launch.local_miners import ADMISSIBLE, CYCLE
from fedgpt2.terminal import shell_command, shell_word

_BELOW_UNIGRAM = 0.3  # nats per token by which the last held-out loss must be lower than a unigram model's
EXPECTED_REFUSALS = (Reason.WRONG_SHAPE, Reason.NON_FINITE, Reason.WRONG_PARENT, Reason.NORM_BOUND)


def report(
    folder: Path, board: Board, hostile: str | None, ended: Sequence[str], out: TextIO, *, table: bool = True
) -> int:
    """Print the report; return 1 if it lists a fault, else 0. `ended`: messages about miners that ended too early.

    `table`: whether to list the miners, which a live display has done already.
    """
    console = Console(file=out, width=None if out.isatty() else 160, soft_wrap=True, highlight=False)

    def say(lines: Iterable[str]) -> None:
        for line in lines:
            console.print(_wrapped(line, console.width) if out.isatty() else line, markup=False)

    say(["", _losses(board), *_baselines(board), "", *_learned(folder), ""])
    if table:
        console.print(miners_table(board, console.width), "")
    found = [*ended, *faults(board, hostile)]
    lines = [*_hostile(board, hostile), *(f"fault: {line}" for line in found)]
    if missing := unseen(board, hostile):
        lines.append(f"too few rounds ({len(board.train)}) to show {', '.join(missing)}")
    lines.append(f"run directory: {folder} (rounds.jsonl, ledger.sqlite, checkpoints/, logs/)")
    say([*lines, ""])
    console.print("\n".join(_next_commands(folder)), markup=False)  # unbroken, so that they can be copied
    return 1 if found else 0


def _wrapped(line: str, width: int) -> str:
    """Break a line between words. Further lines begin below its text, after the indent and a label such as `before`."""
    margin = re.match(r" *(\w+  +)?", line)
    indent = " " * (margin.end() if margin else 0)
    return textwrap.fill(line, width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False)


def unseen(board: Board, hostile: str | None) -> list[str]:
    """List the expected results still missing: a loss well below a unigram model's, and each of `EXPECTED_REFUSALS`."""
    goal = (board.start.unigram_loss or 0.0) - _BELOW_UNIGRAM
    low = bool(board.held_out) and board.held_out[-1][1] < goal
    seen = board.miners[hostile].reasons if hostile in board.miners else {}
    refusals = [f"a refusal for {why}" for why in EXPECTED_REFUSALS if hostile and why.value not in seen]
    return refusals if low else [f"a validation loss below {goal:.2f}", *refusals]


def faults(board: Board, hostile: str | None) -> list[str]:
    """List faults: a held-out loss that rose, or a hostile miner with more weight or a better rank than honest ones."""
    first, last = board.initial_loss or 0.0, board.held_out[-1][1] if board.held_out else 0.0
    rise = [f"the validation loss rose from {first:.3f} to {last:.3f}"] if last > first > 0.0 else []
    return [*rise, *(_gains(board, board.miners[hostile]) if hostile in board.miners else ())]


def _gains(board: Board, hostile: MinerStats) -> Iterator[str]:
    honest = [miner for miner in board.miners.values() if miner is not hostile]
    if (weight := _mean_weight([hostile])) > (usual := _mean_weight(honest)):
        yield f"the hostile miner weighed {weight:.3f} in rounds that admitted it, an honest one {usual:.3f}"
    if any(rank_key(hostile) < rank_key(miner) for miner in honest if set(miner.statuses) == {"admitted"}):
        yield f"the hostile miner ranks {rank_key(hostile)}, above an honest one that answered in every round"


def _mean_weight(miners: Iterable[MinerStats]) -> float:
    """Return the mean weight of these miners' admitted contributions; 0 if none was admitted."""
    known = list(miners)
    return sum(stats.weight for stats in known) / max(1, sum(stats.statuses["admitted"] for stats in known))


def _losses(board: Board) -> str:
    rounds = board.last.round if board.last else 0
    length = f"after {rounds} rounds and {board.tokens:,} tokens"
    if board.train and not board.held_out:  # on a slow machine, the time can be up before the first evaluation
        return f"training loss {board.train[0][1]:.2f} -> {board.train[-1][1]:.2f} {length}"
    last = board.held_out[-1][1] if board.held_out else None
    ends = " -> ".join("-" if loss is None else f"{loss:.2f}" for loss in (board.initial_loss, last))
    return f"validation loss {ends} {length}"


def _baselines(board: Board) -> list[str]:
    start = board.start
    if start.unigram_loss is None or start.bigram_loss is None:
        return []
    return [baselines_line(start.unigram_loss, start.bigram_loss)]


def _learned(folder: Path) -> list[str]:
    from fedgpt2.cli.demo_samples import learned  # imports torch, which must not delay the start of the miners

    try:
        return learned(str(folder))
    except RunDirectoryError as error:
        return [f"no samples: {error}"]


def _hostile(board: Board, axon: str | None) -> list[str]:
    stats = board.miners.get(axon or "")
    if stats is None:
        return []
    name = board.names.shown.get(stats.hotkey, stats.axon)
    rounds = sum(stats.statuses.values())
    lines = [f"{name}, the hostile miner, was refused in {stats.statuses['refused']} of {rounds} rounds:"]
    lines += [f"    {times}x {meaning_of(reason)} ({reason})" for reason, times in stats.reasons.items()]
    if admitted := stats.statuses["admitted"]:
        weight = _mean_weight([stats])
        usual = _mean_weight(each for each in board.miners.values() if each is not stats)
        attacks = ", ".join(attack for attack in CYCLE if attack in ADMISSIBLE)
        lines.append(f"In {many(admitted, 'round')}, the attack was a well-formed but harmful gradient ({attacks}).")
        lines.append(f"Its mean weight in the aggregate was {weight:.3f}, against {usual:.3f} for an honest gradient.")
    if stats.last and stats.last.pay is not None:
        lines.append(f"{name} earns {stats.last.pay:.0%} of the pay.")
    return [*lines, ""]


def _next_commands(folder: Path) -> list[str]:
    program = shell_word(sys.argv[0]) if Path(sys.argv[0]).name == "fedgpt2" else "python -m fedgpt2"
    named = {"--run.dir": folder}
    commands = (
        shell_command(f'{program} sample --prompt "The state of the"', named),
        shell_command(f"{program} ranking", named),
        shell_command(f"{program} export", {"--out": folder / "gpt2"}, named),
    )
    return ["next:", *(f"    {command}" for command in commands)]
