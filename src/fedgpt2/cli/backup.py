"""`fedgpt2 backup`: copy a run, also while it goes on."""

from fedgpt2.api.backup import backup
from fedgpt2.cli.command_settings import BackupSettings
from fedgpt2.errors import UsageError
from fedgpt2.terminal import escaped


def run(settings: BackupSettings) -> int:
    """Copy a run; return the exit code."""
    if not settings.out:
        raise UsageError("--out is missing: name the folder to write")
    copy = backup(settings.run_dir, settings.out, round=settings.round or None)
    print(escaped(f"{settings.out}: {settings.run_dir} after round {copy}"))
    return 0
