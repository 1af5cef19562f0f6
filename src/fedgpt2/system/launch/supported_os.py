"""Refuse an operating system that the programs cannot run on, before an import fails with a traceback."""

import platform

from fedgpt2.errors import SetupError


def check_system() -> None:
    """Raise SetupError on Windows, which lacks the file locks, signals and resource limits that the programs use."""
    if platform.system() == "Windows":
        raise SetupError(
            "on Windows this runs only inside WSL2: enter `wsl --install` in PowerShell, "
            "and install fedgpt2 again in the Linux that it opens"
        )
