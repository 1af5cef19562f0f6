"""Make the text of `--help` (common settings) and `--help-all` (all settings, by group)."""

import textwrap
from collections.abc import Iterator, Sequence

from fedgpt2.cli.commands import HELP_ALL
from fedgpt2.config.flags import ENV_PREFIX, Flag
from fedgpt2.terminal import help_width

_INDENT = 32  # column at which the descriptions start


def help_text(
    flags: Sequence[Flag],
    *,
    prog: str,
    about: str,
    example: str,
    everything: bool,
    shown: str = "",
) -> str:
    """Return the help of a command: its common settings and an example, or with `everything` all settings by group.

    `shown`: the keys of the settings to show in place of the common ones. If a command marks none, all are shown.
    """
    chosen = [flag for key in shown.split() for flag in flags if flag.key == key]
    common = chosen or [flag for flag in flags if flag.common] or list(flags)
    lines = [f"usage: {prog} [--config FILE] [--NAME VALUE ...]", "", *textwrap.wrap(about, help_width()), ""]
    if example:
        lines += [f"example: {example}", ""]
    lines += _by_group(flags) if everything else [_entry(*_of(flag)) for flag in common]
    if not everything and len(common) < len(flags):
        lines += ["", f"{prog} {HELP_ALL} shows {len(flags) - len(common)} more settings."]
    lines += ["", *textwrap.wrap(_SOURCES, help_width())]
    return "\n".join(lines)


_SOURCES = (
    f"Settings may also come from the environment (--run.dir is {ENV_PREFIX}_RUN__DIR) or a TOML file "
    "(--config FILE); flags override the environment, the environment overrides the file. docs/settings.md explains "
    "the settings of a run."
)


def _by_group(flags: Sequence[Flag]) -> Iterator[str]:
    yield "general:"
    yield _entry("--config FILE", "TOML file with settings")
    yield _entry("-h, --help", "show the common settings and exit")
    yield _entry(HELP_ALL, "show all settings and exit")
    for name in dict.fromkeys(["", *(flag.group for flag in flags)]):
        if name:
            yield f"\n{name}:"
        yield from (_entry(*_of(flag)) for flag in flags if flag.group == name)


def _of(flag: Flag) -> tuple[str, str]:
    obvious = flag.default in ("", ()) or flag.default is False
    return f"{flag.name} {flag.metavar}".rstrip(), flag.help + ("" if obvious else f" [{flag.shown_default}]")


def _entry(name: str, text: str) -> str:
    """Format a setting and its description, which starts on a new line if the name is long."""
    start = f"  {name}"
    first = start.ljust(_INDENT) if len(start) < _INDENT else f"{start}\n{' ' * _INDENT}"
    wrapped = textwrap.wrap(text, max(help_width() - _INDENT, 40))
    return first + f"\n{' ' * _INDENT}".join(wrapped)
