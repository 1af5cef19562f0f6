"""The migration of a stored run loses nothing: not by a kill, a full disk, damage, or a validator on the run."""

import fcntl
import json
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

from fedgpt2.api.backup import backup
from fedgpt2.errors import DiskFullError, RunDirectoryError
from fedgpt2.run import checkpoints
from fedgpt2.run.ledger.hash_chain import conversions_digest, pack, unpack
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.run_info import read_info
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from tests.cli.test_stored_runs import read_only  # noqa: F401  (a fixture)
from tests.released.archives import unpack as unpack_archive
from tests.support.records import edit_entry
from tests.support.waiting import TIMEOUT

from .test_full_disk import small_disk  # noqa: F401  (a fixture)

KEPT = "before-migration"
FURTHER = ("wan", "joined", "stopped", "subnet")  # with a new optimizer, a secret to move, an open check, and debts

first = pytest.mark.parametrize("original", ["first"], indirect=True)


@pytest.fixture(scope="module", params=["first", *(pytest.param(name, marks=pytest.mark.slow) for name in FURTHER)])
def original(request, tmp_path_factory):
    """A run as its release left it; nobody changes it."""
    return unpack_archive(request.param, tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="module")
def migrated(original, tmp_path_factory):
    """The content of the run after a migration that nothing disturbed."""
    folder = shutil.copytree(original, tmp_path_factory.mktemp("migrated") / "first")
    upgrade(folder, print, RANKING_CONVERSION)
    return content(folder)


@pytest.fixture
def run(original, tmp_path):
    return shutil.copytree(original, tmp_path / "run", dirs_exist_ok=True)


def content(folder):
    """Path -> bytes of each file; for a ledger, what it holds."""
    files = [path for path in folder.rglob("*") if path.is_file() and not path.name.endswith(("-wal", "-shm", "lock"))]
    return {
        str(file.relative_to(folder)): dump(file) if file.suffix == ".sqlite" else file.read_bytes() for file in files
    }


def is_whole_in(folder, original):
    """Whether `folder` has all files of `original` that a migration or later rounds may change."""
    changing = ("checkpoints", "updates", "checks")
    wanted = {name: each for name, each in content(original).items() if "/" not in name or name.startswith(changing)}
    return wanted.items() <= content(folder).items()


def dump(ledger):
    with closing(sqlite3.connect(f"{ledger.as_uri()}?mode=ro", uri=True)) as db:
        return list(db.iterdump())


def models(folder):
    with (
        readable(folder, print, RANKING_CONVERSION) as path,
        closing(Ledger(path / "ledger.sqlite", reading=True)) as ledger,
    ):
        ledger.verify()
        ((number, name),) = ledger.checkpoints(1)
        weights = checkpoints.load(path / "checkpoints", name, read_info(path).model.schema(), None)
        assert weights.state["model"] == ledger.model_after(number)
        return [record.model for record in ledger.records()]


def written_models(folder):
    return [json.loads(line)["model"] for line in (folder / "rounds.jsonl").read_text().splitlines()]


@pytest.mark.slow
def test_the_old_run_is_kept_whole_and_a_second_call_does_nothing(run, original, migrated):
    said = []
    upgrade(run, said.append, RANKING_CONVERSION)
    assert is_whole_in(run / KEPT, original)
    assert (run / "rounds.jsonl").read_bytes() == (original / "rounds.jsonl").read_bytes()
    assert (run / KEPT / "evaluation.key").stat().st_mode & 0o077 == 0
    assert str(run / KEPT) in said[0]
    upgrade(run, pytest.fail, RANKING_CONVERSION)
    assert content(run) == migrated
    with readable(run, pytest.fail, RANKING_CONVERSION) as path:
        assert path == run


@pytest.mark.slow
def test_other_folders_are_left_alone_without_loading_torch(tmp_path):
    folders = [unpack_archive("wan", tmp_path), tmp_path / "missing", tmp_path / "wan.ranking.json", tmp_path]
    upgrade(folders[0], print, RANKING_CONVERSION)
    before = content(tmp_path)
    program = (
        "import sys, pathlib, fedgpt2.run.migration.in_place as runs\n"
        "for name in sys.argv[1:]: runs.upgrade(pathlib.Path(name), sys.exit, None)\n"
        "assert not {'torch', 'numpy'} & sys.modules.keys()"
    )
    subprocess.run([sys.executable, "-c", program, *folders], check=True)
    assert content(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("every_step", [False, pytest.param(True, marks=pytest.mark.slow(ci=False))])
def test_a_kill_loses_nothing(federation, original, migrated, every_step):
    def killed(step):
        folder = shutil.copytree(original, federation.folder / f"run-{step}")
        return folder, federation.start("migration", [folder, step], program="killed_migration:main")

    whole = killed(0)[1]
    whole.ended()
    steps, before = whole.out.splitlines(), content(original)
    commit = len(steps) - steps[::-1].index("COMMIT")
    renames = [number for number, step in enumerate(steps, 1) if step.startswith("os.rename")]
    turning = (commit, commit + 1, *renames)
    for step in range(1, len(steps) + 1) if every_step else turning:
        folder, program = killed(step)
        assert program.exit_code(TIMEOUT) == -signal.SIGKILL
        if step <= commit:  # its release could go on
            shutil.copytree(folder, folder / "seen", ignore=shutil.ignore_patterns(".migration.tmp", "seen"))
            assert before.items() <= content(folder / "seen").items(), steps[step - 1]
            shutil.rmtree(folder / "seen")
        assert models(folder) == written_models(original), steps[step - 1]
        upgrade(folder, print, RANKING_CONVERSION)
        assert content(folder) == migrated, steps[step - 1]
        shutil.rmtree(folder)


@pytest.mark.slow
@pytest.mark.parametrize("original", ["first", "wan"], indirect=True)
def test_a_full_disk_loses_nothing(small_disk, original, migrated):  # noqa: F811
    """The disk has room for ever more of the migration, until it has room for all of it."""
    run = shutil.copytree(original, small_disk / "first", ignore=shutil.ignore_patterns("*-shm", "*-wal"))
    filler, failures = small_disk / "filler", set()
    with filler.open("wb") as file:
        file.write(bytes(shutil.disk_usage(small_disk).free))
    while True:
        try:
            upgrade(run, print, RANKING_CONVERSION)
            break
        except DiskFullError as error:
            failures.add(str(error))
        shutil.copytree(run, seen := small_disk.parent / "seen")  # to read a ledger, SQLite needs room
        assert is_whole_in(seen / KEPT if (seen / KEPT).exists() else seen, original)
        assert models(seen) == written_models(original)
        shutil.rmtree(seen)
        with filler.open("r+b") as file:
            file.truncate(filler.stat().st_size - 64_000)
    assert len(failures) > 1
    filler.unlink()
    assert content(run) == migrated


def test_a_run_in_use_is_read_but_not_migrated(run, original):
    with (run / "lock").open("w") as lock, closing(sqlite3.connect(run / "ledger.sqlite")) as writer:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(RunDirectoryError, match="in use by a validator of an earlier version; stop it"):
            upgrade(run, pytest.fail, RANKING_CONVERSION)
        assert content(run) == content(original)
        with writer:
            writer.execute("INSERT INTO axons VALUES ('127.0.0.1:1', 'a')")
        said = []
        with readable(run, said.append, RANKING_CONVERSION) as path:
            shutil.rmtree(run / "checkpoints")  # as the validator does after later rounds
            assert models(path) == written_models(original)
        assert f"rounds up to {len(written_models(original))}" in said[0]
    assert not path.exists()


def test_a_run_that_cannot_be_written_is_read_and_backed_up(run, original, read_only):  # noqa: F811
    read_only(run)
    assert models(run) == written_models(original)
    copy = run.with_name("copy")
    assert backup(run, copy) == len(written_models(original))
    upgrade(copy, print, RANKING_CONVERSION)
    assert models(copy) == written_models(original)
    with pytest.raises(RunDirectoryError, match=f"cannot use {run}"):
        upgrade(run, print, RANKING_CONVERSION)


@first
@pytest.mark.parametrize(
    ("damage", "complaint"),
    [
        (lambda run: edit_entry(run / "ledger.sqlite", 2, lambda body: body[:-9]), "record of round 2 is damaged"),
        (lambda run: (run / "manifest.json").write_text("{}"), "manifest.json is damaged"),
    ],
)
def test_a_damaged_run_is_refused_and_stays_as_it_is(run, damage, complaint):
    damage(run)
    before = content(run)
    for opening in (lambda: upgrade(run, print, RANKING_CONVERSION), lambda: models(run)):
        with pytest.raises(RunDirectoryError, match=f"^{run}/.*{complaint}"):
            opening()
    assert content(run) == before


@first
def test_a_damaged_checkpoint_does_not_keep_the_others_from_being_migrated(run, migrated):
    damaged = shutil.copytree(run / "checkpoints" / "round-000009", run / "checkpoints" / "round-000006")
    (damaged / "optimizer.safetensors").write_bytes(b"lost")
    said = []
    upgrade(run, said.append, RANKING_CONVERSION)
    assert any(str(damaged) in line for line in said)
    assert migrated.items() <= content(run).items()


@first
@pytest.mark.parametrize("with_digest", [False, True])
def test_an_edited_conversion_is_found(run, with_digest):
    upgrade(run, print, RANKING_CONVERSION)
    with closing(Ledger(run / "ledger.sqlite")) as ledger, closing(sqlite3.connect(run / "ledger.sqlite")) as db:
        ledger.verify()
        with db:
            ((body,),) = db.execute("SELECT body FROM conversions WHERE seq = 1")
            db.execute("UPDATE conversions SET body = ? WHERE seq = 1", [pack(unpack(body).replace(":128", ":129"))])
            if with_digest:
                digest = conversions_digest(db.execute("SELECT seq, body FROM conversions"))
                db.execute("UPDATE meta SET value = ? WHERE key = 'conversions'", [digest])
        with pytest.raises(RunDirectoryError, match="was edited"):
            ledger.verify()


@pytest.mark.slow
@first
def test_a_run_that_was_killed_between_checkpoints_goes_back_with_its_accounts(run):
    upgrade(run, print, RANKING_CONVERSION)
    with closing(Ledger(run / "ledger.sqlite")) as ledger:
        opening = ledger.opening_accounts()
        assert opening.round == 9
        ledger.commit_resume(6, ledger.attempt() + 1)
        assert (ledger.opening_accounts().round, ledger.opening_accounts().accounts) == (6, opening.accounts)
        ledger.verify()
