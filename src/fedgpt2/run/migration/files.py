"""The files that a migration and a reader's converted copy both handle."""

import os
import shutil
from pathlib import Path

LEDGER = "ledger.sqlite"
CONVERTED = ".migrated"  # suffix of a checkpoint's converted files until the commit


def checkpoint_folders(directory: Path) -> list[Path]:
    """Return the checkpoints of the run in `directory`, oldest first."""
    return sorted(path for path in directory.glob("checkpoints/round-*") if path.is_dir())


def link_or_copy(source: Path, target: Path) -> None:
    """Give the file `source` a second name, or copy it where that is impossible. Raises OSError."""
    try:
        os.link(source, target)
    except OSError:  # another file system, or one without hard links
        shutil.copy2(source, target)
