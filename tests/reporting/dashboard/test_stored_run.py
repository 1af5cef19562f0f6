"""The state of a run on disk follows from what it has stored, and from whether its process lives."""

import asyncio
import fcntl
import json
import os
import shutil
import threading
import time
from contextlib import asynccontextmanager, closing
from urllib.parse import urljoin

import aiohttp
import pytest
from msgspec.structs import replace

from fedgpt2.config import Dashboard
from fedgpt2.errors import RunDirectoryError
from fedgpt2.event_loop import Stop
from fedgpt2.protocol.sites import Schedule, Size
from fedgpt2.reporting.dashboard.history import History
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.live_status import FILE, keeping_presence
from fedgpt2.reporting.dashboard.show_run import show_run, watched
from fedgpt2.reporting.dashboard.stored_run import read_rounds, read_stored
from fedgpt2.reporting.observe.observer import Absence, Observer, RunStart, Waiting
from fedgpt2.reporting.observe.view import Status
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import Group, Site, store_group
from fedgpt2.run.ledger.stored_end import (
    EndCause,
    RunEnd,
    complete_end,
    forget_discarded_end,
    record_end,
    store_interruption,
    store_outcome,
)
from fedgpt2.run.run_info import read_info, write_info
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.storage.locks import exclusive, is_in_use
from tests.federation.program import wait_until
from tests.support.hostile_names import ADA, write_named_run
from tests.support.records import round_record
from tests.support.waiting import TIMEOUT


@pytest.fixture
def run(tmp_path):
    """A run of three rounds without an end."""
    write_named_run(tmp_path / "run")
    return tmp_path / "run"


@pytest.fixture
def ledger(run):
    with closing(Ledger(run / "ledger.sqlite")) as opened:
        yield opened


def standing(run):
    history = History()
    history.adopt(read_stored(run).presence)
    return history.standing


def save(run, ledger):
    number = ledger.last_round()
    (run / "checkpoints" / f"round-{number:06}").mkdir(parents=True)
    ledger.commit_checkpoint(number, ledger.attempt(), f"round-{number:06}")


def train(ledger):
    ledger.commit_round(round_record(ledger.last_round() + 1), sender=None)


def finish(run, ledger):
    save(run, ledger)
    (run / "export").mkdir()
    complete_end(ledger, record_end(ledger, EndCause.LENGTH, 0))
    store_outcome(ledger, RunEnd(run_dir=str(run), rounds=ledger.last_round(), model=str(run / "export")))


def change(run, /, **settings):
    info = read_info(run)
    write_info(run, replace(info, settings=info.settings | settings))


def test_a_killed_run_is_not_running_and_says_where_it_goes_on(run, ledger):
    assert (standing(run).status, standing(run).export) == (Status.STOPPED, "")
    assert "begins anew" in standing(run).state
    save(run, ledger)
    train(ledger)
    found = standing(run)
    assert found.state.startswith("not running")
    assert "goes on after round 3" in found.state
    assert str(run) in found.export
    assert str(run) in found.resume


def test_a_run_trains_while_a_process_has_its_lock(run):
    with exclusive(run, "is in use"):
        assert standing(run).status is Status.TRAINING
    assert standing(run).status is Status.STOPPED


def test_what_a_process_says_of_itself_counts_only_while_it_lives(run, tmp_path):
    with exclusive(run, "is in use"), keeping_presence() as observer:
        observer.started(RunStart(run_dir=str(run), rounds=70))
        observer.waiting(Waiting(f"round 4: waiting for {ADA}", 4, {ADA: ADA}, is_held_up=True, advice="do this"))
        wait_until(lambda: standing(run).status is Status.WAITING, "the wait")
        assert (standing(run).awaited, standing(run).advice) == ([ADA], "do this")
        assert read_stored(run).presence.start.rounds == 70
        assert (run / FILE).stat().st_mode & 0o077 == 0
        copy = shutil.copytree(run, tmp_path / "copy")
        observer.round_done(round_record(4))
        wait_until(lambda: standing(run).status is Status.TRAINING, "the end of the wait")
    assert not (run / FILE).exists()
    assert standing(copy).state.startswith("not running")


def test_without_locks_the_process_itself_is_looked_for(run, monkeypatch):
    def lacking(*_):
        raise OSError

    monkeypatch.setattr(fcntl, "flock", lacking)
    monkeypatch.setattr(fcntl, "lockf", lacking)
    with exclusive(run, "is in use"), keeping_presence() as observer:
        observer.started(RunStart(run_dir=str(run)))
        wait_until(lambda: standing(run).status is Status.TRAINING, "the process")
        left = json.loads((run / FILE).read_bytes())
    (run / FILE).write_text(json.dumps(left | {"pid": 2**22 + 1}))
    assert standing(run).status is Status.STOPPED


def test_a_look_at_the_lock_keeps_no_validator_out(run):
    (run / "lock").touch()
    with (run / "lock").open() as looking:
        fcntl.flock(looking, fcntl.LOCK_SH)
        release = threading.Timer(0.05, fcntl.flock, (looking, fcntl.LOCK_UN))
        release.start()
        with exclusive(run, "is in use"):
            assert is_in_use(run)
            with pytest.raises(RunDirectoryError, match="is in use"), exclusive(run, "is in use"):
                pass
        release.join()


@pytest.mark.parametrize("cause", [EndCause.SIGNAL, EndCause.OUTAGE])
def test_an_end_holds_until_another_round_is_trained(run, ledger, cause):
    finish(run, ledger)
    store_interruption(ledger, EndCause.ERROR)
    told = store_outcome(ledger, RunEnd(run_dir=str(run), rounds=3, cause=cause))
    assert (told.cause, told.model) == (EndCause.LENGTH, str(run / "export"))
    assert standing(run).end == told

    train(ledger)
    assert (standing(run).end.cause, standing(run).end.model) == (EndCause.CUT_OFF, "")
    store_interruption(ledger, EndCause.ERROR)
    assert "error" in standing(run).state


def test_an_end_that_was_discarded_does_not_return_with_its_round(run, ledger):
    finish(run, ledger)
    ledger.commit_resume(2, 1)
    forget_discarded_end(ledger)
    train(ledger)
    assert standing(run).status is Status.STOPPED


def test_a_copy_names_no_export_that_it_lacks(run, ledger):
    finish(run, ledger)
    (run / "export").rmdir()
    found = standing(run)
    assert (found.status, found.end.model, found.resume) == (Status.FINISHED, "", "")
    assert found.export.startswith("fedgpt2 export")


def test_a_backup_of_an_earlier_round_is_not_finished(run, ledger):
    save(run, ledger)
    train(ledger)
    finish(run, ledger)
    (run / "checkpoints" / "round-000004").rmdir()
    assert standing(run).status is Status.STOPPED
    assert "goes on after round 3" in standing(run).state


def test_a_finished_run_that_version_0_8_has_reopened_is_finished(run, ledger):
    finish(run, ledger)
    ledger.set_meta({"outcome": "null"})
    (run / "export" / "run.json").write_text(json.dumps({"ledger_head": ledger.head}))
    assert (standing(run).status, standing(run).end.model) == (Status.FINISHED, str(run / "export"))


def test_a_demo_does_not_say_that_its_command_goes_on(run, ledger):
    save(run, ledger)
    store_interruption(ledger, EndCause.SIGNAL)
    assert "goes on" in standing(run).state
    wallet = {"name": "validator", "path": "runs/demo/wallets"}
    change(run, wallet=wallet, run={"dir": "runs/demo"}, data={"source": "sample"}, model={"preset": "nano"})
    assert (standing(run).state, standing(run).resume) == ("stopped after round 3", "")


def test_the_time_of_a_round_is_that_of_its_commit_or_unknown(run, ledger):
    began = time.time()
    train(ledger)
    for file in run.iterdir():
        os.utime(file, (0, 0))
    assert began - 1 < read_rounds(run).updated < time.time() + 1
    ledger._db.rows("DELETE FROM meta WHERE key GLOB 'committed/*'")
    assert read_rounds(run).updated is None


async def test_a_miner_that_is_back_has_not_left():
    page = LiveRun()
    page.named(ADA, "Ada")
    page.notice(Absence(f"{ADA}: has left", ADA))
    page.miners_connected(set())
    assert "has left" in json.loads(page.data())["notices"][-1]
    page.miners_connected({ADA})
    (notice,) = json.loads(page.data())["notices"]
    assert (notice[:3], notice[-7:]) == ("Ada", "is back")


@asynccontextmanager
async def reading(address):
    """Yield a function that waits until the page's data, with its settings, meets a condition."""

    async def once(condition):
        async with asyncio.timeout(TIMEOUT):
            while True:
                data = {}
                for path in ("settings", "run"):
                    async with client.get(urljoin(address, path)) as answer:
                        data |= await answer.json() if answer.ok else {}
                if "settings" in data and data["complete"] and condition(data):
                    return data
                await asyncio.sleep(0.01)

    async with aiohttp.ClientSession() as client:
        yield once


async def test_the_dashboard_follows_rounds_settings_and_another_run(run, monkeypatch):
    monkeypatch.setattr("fedgpt2.reporting.dashboard.show_run._POLL_SECONDS", 0.01)
    stop, address = Stop(), asyncio.Queue()
    showing = asyncio.create_task(show_run(run, Dashboard(*free_ports(1)), stop, address.put_nowait))
    async with reading(await address.get()) as once:
        first = await once(lambda data: len(data["rounds"]) == 3)
        change(run, rounds=90)
        with closing(Ledger(run / "ledger.sqlite")) as ledger:
            train(ledger)
            await once(lambda data: (len(data["rounds"]), data["start"]["rounds"]) == (4, 90))
            ledger.commit_resume(2, 1)
            await once(lambda data: len(data["rounds"]) == 2)

        shutil.rmtree(run)
        await once(lambda data: "holds no run" in data["standing"]["state"] and not data["rounds"])
        write_named_run(run, rounds=1)
        other = await once(lambda data: len(data["rounds"]) == 1)
    assert other["identity"] != first["identity"]
    stop.set()
    await showing


async def test_a_start_that_waits_shows_its_earlier_rounds_and_its_new_settings(run):
    addresses = []
    async with watched(Dashboard(*free_ports(1)), Observer(), addresses.append) as observer:
        observer.configured({"rounds": 90})
        observer.opened(RunStart(run_dir=str(run), resumed_after=3))
        observer.miners_connected({ADA})
        async with reading(*addresses) as once:
            data = await once(lambda data: len(data["rounds"]) == 3)
            assert (data["settings"], data["standing"]["present"]) == ({"rounds": 90}, [ADA])
            assert data["standing"]["status"] == "starting"
            observer.opened(RunStart(run_dir=str(run)))  # no round had a checkpoint
            await once(lambda data: not data["rounds"])


@pytest.mark.parametrize(
    ("persons", "units"),
    [((False, False), "records"), ((True, True), "persons"), ((False, True), "persons or records")],
)
def test_a_protected_run_says_what_its_sites_count(run, ledger, persons, units):
    size = Size(fingerprint="0" * 64, sequences=9, targets=9, answers=9, held_out=0, conversations=True)
    sites = [Site(hotkey=f"site {at}", size=replace(size, persons=each), joined=0) for at, each in enumerate(persons)]
    schedule = Schedule(steps_per_epoch=2, fresh=(1.0,) * 6, tied=(0.0,) * 6, batch=4.0)
    store_group(ledger, Group(sites=tuple(sites), schedule=schedule))
    start = read_stored(run).presence.start
    assert (start.site_units, start.rounds, start.protected_epochs) == (units, 6, 3)
