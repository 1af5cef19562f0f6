"""Write docs/settings.md and docs/reasons.md from the code: `python scripts/write_reference.py`.

A test checks that both are current.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.config.flags import Flag, flags_of
from fedgpt2.errors import Culprit, Reason
from fedgpt2.observe.reasons import EXPLANATIONS

__all__ = ["DOCUMENTS", "main"]

_COMPLETE = ("miner", "validator")  # sections that list all settings; the sections of other programs refer to them
_FEW = 3  # up to so many settings of another program are listed again; more are only referred to
_NO_BOUND = 2**53 - 1  # the largest integer that JSON represents exactly; such a limit is not printed

_HEAD = """\
# Settings

All settings of all commands, generated from the code (`make docs`). `fedgpt2 COMMAND --help` lists only
the settings that are **bold** here, `--help-all` all of them.

A setting is read from the first of these that has it: its flag, the environment, the TOML file named by `--config` (or
`FEDGPT2_CONFIG`), the profile (`--codec.profile`), the default. Names must be written in full; an unknown name is an
error everywhere. These three are equivalent: `--round.deadline 30`, `FEDGPT2_ROUND__DEADLINE=30` and

    [round]
    deadline = 30

A setting with several values is a list of words on the command line, one string of words in the environment, and a
list in TOML. A switch needs no value: `--axons.accept_new`. Miner and validator may share a TOML file: each ignores
the settings of the other. `--axons 8091 8092` is `axons = [8091, 8092]` at the top of the file, or `addresses` under
`[axons]`; in the environment it is `FEDGPT2_AXONS` or `FEDGPT2_AXONS__ADDRESSES`.
"""


_REASONS = """\
# Failure reasons

If a gradient does not arrive or is refused, the record of the round names a **reason** and the side at fault. The same
words are in the miner's receipt, on the live page and in `rounds.jsonl`. A miner is blamed only if a message that it
signed proves its fault. Otherwise the record names `VALIDATOR` or `NETWORK`. [protocol.md](protocol.md) defines the
reasons for authors of programs.
"""


def main() -> None:
    """Write the files."""
    for name, make in DOCUMENTS.items():
        Path(__file__).parents[1].joinpath("docs", name).write_text(make(), encoding="utf-8")


def reasons() -> str:
    """Return docs/reasons.md: a table for each side at fault."""
    lines = [_REASONS]
    for culprit in Culprit:
        lines += [
            f"## Usually caused by the {culprit.lower()}",
            "",
            "| reason | what happened | what to do |",
            "|---|---|---|",
        ]
        for reason in Reason:
            if reason.culprit is culprit:
                meaning, remedy = EXPLANATIONS[reason]
                lines.append(f"| `{reason}` | {meaning} | {remedy} |")
        lines.append("")
    return "\n".join(lines)


def settings() -> str:
    """Return docs/settings.md: the settings of every command."""
    listed: dict[Flag, str] = {}  # name of the section that already lists a setting
    sections = []
    for name, command in COMMANDS.items():
        flags = flags_of(command.settings)
        sections.append(_section(name, flags, {} if name in _COMPLETE else listed))
        if name in _COMPLETE:
            listed |= dict.fromkeys(flags, name)
    return "\n".join([_HEAD, *sections])


def _section(name: str, flags: Sequence[Flag], listed: Mapping[Flag, str]) -> str:
    same = {other: [flag for flag in flags if listed.get(flag) == other] for other in _COMPLETE}
    elsewhere = {other: found for other, found in same.items() if len(found) > _FEW}
    new = [flag for flag in flags if not any(flag in found for found in elsewhere.values())]
    lines = [f"## `fedgpt2 {name}`", "", "| flag | default | what |", "|---|---|---|", *map(_row, new), ""]
    for other in _COMPLETE:
        every = set(flags_of(COMMANDS[other].settings))
        if name != other and every <= set(flags):
            return "\n".join([*lines, f"Also all settings of [`fedgpt2 {other}`](#fedgpt2-{other}).", ""])
    for other, found in elsewhere.items():
        lines += [
            f"Also, as for [`fedgpt2 {other}`](#fedgpt2-{other}): {', '.join(map(_name, found))}.",
            "",
        ]
    return "\n".join(lines)


def _row(flag: Flag) -> str:
    note = f". {flag.note.removesuffix('.')}" if flag.note else ""
    return f"| {_name(flag, flag.metavar)} | {flag.shown_default} | {flag.help}{_range(flag)}{note} |".replace(
        "\n", " "
    )


def _name(flag: Flag, metavar: str = "") -> str:
    text = f"`{flag.name} {metavar}".rstrip() + "`"
    return (f"**{text}**" if flag.common else text).replace("|", "\\|")


def _range(flag: Flag) -> str:
    most = None if flag.most is None or flag.most >= _NO_BOUND else flag.most
    if flag.least is None and most is None:
        return ""
    return f" (at least {flag.least:.10g})" if most is None else f" ({flag.least:.10g} to {most:.10g})"


DOCUMENTS = {"settings.md": settings, "reasons.md": reasons}

if __name__ == "__main__":
    main()
