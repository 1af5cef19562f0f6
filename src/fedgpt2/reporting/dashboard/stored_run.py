"""Read a run on disk for its page: its rounds, and its state by what it has stored and whether its process lives.

The functions are blocking, and raise RunDirectoryError.
"""

from collections.abc import Mapping
from contextlib import closing
from itertools import takewhile
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from fedgpt2.config import Model
from fedgpt2.errors import RunDirectoryError
from fedgpt2.network.link.axon_address import parse
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.live_status import Presence, is_running, read_presence
from fedgpt2.reporting.observe.among_friends import was_among_friends
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.reporting.observe.protected_run import with_protection
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stop_losses import read_stop_losses, records_with_stop_losses
from fedgpt2.run.ledger.stored_end import end_at_rest, read_outcome
from fedgpt2.run.run_info import count_sites, read_info, without_site_data
from fedgpt2.types import Hotkey


class Stored(NamedTuple):
    """A run on disk at one moment."""

    run_id: str
    copy: Path | None  # see `LiveRun`
    has_sites: bool
    presence: Presence
    names: dict[Hotkey, str]
    round: int
    attempt: int  # a validator raises it when it discards rounds
    stop_losses: dict[int, float]
    later: list[RoundRecord]  # the rounds that were asked for, in order

    def continues(self, earlier: "Stored") -> bool:
        """Whether the rounds that the run had at the `earlier` moment are still as they were."""
        is_same = (self.run_id, self.attempt) == (earlier.run_id, earlier.attempt)
        return is_same and self.round >= earlier.round and self.stop_losses == earlier.stop_losses


def read_stored(run_dir: Path, copy: Path | None = None, after: int | None = None) -> Stored:
    """Read the run in `run_dir`, with its rounds `after` this one; None: without any.

    `copy`: its converted copy, which is used as long as the run has the format of an earlier release.
    """
    info = read_info(run_dir)
    if info is None or info.format:
        copy = None
    folder = copy or run_dir
    info = read_info(copy) if copy else info
    if info is None:
        raise RunDirectoryError(f"{run_dir} holds no run")

    lives = is_running(run_dir)  # first: a process that ends meanwhile has then stored its end
    presence = read_presence(run_dir) if lives else None
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        if presence is None:
            presence = _from_ledger(_stored_start(str(run_dir), info.settings, ledger), ledger, folder, lives=lives)
        later = [] if after is None else [*takewhile(lambda record: record.round > after, ledger.newest())][::-1]
        return Stored(
            run_id=info.run_id,
            copy=copy,
            has_sites=bool(count_sites(info.settings)),
            presence=presence,
            names=ledger.names(),
            round=ledger.last_round(),
            attempt=ledger.attempt(),
            stop_losses=read_stop_losses(ledger),
            later=later,
        )


def _stored_start(run_dir: str, settings: Mapping[str, Any], ledger: Ledger) -> RunStart:
    """Describe the run in `run_dir` by its ledger and the `settings` of its config.json."""
    model = Model(settings["model"]["preset"], init=settings["model"].get("init", ""))
    start = RunStart(
        run_dir=run_dir,
        model=model.preset,
        model_name=model.name,
        source=without_site_data(settings)["data"].get("source", ""),
        axons=tuple(str(parse(axon)) for axon in settings.get("axons", {}).get("addresses", ())),
        rounds=settings["rounds"],
        tokens=settings.get("tokens", 0),
        aggregation=settings["aggregation"]["rule"],
        among_friends=was_among_friends(settings),
        text_tokens=int(ledger.meta("text_tokens") or 0),
        epoch_offset=float(ledger.meta("epoch_offset") or 0),
        is_resumable=not _is_demo(settings),
    )
    return with_protection(start, ledger, ledger.last_round())


def _is_demo(settings: Mapping[str, Any]) -> bool:
    """Whether these are the settings of a demo, which in every release has kept a wallet `validator` in its run."""
    wallet = settings.get("wallet", {})
    own = PurePath(settings.get("run", {}).get("dir", ""), "wallets")
    is_own = wallet.get("name") == "validator" and PurePath(wallet.get("path", "")) == own
    return is_own and settings["data"].get("source") == "sample"


def _from_ledger(start: RunStart, ledger: Ledger, folder: Path, *, lives: bool) -> Presence:
    """Return the state of a run without a process, or with one that keeps no presence, as a simulation."""
    is_training = lives and read_outcome(ledger) is None
    return Presence(start=start, end=None if is_training else end_at_rest(ledger, start.run_dir, folder))


def read_rounds(folder: Path, last: int | None = None) -> History:
    """Read the rounds of the run in `folder`: up to round `last`, or all."""
    history = History()
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        for record in takewhile(lambda record: last is None or record.round <= last, records_with_stop_losses(ledger)):
            history.add(record)
        history.updated = ledger.committed_at(history.round)
    return history
