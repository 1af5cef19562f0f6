"""Write the pages of docs/ that are made from the code: `python scripts/write_reference.py`.

A test checks that they are current.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import fedgpt2
from fedgpt2.cli.commands import COMMANDS
from fedgpt2.config.flags import Flag, flags_of
from fedgpt2.errors import Culprit, Reason
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS

__all__ = ["DOCUMENTS", "main"]

_PROGRAMS = {  # the commands whose settings are listed; a setting stands under the first that has it
    "validator": "",
    "miner": "It also has the validator's settings for",
    "train": "It also has all settings of a validator, and a miner's for `gradient`.",
    "simulate": "It also has the validator's or miner's settings for",
}
_NO_BOUND = 2**53 - 1  # the largest integer that JSON represents exactly; such a limit is not printed

_HEAD = """\
# Settings

This page lists the settings of the programs that train. It is generated from the code. `--help` shows the settings
in **bold**, and `--help-all` shows all settings of a command. No number may be negative.

A flag overrides the environment, and the environment overrides the TOML file named by `--config` (or
`FEDGPT2_CONFIG`). If you set none of them, a resumed run keeps its earlier value, and a new run uses the default. The
default `auto` depends on the model and on other settings; a run lists its values and their reasons in `choices.txt`.
These three are equivalent: `--round.deadline 30`, `FEDGPT2_ROUND__DEADLINE=30` and

    [round]
    deadline = 30

Separate several values by spaces on the command line and in the environment. In TOML, write a list:
`axons = [8091, 8092]`, or `addresses` under `[axons]`. An on/off flag needs no value. Programs may share one file,
because each ignores the settings of the others.
"""

_PYTHON = """\
# Python reference

The names of `import fedgpt2`, generated from the code. [Python](python.md) explains `config`, `**settings`, `observer`
and `handle_signals`. A path is a `str` or an `os.PathLike`.
"""

_REASONS = """\
# Failure reasons

If a gradient does not arrive or is refused, the receipt, the live page and `rounds.jsonl` name a **reason** and the
side at fault. A miner is blamed only if [something that it signed proves it](protocol.md#whose-fault-a-failure-is).

A miner adds only a fixed sentence to its reason, because the text of an error can name its files or quote its data. The
details are on the miner's screen. To get them on the validator's too, start a miner of your own with `--axon.details`,
as `train` does.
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
            "| reason, and what happened | what to do |",
            "|---|---|",
        ]
        alike: dict[str, list[Reason]] = {}  # reasons with one remedy share a row
        for reason in Reason:
            if reason.culprit is culprit:
                alike.setdefault(EXPLANATIONS[reason].remedy, []).append(reason)
        for remedy, group in alike.items():
            meanings = "<br>".join(f"`{reason}`: {EXPLANATIONS[reason].meaning}" for reason in group)
            lines.append(f"| {meanings} | {remedy} |")
        lines.append("")
    return "\n".join(lines)


def settings() -> str:
    """Return docs/settings.md."""
    listed: dict[tuple[str, str], Flag] = {}
    lines = [_HEAD]
    for name, also in _PROGRAMS.items():
        flags = flags_of(COMMANDS[name].settings)
        known = [flag for flag in flags if (flag.key, flag.help) in listed]
        new = [flag for flag in flags if flag not in known]
        lines += [f"## `fedgpt2 {name}`", "", "| flag | default | meaning |", "|---|---|---|", *map(_row, new), ""]
        if also.endswith("for"):
            also += f" {', '.join(dict.fromkeys(_shared(flag, flags, listed) for flag in known))}."
        other = [flag for flag in known if flag.shown_default != listed[flag.key, flag.help].shown_default]
        if other:
            also += f" Other defaults: {', '.join(f'`{flag.name} {flag.shown_default}`' for flag in other)}."
        lines += [textwrap.fill(also, 120), ""] if also else []
        listed |= {(flag.key, flag.help): flag for flag in new}
    return "\n".join(lines)


def _shared(flag: Flag, flags: tuple[Flag, ...], listed: dict[tuple[str, str], Flag]) -> str:
    """Name a setting that is listed above by its group, if the command has all settings of that group."""
    above, here = ({each.key for each in some if each.group == flag.group} for some in (listed.values(), flags))
    return f"`{flag.group}`" if flag.group and above <= here else f"`{flag.name}`"


def python() -> str:
    """Return docs/python-reference.md: signature and docstring of each function, and the members of each class."""
    lines = [_PYTHON]
    things = [getattr(fedgpt2, name) for name in fedgpt2.__all__ if name != "__version__"]
    for thing in sorted(things, key=inspect.isclass):
        node = ast.parse(inspect.getsource(thing)).body[0]
        lines += [f"## `{thing.__name__}`", ""]
        if isinstance(node, ast.FunctionDef):
            lines += ["```python", _signature(node), "```", ""]
        lines += [inspect.getdoc(thing) or "", ""]
        members = [*_members(node)] if isinstance(node, ast.ClassDef) else []
        lines += [*members, ""] if members else []
    return "\n".join(lines)


def _signature(node: ast.FunctionDef) -> str:
    """Return the signature without the types of the arguments, which an editor shows."""
    for argument in ast.walk(node.args):
        if isinstance(argument, ast.arg):
            argument.annotation = None
    arguments = re.sub(r"^self(, )?", "", ast.unparse(node.args))
    returned = ast.unparse(node.returns) if node.returns else "None"
    return f"{node.name}({arguments})" + ("" if returned == "None" else f" -> {returned}")


def _members(node: ast.ClassDef) -> Iterator[str]:
    """Yield a list item for each public method, and for each attribute that has a docstring."""
    for member, following in pairwise([*node.body, None]):
        if isinstance(member, ast.FunctionDef) and not member.name.startswith("_"):
            yield f"- `{_signature(member)}`: {(ast.get_docstring(member) or '').splitlines()[0]}"
        elif isinstance(member, ast.AnnAssign) and isinstance(following, ast.Expr):
            yield f"- `{ast.unparse(member.target)}`: {ast.literal_eval(following.value)}"


def _row(flag: Flag) -> str:
    note = f". {flag.note.removesuffix('.')}" if flag.note else ""
    note = re.sub(r"\b[\w-]+\.md\b", r"[\g<0>](\g<0>)", note)
    return f"| {_name(flag)} | {_default(flag)} | {flag.help}{_range(flag)}{note} |".replace("\n", " ")


def _default(flag: Flag) -> str:
    """Return nothing for an empty default, since some settings take the word "none" too."""
    return "" if flag.default in ("", ()) else flag.shown_default


def _name(flag: Flag) -> str:
    return f"**`{flag.name}`**" if flag.common else f"`{flag.name}`"


def _range(flag: Flag) -> str:
    most = None if flag.most is None or flag.most >= _NO_BOUND else flag.most
    if not flag.least and most is None:
        return ""
    return f" (at least {flag.least:.10g})" if most is None else f" ({flag.least:.10g} to {most:.10g})"


DOCUMENTS = {"settings.md": settings, "python-reference.md": python, "reasons.md": reasons}

if __name__ == "__main__":
    main()
