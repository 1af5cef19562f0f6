"""Give a reader a converted, temporary copy of an earlier release's run. The run itself stays as it is."""

import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from fedgpt2.errors import FedGPT2Error
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.files import CONVERTED, LEDGER, checkpoint_folders, link_or_copy
from fedgpt2.run.migration.ledger import RankingConversion, convert_ledger, is_converted
from fedgpt2.run.migration.releases import converted_info, unmigrated_info
from fedgpt2.run.run_info import RunInfo, write_info
from fedgpt2.system.storage.database import copy_untouched
from fedgpt2.system.storage.files import disk_errors


@contextmanager
def readable(directory: Path, say: Callable[[str], None], ranking: RankingConversion | None) -> Iterator[Path]:
    """Yield a directory in which today's code can read the rounds, settings and weights of the run in `directory`.

    That is `directory` itself, unless an earlier release stored the run. Then it is a temporary folder, so the run may
    be read-only or in use, and that release can still go on with it. Do not resume or back up that folder: its
    optimizer state is not converted. Raises RunDirectoryError if the run is damaged, and DiskFullError.

    `ranking`: None for a reader that does not look at the miners' accounts; the copy then lacks them.
    """
    if (stored := unmigrated_info(directory)) is None:
        yield directory
        return
    info = converted_info(directory, stored)
    with disk_errors(Path(tempfile.gettempdir())):
        temporary = tempfile.TemporaryDirectory(prefix="fedgpt2-")
    with temporary as name:
        view = Path(name)
        try:
            _fill_view(view, directory, info.as_trained, say, ranking)
            yield view
        except FedGPT2Error as error:
            error.args = (str(error).replace(name, str(directory)),)
            raise


def _fill_view(
    view: Path, directory: Path, info: RunInfo, say: Callable[[str], None], ranking: RankingConversion | None
) -> None:
    """Write the converted ledger and config.json to `view`, and link the other files of the run."""
    log = directory / f"{LEDGER}-wal"
    with disk_errors(view):
        in_use = log.exists() and log.stat().st_size > 0  # or its validator was killed
        copy_untouched(directory / LEDGER, view / LEDGER)
        with closing(Ledger(view / LEDGER, reading=True)) as ledger:
            last = ledger.last_round()
            secured = [name for _, name in ledger.checkpoints(1)] if in_use else []
        is_committed = is_converted(view / LEDGER)
        for checkpoint in checkpoint_folders(directory.absolute()):
            link = view / "checkpoints" / checkpoint.name
            _link_checkpoint(link, checkpoint, is_committed=is_committed, is_secured=checkpoint.name in secured)
        (view / "checkpoints").mkdir(exist_ok=True)
        for path in directory.absolute().iterdir():
            if not path.name.startswith((LEDGER, "config.json", "checkpoints", "lock", ".")):
                (view / path.name).symlink_to(path)
        write_info(view, info)
        if not is_committed:
            convert_ledger(view / LEDGER, ranking)
        changed = (directory / LEDGER).stat().st_mtime  # the live page shows it
        os.utime(view / LEDGER, (changed, changed))
    if in_use:
        say(f"{directory} is of an earlier version: reading its rounds up to {last}, and no later ones")


def _link_checkpoint(link: Path, checkpoint: Path, *, is_committed: bool, is_secured: bool) -> None:
    """Make the folder `link` with the files of `checkpoint`.

    `is_committed`: whether a migration has ended its step 2, and may have renamed only some of the new files.
    `is_secured`: whether the weights must outlive the checkpoint's removal by a running validator.
    """
    link.mkdir(parents=True)
    with suppress(FileNotFoundError):  # whoever reads the weights reports it
        files = {file.name: file for file in checkpoint.iterdir() if file.suffix != CONVERTED}
        if is_committed:
            files |= {file.stem: file for file in checkpoint.glob(f"*{CONVERTED}")}
        for name, file in files.items():
            if is_secured and name != "optimizer.safetensors":
                link_or_copy(file, link / name)
            else:
                (link / name).symlink_to(file)
