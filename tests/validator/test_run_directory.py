"""Whose run a directory holds, and where it goes on."""

import errno
import fcntl
import hashlib
import json
import shutil
from pathlib import Path

import pytest
import torch

from fedgpt2.config import Data
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import CheckpointError, RunDirectoryError
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.run import directory as run_directory
from fedgpt2.run.directory import open_run_directory
from fedgpt2.validator.step.training_state import Training

from .conftest import MINERS, answer, run_row, with_settings

HONEST = {MINERS[0]: answer}


@pytest.fixture
def train(running):
    """Run rounds up to a number; returns the weights and moments after the last."""

    async def run_to(config, last, *, save_last=False):
        with running(config, HONEST) as run:
            ledger = run.directory.ledger
            for number in range(ledger.last_round() + 1, last + 1):
                await run_row(run, number, ledger.attempt())
            if save_last:
                run.directory.save_last(run.training, config.checkpoint.keep)
            moments = run.training.optimizer.tensors()
            return [run.training.weights.flat.clone(), *(tensor.clone() for tensor in moments.values())]

    return run_to


def facts(config):
    return json.loads((config_path(config) / "config.json").read_text())


def config_path(config):
    return Path(config.run.dir)


def test_a_runs_name_and_key_come_from_what_it_is_given_to_draw(config, corpus):
    drawn = iter([b"\1" * 32, b"\2" * 32])
    with open_run_directory(config, corpus, lambda size: next(drawn)) as directory:
        assert {directory.run_id, directory.key.hex()} == {"01" * 32, "02" * 32}


def test_a_new_run_commits_to_its_key_and_keeps_it_secret(opened, config, corpus):
    with opened(config) as (directory, _, done):
        assert done == 0
        key = directory.key
    written = facts(config)
    assert written["evaluation_key_sha256"] == hashlib.sha256(key).hexdigest()
    assert key.hex() not in (config_path(config) / "config.json").read_text()
    assert (config_path(config) / "evaluation.key").stat().st_mode & 0o077 == 0
    assert written["manifest_digest"] == corpus.manifest.digest()
    assert (written["run_id"], written["seed"], written["earlier_keys"]) == (directory.run_id, 1337, [])
    assert {"torch", "fedgpt2"} <= set(written["versions"])
    assert opened.notices == []


def test_the_key_of_a_run_that_goes_on_stays(opened, config):
    keys, runs = [], []
    for _ in range(2):
        with opened(config) as (directory, _, _):
            keys.append(directory.key)
            runs.append(directory.run_id)
    assert keys[0] == keys[1]
    assert runs[0] == runs[1]


async def test_a_finished_run_that_goes_on_draws_a_new_key_and_keeps_the_old_one_checkable(train, opened, config):
    await train(config, 1)
    with opened(config) as (directory, _, _):
        old = directory.key
        directory.reveal_key()
    assert facts(config)["evaluation_key"] == old.hex()
    with opened(config) as (directory, _, _):
        new = directory.key
    assert new != old
    written = facts(config)
    assert "evaluation_key" not in written
    assert written["evaluation_key_sha256"] == hashlib.sha256(new).hexdigest()
    assert written["earlier_keys"] == [
        {"sha256": hashlib.sha256(old).hexdigest(), "key": old.hex(), "last_round": 1},
    ]


async def test_a_lost_key_shows(train, opened, config):
    await train(config, 1)
    with opened(config) as (directory, _, _):
        old = directory.key
    (config_path(config) / "evaluation.key").unlink()
    with opened(config):
        assert facts(config)["earlier_keys"] == [
            {"sha256": hashlib.sha256(old).hexdigest(), "key": None, "last_round": 1}
        ]


def test_two_validators_cannot_share_it(opened, config):
    with opened(config), pytest.raises(RunDirectoryError, match="is in use by another validator"), opened(config):
        pass


def test_a_file_system_without_flock_is_not_in_use(opened, config, monkeypatch):
    def lacking(*_):
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(fcntl, "flock", lacking)
    with opened(config):
        assert opened.notices == []  # it has the locks of fcntl
    monkeypatch.setattr(fcntl, "lockf", lacking)
    monkeypatch.setattr(run_directory, "file_system", lambda _: "lustre")
    with opened(config):
        assert opened.notices == [f"{config.run.dir} is on lustre without file locks: start no other validator on it"]


async def test_it_goes_on_after_the_last_checkpoint(train, opened, config):
    after = await train(config, 2)
    with opened(config) as (directory, training, done):
        assert (done, directory.ledger.attempt()) == (2, 0)
        now = [training.weights.flat, *training.optimizer.tensors().values()]
        assert all(torch.equal(a, b) for a, b in zip(after, now, strict=True))


@pytest.mark.slow
async def test_a_run_goes_on_under_another_ranking_rule(train, opened, config):
    moved = await train(config, 3)
    changed = with_settings(config, ranking={"rule": "off"})
    with opened(changed) as (_, training, done):
        assert done == 3
        moments = training.optimizer.tensors().values()
        assert all(torch.equal(*pair) for pair in zip(moved, [training.weights.flat, *moments], strict=True))
    await train(changed, 4)
    with opened(config) as (_, _, done):
        assert done == 4


@pytest.mark.slow
async def test_rounds_after_it_are_taken_back_under_another_attempt(train, opened, config):
    config = with_settings(config, checkpoint={"every": 2})
    whole = await train(with_settings(config, run={"dir": config.run.dir + "-whole"}), 3)
    await train(config, 3)
    with opened(config) as (directory, _, done):
        assert (done, directory.ledger.attempt(), directory.ledger.last_round()) == (2, 1, 2)
        assert len((directory.path / "rounds.jsonl").read_text().splitlines()) == 2
        assert opened.notices == ["round 3 has no checkpoint: resuming after round 2"]
    with opened(config):
        assert opened.notices == []
    again = await train(config, 3)
    assert all(torch.equal(a, b) for a, b in zip(whole, again, strict=True))


async def test_a_run_without_a_checkpoint_begins_again(train, opened, config):
    config = with_settings(config, checkpoint={"every": 5})
    await train(config, 2)
    with opened(config) as (directory, _, done):
        assert (done, directory.ledger.attempt()) == (0, 1)
        assert opened.notices == ["rounds 1 to 2 have no checkpoint: starting from the beginning"]


async def test_the_last_round_is_saved_once(train, opened, config):
    config = with_settings(config, checkpoint={"every": 5})
    await train(config, 2, save_last=True)
    with opened(config) as (directory, training, done):
        assert (done, directory.ledger.attempt()) == (2, 0)
        directory.save_last(training, 2)
        assert [name for _, name in directory.ledger.checkpoints()] == ["round-000002"]


async def test_orders_that_would_be_others_are_another_attempt(train, opened, config):
    await train(config, 1)
    with opened(with_settings(config, data={"windows": 2})) as (directory, _, done):
        assert (done, directory.ledger.attempt()) == (1, 1)
    with opened(with_settings(config, data={"windows": 2})) as (directory, _, _):
        assert directory.ledger.attempt() == 1


async def test_a_checkpoint_that_is_gone_is_said_and_so_are_its_rounds(train, opened, config):
    config = with_settings(config, checkpoint={"keep": 3})
    await train(config, 3)
    for number in (2, 3):
        shutil.rmtree(config_path(config) / "checkpoints" / f"round-00000{number}")
    with opened(config) as (_, _, done):
        assert (done, opened.notices) == (
            1,
            [
                "checkpoint round-000003 is gone; going on from round-000001",
                "rounds 2 to 3 have no checkpoint: resuming after round 1",
            ],
        )


async def test_the_checkpoint_just_loaded_is_kept(train, opened, config):
    await train(with_settings(config, checkpoint={"keep": 4}), 3)
    shutil.rmtree(config_path(config) / "checkpoints" / "round-000003")
    for _ in range(2):  # killed before the next checkpoint
        with opened(with_settings(config, checkpoint={"keep": 1})) as (_, _, done):
            assert done == 2


async def test_other_settings_of_the_optimizer_are_no_reason_to_remove_a_checkpoint(train, opened, config):
    await train(with_settings(config, optimizer={"name": "sgd", "momentum": 0.9}), 2)
    changed = with_settings(config, optimizer={"name": "sgd", "momentum": 0.0})
    with (
        pytest.raises(CheckpointError, match="use the --optimizer settings that"),
        opened(changed),
    ):
        pass


async def test_without_any_checkpoint_left_nothing_is_begun_again(train, opened, config):
    await train(config, 3)
    shutil.rmtree(config_path(config) / "checkpoints")
    with pytest.raises(CheckpointError, match=r"round-000003 is gone, and so is every"), opened(config):
        pass


def edit(path, **changes):
    """Change facts of a checkpoint and make its manifest vouch for them."""
    state = json.loads((path / "state.json").read_text()) | changes
    data = json.dumps(state).encode()
    (path / "state.json").write_bytes(data)
    sums = json.loads((path / "manifest.json").read_text())
    sums["state.json"] = {"blake3": blob_digest(data), "bytes": len(data)}
    (path / "manifest.json").write_text(json.dumps(sums))


FOREIGN = {
    "run": ({"run_id": "cd" * 32}, "is of another run or round"),
    "round": ({"round": 2}, "is of another run or round"),
    "model": ({"model": "0" * 64}, "is not the ledger's model"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", FOREIGN)
async def test_a_checkpoint_of_another(case, train, opened, config):
    changes, text = FOREIGN[case]
    await train(config, 3)
    edit(config_path(config) / "checkpoints" / "round-000003", **changes)
    with pytest.raises(CheckpointError, match=f"{text}; remove .*round-000003 to go on from"), opened(config):
        pass


async def test_settings_with_which_it_does_not_go_on_are_not_written(train, opened, config):
    await train(config, 2)
    before = (config_path(config) / "config.json").read_bytes()
    whole = config_path(config) / "checkpoints" / "round-000002"
    shutil.move(whole / "state.json", whole.with_name("aside"))
    changed = with_settings(config, optimizer={"lr": 0.5})
    with pytest.raises(CheckpointError, match=r"state\.json is missing"), opened(changed):
        pass
    assert (config_path(config) / "config.json").read_bytes() == before
    shutil.move(whole.with_name("aside"), whole / "state.json")
    with opened(changed):
        assert facts(config)["settings"] == json.loads(before)["settings"]
    await train(changed, 3)
    assert facts(config)["settings"]["optimizer"]["lr"] == 0.5


async def test_an_earlier_key_ends_where_the_run_goes_on(train, opened, config):
    config = with_settings(config, checkpoint={"every": 2})
    await train(config, 3)
    (config_path(config) / "evaluation.key").unlink()
    with opened(config) as (_, _, done):
        assert (done, facts(config)["earlier_keys"][0]["last_round"]) == (2, 2)


OTHERS = {
    "model": ({"model": {"preset": "nano"}}, "--model.preset 2x2x16x64x300, not nano"),
    "codec": ({"codec": {"state": "bf16"}}, "--codec.state fp32, not bf16"),
    "optimizer": ({"optimizer": {"name": "sgd"}}, "--optimizer.name muon, not sgd"),
    "seed": ({"run": {"seed": 7}}, "--run.seed 1337, not 7"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", OTHERS)
async def test_a_start_without_a_round_binds_the_next_one_to_nothing(case, train, opened, config):
    with opened(with_settings(config, **OTHERS[case][0])):
        pass
    await train(config, 1)
    with opened(config) as (_, _, done):
        assert (done, facts(config)["earlier_manifests"]) == (1, [])


@pytest.mark.slow
@pytest.mark.parametrize("case", OTHERS)
async def test_another_runs_directory_is_refused_untouched(case, train, opened, config):
    changes, text = OTHERS[case]
    await train(config, 1)
    before = {path: path.read_bytes() for path in config_path(config).rglob("*") if path.is_file()}
    with (
        pytest.raises(RunDirectoryError, match=f"holds a run with {text}; choose another --run.dir"),
        opened(with_settings(config, **changes)),
    ):
        pass
    assert {path: path.read_bytes() for path in config_path(config).rglob("*") if path.is_file()} == before


async def test_other_text_is_another_run(train, config, corpus):
    await train(config, 1)
    other = open_corpus(Data(source="sample", max_slots=4, max_pages=2, seq_len=8), 64, 1337)
    other.close()
    with (
        pytest.raises(RunDirectoryError, match="holds a run with another data set or other --data settings"),
        open_run_directory(config, other),
    ):
        pass


async def test_a_run_keeps_the_model_it_began_with(train, opened, config, corpus):
    with opened(with_settings(config, model={"init": "nobody/no-weights"})):
        pass  # as a start that fails
    await train(with_settings(config, model={"init": "openai-community/gpt2"}), 1)
    with opened(config) as (directory, _, _):  # a resumed run need not name it again
        assert directory.init == "openai-community/gpt2"
    other = with_settings(config, model={"init": "distilbert/distilgpt2"})
    with (
        pytest.raises(RunDirectoryError, match=r"began with openai-community/gpt2, not with --model\.init distilbert/"),
        open_run_directory(other, corpus),
    ):
        pass


@pytest.mark.slow
@pytest.mark.gpt2_vocabulary
async def test_a_run_may_get_more_slots_and_pages_and_says_until_when_it_had_fewer(train, opened, config, corpus):
    await train(config, 2)
    other = open_corpus(Data(source="sample", max_slots=6, max_pages=3, span=2, seq_len=16), 64, 1337)
    other.close()
    changed = with_settings(config, data={"max_slots": 6})
    with open_run_directory(changed, other) as directory:
        assert directory.resume(changed, Training(changed, torch.device("cpu")), print) == 2
        assert directory.ledger.attempt() == 1  # its orders are others
    assert facts(config)["manifest_digest"] == other.manifest.digest()
    (earlier,) = facts(config)["earlier_manifests"]
    numbers = {"max_slots": 4, "max_pages": 2, "span": corpus.manifest.span}
    assert earlier == {"digest": corpus.manifest.digest(), "last_round": 2, **numbers}


LOST = {
    "gone": (("ledger.sqlite",), "is missing"),
    "gone with its log": (("ledger.sqlite", "ledger.sqlite-wal", "ledger.sqlite-shm"), "is missing"),
    "gone with the settings": (("ledger.sqlite", "config.json"), "is missing"),
    "empty": ((), "is empty"),
    "without its log": (("ledger.sqlite-wal", "ledger.sqlite-shm"), "lacks rounds up to 2, as without its -wal file"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", LOST)
async def test_a_missing_ledger_is_no_new_run(running, opened, config, case):
    """As a validator that was killed leaves it: with rounds in the log beside the ledger."""
    gone, what = LOST[case]
    with opened(config):
        pass  # stopped before its first round
    path = config_path(config)
    with running(config, HONEST) as run:
        for number in (1, 2):
            await run_row(run, number)
        killed = shutil.copytree(path, path.with_name("killed"))
    for name in gone:
        (killed / name).unlink()
    if case == "empty":
        (killed / "ledger.sqlite").write_bytes(b"")
    opens = case == "without its log"  # only then is the ledger looked into
    untouched = [file for file in killed.rglob("*") if file.is_file() and not (opens and "sqlite" in file.name)]
    before = [file.read_bytes() for file in untouched]
    with (
        pytest.raises(RunDirectoryError, match=rf"ledger\.sqlite {what}; restore it, or choose another --run\.dir"),
        opened(with_settings(config, run={"dir": str(killed)})),
    ):
        pass
    assert [file.read_bytes() for file in untouched] == before


@pytest.mark.parametrize(
    ("content", "text"),
    [("{", "is damaged"), ("[]", "got `array`"), ("{}", "missing required field `run_id`"), ("\xff", "is damaged")],
)
def test_damaged_settings(opened, config, content, text):
    with opened(config):
        pass
    (config_path(config) / "config.json").write_bytes(content.encode("latin-1"))
    with pytest.raises(RunDirectoryError, match=text), opened(config):
        pass


@pytest.mark.parametrize("content", [b"", b"zz" * 32, b"ab" * 31, b"\xff" * 64])
def test_a_damaged_key(opened, config, content):
    with opened(config):
        pass
    (config_path(config) / "evaluation.key").write_bytes(content)
    with (
        pytest.raises(RunDirectoryError, match="not 64 hex characters; remove it to go on with a new key"),
        opened(config),
    ):
        pass


async def test_lost_settings_beside_a_ledger(train, opened, config):
    await train(config, 1)
    (config_path(config) / "config.json").unlink()
    with pytest.raises(RunDirectoryError, match=r"config\.json is missing beside a ledger"), opened(config):
        pass


async def test_the_journal_is_cut_back_to_what_was_committed(train, opened, config):
    await train(config, 2)
    journal = config_path(config) / "rounds.jsonl"
    whole = journal.read_text()
    first, second, _ = whole.split("\n")
    for damaged in (whole + '{"round":3,"hal', f"{first}\n", f"{first}\n{second[:50]}", second, "", None):
        journal.unlink() if damaged is None else journal.write_text(damaged)
        with opened(config):
            assert journal.read_text() == whole
