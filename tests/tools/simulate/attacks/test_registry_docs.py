"""studies/attacks.md has the line of each attack in the registry."""

from pathlib import Path

from fedgpt2.tools.simulate.attacks.registry import ATTACKS, NAMES

ROOT = Path(__file__).parents[4]


def table() -> str:
    """A line an attack: Markdown."""
    lines = ["| name | what is sent | from | kind |", "|---|---|---|---|"]
    for name in NAMES:
        attack = ATTACKS[name]
        kind = ("adaptive" if attack.adaptive else "fixed") + ("" if attack.alone else ", not alone")
        lines.append(f"| `{name}` | {attack.about} | {attack.source} | {kind} |")
    return "\n".join(lines)


def test_the_study_lists_every_attack():
    assert table() in (ROOT / "studies" / "attacks.md").read_text(encoding="utf-8")
