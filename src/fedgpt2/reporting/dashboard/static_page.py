"""Write the page of a run as files for any web host.

    index.html assets/    the same page that a validator serves
    page.json             the rounds and the table of miners, see `live_run.PageData`
    miners/N.json         ratings and last rounds of the miner in row N of that table, from 0
The files hold hotkeys, names and numbers. They lack all that may be private: addresses, paths, settings, notices, the
details of errors, and the model's samples, which may repeat the text.
"""

from collections import defaultdict, deque
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path

import msgspec
from msgspec.structs import replace

from fedgpt2.errors import UsageError
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.live_run import PageData
from fedgpt2.reporting.dashboard.live_status import is_running
from fedgpt2.reporting.dashboard.server import LAST_ROUNDS, POLICY, PUBLIC_TEXTS, assets, explanations
from fedgpt2.reporting.observe.miner_names import Names
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stop_losses import records_with_stop_losses
from fedgpt2.run.ledger.stored_end import end_at_rest
from fedgpt2.system.storage.files import disk_errors, write_durably

_MARK = b'<meta name="fedgpt2" content="static">'  # tells the scripts that there is no server
_OF_RESULT = ("status", "fault", "reason", "verdict", "unpaid")
_OF_WORK = ("claimed_loss", "sent", "committed", "rating", "sigma", "pay", "weight")


def write_page(folder: Path, start: RunStart, out: Path) -> None:
    """Write the page of the run in `folder` to the folder `out`, over an earlier page. Blocking.

    Raises UsageError if `out` holds something else, and RunDirectoryError for a damaged ledger or a failed write.
    """
    _check_target(out)
    files = {f"assets/{name}": body for name, body in assets().items()}
    page = files.pop("assets/index.html")
    policy = f'<meta http-equiv="Content-Security-Policy" content="{POLICY}">'.encode()
    index = page.replace(b"<title>", b"\n    ".join([_MARK, policy, b"<title>"]))
    for name, body in {**files, **_data_files(folder, start), "index.html": index}.items():
        with disk_errors(out):
            (out / name).parent.mkdir(parents=True, exist_ok=True)
        write_durably(out / name, body)


def _check_target(out: Path) -> None:
    """Refuse a folder whose other files would be published, such as the run's. Hidden ones, like .git, may be there."""
    index = out / "index.html"
    if not out.exists() or (index.is_file() and _MARK in index.read_bytes()):
        return
    if not out.is_dir() or any(not each.name.startswith(".") for each in out.iterdir()):
        raise UsageError(f"--out {out}: holds something else than a run's page; name a new or empty folder")


def _data_files(folder: Path, start: RunStart) -> dict[str, bytes]:
    """Return the content of page.json and of the miners' files, by name."""
    last_rounds: defaultdict[str, deque[object]] = defaultdict(lambda: deque(maxlen=LAST_ROUNDS))
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        history = History(_public_start(start), names=Names(ledger.names()))
        for record in records_with_stop_losses(ledger):
            history.add(_public_round(record))
            for miner in record.miners:
                last_rounds[miner.hotkey].appendleft(_miner_round(record, miner))
        history.updated = ledger.committed_at(history.round)
        run_dir = start.run_dir or str(folder)
        if not is_running(Path(run_dir)):
            history.finished(replace(end_at_rest(ledger, run_dir, folder), run_dir="", model=""))
    history.waiting("a saved copy")
    data = PageData.of(history)
    files = {"page.json": msgspec.json.encode({"run": data, **explanations()})}
    for row, hotkey in enumerate(history.miners):
        details = {"series": history.series[hotkey].columns(), "rounds": list(last_rounds[hotkey])}
        files[f"miners/{row}.json"] = msgspec.json.encode(details)
    return files


def _public_start(start: RunStart) -> RunStart:
    return RunStart(
        model=start.model,
        source=start.source if start.source in PUBLIC_TEXTS else "",
        rounds=start.rounds,
        tokens=start.tokens,
        unigram_loss=start.unigram_loss,
        bigram_loss=start.bigram_loss,
        among_friends=start.among_friends,
        text_tokens=start.text_tokens,
        epoch_offset=start.epoch_offset,
        is_resumable=False,  # not by those who read a published page
        site_units=start.site_units,
        protected_epochs=start.protected_epochs,
    )


def _public_round(record: RoundRecord) -> RoundRecord:
    direct = record.is_direct  # then the detail only counts the steps
    miners = tuple(
        replace(miner, axon=miner.hotkey, detail=miner.detail if direct else None) for miner in record.miners
    )
    return replace(record, miners=miners, sample=None)


def _miner_round(record: RoundRecord, miner: MinerRecord) -> Mapping[str, object]:
    """Return the public part of a `server.MinerRound`."""
    public = {name: getattr(miner, name) for name in (*_OF_RESULT, *_OF_WORK)}
    return {"round": record.round, "applied": record.applied, "record": public}
