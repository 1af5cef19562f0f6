"""`fedgpt2 dashboard`: show a run on disk on the same web page that a running validator serves."""

import sys
from functools import partial
from pathlib import Path

import msgspec

from fedgpt2 import event_loop
from fedgpt2.api.run_data import simple_models
from fedgpt2.api.runs import StoredRun, open_run
from fedgpt2.api.settings import warn
from fedgpt2.cli.command_settings import DashboardSettings
from fedgpt2.config import path_of
from fedgpt2.errors import CorpusError, RunDirectoryError
from fedgpt2.event_loop import Stop
from fedgpt2.reporting.dashboard.show_run import show_run
from fedgpt2.reporting.dashboard.static_page import write_page
from fedgpt2.reporting.dashboard.stored_run import read_stored
from fedgpt2.run.run_info import count_sites
from fedgpt2.system.launch.browser import browse
from fedgpt2.terminal import escaped, shell_command


def run(settings: DashboardSettings) -> int:
    """Serve the page until stopped, or write it; return the exit code. Raises RunDirectoryError without a run."""
    found = open_run(settings.run_dir)
    if settings.out:
        return publish(found, settings.out)

    async def serve(stop: Stop) -> int:
        browse = partial(_opened, browser=settings.open)
        simple = partial(_simple_losses, found if found.folder != found.path else found.path)  # a copy is made once
        await show_run(found.path, settings.dashboard, stop, browse, say=warn, simple=simple, copy=found.folder)
        return 0

    return event_loop.run(serve)


def publish(found: StoredRun, out: str) -> int:
    """Write the page as files to the folder `out`; return the exit code. Raises UsageError if it holds other files."""
    folder = path_of("--out", out)
    start = read_stored(found.path, found.folder).presence.start
    if losses := _simple_losses(found):
        start = msgspec.structs.replace(start, unigram_loss=losses[0], bigram_loss=losses[1])
    write_page(found.folder, start, folder)
    command = shell_command("python3 -m http.server -b 127.0.0.1", {"-d": folder})
    print(escaped(f"the page is in {folder}, for any web host; to look at it: {command}"))
    return 0


def _opened(address: str, *, browser: bool) -> None:
    """Print the page's address; with `browser`, open it there."""
    print(f"live page: {address}  (Ctrl-C ends it)", flush=True)
    if browser:
        browse(address)


def _simple_losses(run: StoredRun | Path) -> tuple[float, float] | None:
    """Return the losses of simple models of a run's text, if the text is on this machine."""
    try:
        stored = run if isinstance(run, StoredRun) else open_run(run)
        settings = stored.facts["settings"]
        source = settings["data"].get("source", "")
        if source == "refinedweb" or "hf://" in source or count_sites(settings):
            return None
        return simple_models(stored)
    except (CorpusError, RunDirectoryError, OSError) as error:
        print(f"the page lacks the unigram and bigram baselines: {error}", file=sys.stderr)
        return None
