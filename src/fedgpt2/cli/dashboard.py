"""`fedgpt2 dashboard`: show a run on disk on the same web page that a running validator serves."""

import sys
from functools import partial

import msgspec

from fedgpt2 import event_loop
from fedgpt2.api.evaluate import simple_models
from fedgpt2.api.runs import StoredRun, open_run
from fedgpt2.cli.commands import DashboardSettings
from fedgpt2.config import Model, path_of
from fedgpt2.errors import CorpusError
from fedgpt2.event_loop import Stop
from fedgpt2.network.link.client import parse
from fedgpt2.reporting.dashboard.program import show_run, write_page
from fedgpt2.reporting.ledger.run_info import count_sites, without_site_data
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.reasons import was_among_friends
from fedgpt2.system.machine import browse
from fedgpt2.terminal import escaped, shell_command


def run(settings: DashboardSettings) -> int:
    """Serve the page until stopped, or write it; return the exit code. Raises RunDirectoryError without a run."""
    found = open_run(settings.run_dir)
    if settings.out:
        return publish(found, settings.out)
    start = _start(found)

    async def serve(stop: Stop) -> int:
        browse = partial(_opened, browser=settings.open)
        simple = partial(_with_simple_models, start, found)
        await show_run(start, settings.dashboard, stop, browse, simple, found.folder)
        return 0

    return event_loop.run(serve)


def publish(found: StoredRun, out: str) -> int:
    """Write the page as files to the folder `out`; return the exit code. Raises UsageError if it holds other files."""
    folder = path_of("--out", out)
    write_page(found.folder, _with_simple_models(_start(found), found), folder)
    command = shell_command("python3 -m http.server -b 127.0.0.1", {"-d": folder})
    print(escaped(f"the page is in {folder}, for any web host; to look at it: {command}"))
    return 0


def _opened(address: str, *, browser: bool) -> None:
    """Print the page's address; with `browser`, open it there."""
    print(f"live page: {address}  (Ctrl-C ends it)", flush=True)
    if browser:
        browse(address)


def _with_simple_models(start: RunStart, run: StoredRun) -> RunStart:
    """Add the losses of simple models of the same text, if the text is on this machine."""
    if start.source == "refinedweb" or "hf://" in start.source or count_sites(run.facts["settings"]):
        return start
    try:
        unigram, bigram = simple_models(run)
    except (CorpusError, OSError) as error:
        print(f"the page lacks the unigram and bigram baselines: {error}", file=sys.stderr)
        return start
    return msgspec.structs.replace(start, unigram_loss=unigram, bigram_loss=bigram)


def _start(run: StoredRun) -> RunStart:
    settings = run.facts["settings"]
    model = Model(settings["model"]["preset"], init=settings["model"].get("init", ""))
    return RunStart(
        run_dir=str(run.path),
        model=model.preset,
        model_name=model.name,
        source=without_site_data(settings)["data"].get("source", ""),
        axons=tuple(str(parse(axon)) for axon in settings.get("axons", {}).get("addresses", ())),
        rounds=settings["rounds"],
        tokens=settings.get("tokens", 0),
        aggregation=settings["aggregation"]["rule"],
        among_friends=was_among_friends(settings),
    )
