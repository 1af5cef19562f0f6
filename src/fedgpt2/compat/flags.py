"""The flags that a program had only in a released version."""

from collections.abc import Sequence

from fedgpt2.compat.former import FORMER, Former
from fedgpt2.config.flags import Flag

__all__ = ["former_flags"]


def former_flags(flags: Sequence[Flag]) -> tuple[Flag, ...]:
    """Return the former settings of the program that has `flags` today. They have no help text."""
    keys = {flag.key for flag in flags}
    had = {key: former for key, former in FORMER.items() if former.beside in keys and key not in keys}
    return tuple(_flag(key, former) for key, former in had.items())


def _flag(key: str, former: Former) -> Flag:
    least = None if isinstance(former.default, str) else former.least
    return Flag(key, type(former.default), False, former.default, "", least=least, most=former.most)
