"""Run `train`, and `join` at the other sites, with the defaults."""

import re
import sys
from pathlib import Path

from benchmarks.race.rivals.recipes import LORA_RANK
from benchmarks.sites.machines import Group
from benchmarks.sites.runs import EPOCHS, Run
from fedgpt2.config import Privacy

_PROTECTED_RANK = 64
_PROGRAM = (sys.executable, "-m", "fedgpt2")
_MEMBERS = "members.txt"
_LINK = re.compile(rb"fedgpt2://\S+(?=\s)")
_CODE = re.compile(rb"have the code (\S+)\s")


def train_flags(run: Run, base: str) -> list[str]:
    """Return the flags of the host."""
    is_protected = run.epsilon != "off"
    rank = _PROTECTED_RANK if is_protected else LORA_RANK
    flags = ["--data.source", f"{run.tables[0]}.csv", "--model.init", base, "--lora.rank", str(rank)]
    if len(run.tables) > 1:
        flags += ["--data.sites", str(len(run.tables)), *_privacy_flags(run)]
    if run.has_length and not is_protected:
        flags += ["--epochs", str(EPOCHS)]
    return [*flags, "--run.dir", "run", "--run.seed", str(run.seed)]


def _privacy_flags(run: Run) -> list[str]:
    if run.hostile:
        return ["--terms.hostile", str(run.hostile), "--terms.members", _MEMBERS]
    if run.split == "persons":
        return ["--data.person", "person"]
    return [] if run.epsilon == Privacy().epsilon else ["--privacy.epsilon", run.epsilon]


def _exchange_lines(run: Run, group: Group) -> None:
    """Let each owner print their line, and give each a file with all lines."""
    printing = [
        group.start(machine, [*_PROGRAM, "key", "--data.own", f"{table}.csv", "--name", table], {})
        for machine, table in zip(group.machines, run.tables, strict=True)
    ]
    group.wait(lambda: all(command.has_ended() for command in printing))
    for machine in group.machines:
        (machine.home / _MEMBERS).write_text("".join(command.log.read_text() for command in printing))


def run_ours(run: Run, group: Group, base: str) -> Path:
    """Train until all programs have ended by themselves, and return the export. Raises SitesError."""
    host, *others = group.machines
    if run.hostile:
        _exchange_lines(run, group)
    training = group.start(host, [*_PROGRAM, "train", *train_flags(run, base)], {})
    consent = {"FEDGPT2_BASE__ALLOW": base}  # a site cannot ask the hub whether its cached base is public
    for machine, table in zip(others, run.tables[1:], strict=True):
        group.wait(lambda: all(each.search(training.log.read_bytes()) for each in (_LINK, _CODE)))
        link, code = (each.findall(training.log.read_bytes())[0].decode() for each in (_LINK, _CODE))
        flags = ["--data.own", f"{table}.csv", "--terms.code", code, *_privacy_flags(run)]
        group.start(machine, [*_PROGRAM, "join", link, *flags], consent)
    group.wait(lambda: all(command.has_ended() for command in group.commands))
    return host.home / "run" / "export"
