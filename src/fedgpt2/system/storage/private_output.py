"""Tell whether other users of the machine can read what a program prints."""

import os
import stat
from contextlib import suppress
from pathlib import Path
from typing import TextIO

_READ_BY_OTHERS = stat.S_IRGRP | stat.S_IROTH
_ENTERED_BY_OTHERS = stat.S_IXGRP | stat.S_IXOTH


def is_private(stream: TextIO) -> bool:
    """Whether `stream` is a terminal, or a file that only its owner can open. Nobody knows where a pipe ends."""
    with suppress(OSError, ValueError):  # it is no file of the system, as in a notebook, or the system does not name it
        descriptor = stream.fileno()
        mode = os.fstat(descriptor).st_mode
        if not stat.S_ISREG(mode):
            return os.isatty(descriptor)
        if not mode & _READ_BY_OTHERS:
            return True
        folders = Path(f"/proc/self/fd/{descriptor}").readlink().parents
        return any(not folder.stat().st_mode & _ENTERED_BY_OTHERS for folder in folders)
    return False
