"""docs/simulation.md names every attack, and studies/attacks.md has the line of each in the registry."""

import re
from pathlib import Path

from fedgpt2.tools.simulate.attacks.registry import ATTACKS, NAMES

ROOT = Path(__file__).parents[3]


def table() -> str:
    """A line an attack: Markdown."""
    lines = ["| name | what is sent | from | kind |", "|---|---|---|---|"]
    for name in NAMES:
        attack = ATTACKS[name]
        kind = ("adaptive" if attack.adaptive else "fixed") + ("" if attack.alone else ", not alone")
        lines.append(f"| `{name}` | {attack.about} | {attack.source} | {kind} |")
    return "\n".join(lines)


def expanded(pattern: str) -> list[str]:
    """The names that a pattern with braces stands for, as in a shell."""
    braces = re.search(r"\{(.*?)\}", pattern)
    if braces is None:
        return [pattern]
    before, after = pattern[: braces.start()], pattern[braces.end() :]
    return [name for part in braces[1].split(",") for name in expanded(before + part + after)]


def test_the_study_lists_every_attack():
    assert table() in (ROOT / "studies" / "attacks.md").read_text(encoding="utf-8")


def test_the_manual_names_every_attack_once():
    text = (ROOT / "docs" / "simulation.md").read_text(encoding="utf-8")
    rows = text.split("| `--attack` |")[1].split("\n\n")[0]
    assert sorted(name for pattern in re.findall("`(.*?)`", rows) for name in expanded(pattern)) == sorted(NAMES)
