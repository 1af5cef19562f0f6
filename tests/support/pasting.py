"""Paste advice into a real shell, as a user does."""

import os
import subprocess

# Names that a shell, the parser of flags or a terminal would change, if they were printed as they are.
AWKWARD = ("two  spaces", "no\u00a0break", "-dash", 'it\'s "$HOME" `id` *;!#\\', "\x1b[2J\tx\ny'\\", "zero\u200bwidth")


def pasted(advice: str) -> list[str]:
    """Return the words that bash passes to a program for the command or flags `advice`."""
    printed = subprocess.run(["bash", "-c", f"printf '%s\\0' {advice}"], capture_output=True, check=True).stdout
    return [os.fsdecode(word) for word in printed.split(b"\0")[:-1]]
