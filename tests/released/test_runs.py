"""Every stored run of a release opens whole, is migrated with the same weights, and trains on.

Each expected value is one that the release itself wrote. test_accounts.py has the credit and the debts.
"""

import asyncio
import json
import shutil
import sqlite3
import urllib.request
from contextlib import closing
from functools import partial
from pathlib import Path

import msgspec
import pytest
import torch
from safetensors.torch import load_file

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.miner.site.data_sets import account_file
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from tests.federation.federation import Federation, free_port, write_corpus
from tests.federation.program import start_server, wait_until
from tests.model.families.conftest import examined_here  # noqa: F401
from tests.released import make_eleventh, make_ninth, make_tenth
from tests.released.archives import (
    ARCHIVES,
    EIGHTH_ROUNDS,
    ELEVENTH_ROUNDS,
    FIFTH_ROUNDS,
    GEMMA_FLAGS,
    HONEST,
    NINTH_ROUNDS,
    SEVENTH_ROUNDS,
    SIXTH_ROUNDS,
    TENTH_ROUNDS,
    unpack,
    write_hotkey,
)
from tests.released.test_earlier_budgets import claimed
from tests.support.platforms import needs_world
from tests.support.sites import budgets
from tests.support.waiting import TIMEOUT
from tests.world.machines import play
from tests.world.test_sites import said

IN_TODAYS_FORMAT = TENTH_ROUNDS | ELEVENTH_ROUNDS
OF_THE_WORLD = [*NINTH_ROUNDS, *TENTH_ROUNDS, *make_eleventh.STARTS]
RECORDED = [*ARCHIVES, *FIFTH_ROUNDS, *SIXTH_ROUNDS, *SEVENTH_ROUNDS, *EIGHTH_ROUNDS, *NINTH_ROUNDS, *IN_TODAYS_FORMAT]
"""The runs beside which the archive has their release's ranking and export."""

ALL = [*RECORDED, *GEMMA_FLAGS, "wrapped", "host", "run", "project/whole", "project/adapted"]
BY_TRAIN = {"trained", "llama", "direct", "lora", "chats", "joined", "invited", "complete", "overfitted", "interrupted"}
ON_SAMPLE = {"default", "wan", "third", "planned", "leader", "follower"}
GONE_KEYS = {"tau", "power", "clean_rounds"}  # of the ranking's settings before 0.8; the entries keep them
SHARED_QUESTION = bytes.fromhex("540ca2418bfa2a62e37f69a341efaa0e")  # two conversations of the host of `persons`

pytestmark = pytest.mark.usefixtures("examined_here")


@pytest.fixture
def federation(tmp_path):
    """A federation with the keys, the text and the working directory of the stored runs."""
    start_server()
    own = Federation(tmp_path, write_corpus(tmp_path / "corpus.txt").name)
    write_hotkey(own.wallets, "validator", "V")
    for name in HONEST:
        write_hotkey(own.wallets, "miners", name)
    yield own
    own.close()


@pytest.fixture
def name(request, federation, monkeypatch):
    """The name of a run, unpacked in the working directory."""
    unpack(request.param.partition("/")[0], federation.folder)
    monkeypatch.chdir(federation.folder)
    return request.param


def runs(names, quick=()):
    """Parametrise a test by these runs; only those in `quick` are part of `make test`."""
    cases = [each if each in quick else pytest.param(each, marks=pytest.mark.slow) for each in names]
    return pytest.mark.parametrize("name", cases, indirect=True)


def read(file):
    text = Path(file).read_text()
    return [json.loads(line) for line in text.splitlines()] if file.endswith(".jsonl") else json.loads(text)


def like(now, then):
    """`now` with only the keys that `then` has, at every depth."""
    if isinstance(then, dict):
        return {key: like(now[key], value) for key, value in then.items()}
    return [like(*pair) for pair in zip(now, then, strict=True)] if isinstance(then, list) else now


def files_of(folder):
    """Path -> time of the last change and content of everything in a folder."""
    paths = [Path(folder), *Path(folder).rglob("*")]
    if folder in IN_TODAYS_FORMAT:  # its ledger is read in place, and SQLite notes each reader in this index
        paths.remove(Path(folder, "ledger.sqlite-shm"))
    return {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in paths}


def entries_of(name):
    """The stored entries of a run's valid rounds."""
    run = fedgpt2.open_run(name)
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        return [json.loads(line) for line in ledger.lines()]


def ranking(capsys, name, *flags):
    capsys.readouterr()
    assert main(["ranking", "--run.dir", name, *flags]) == 0
    printed = capsys.readouterr().out
    return json.loads(printed) if "--json" in flags else printed


def base_of(name):
    return [f"{name}-base", "gemma4-base", "project/whole/export"]


@runs(ALL, quick=["masked"])
def test_it_is_read_ranked_sampled_evaluated_and_exported_without_a_write(name, capsys):
    before = files_of(name)
    run = fedgpt2.open_run(name)
    records = msgspec.json.decode(msgspec.json.encode(list(run.records())))
    lines = read(f"{name}/rounds.jsonl")
    facts = [
        {key: line[key] for key in ("round", "parent", "model", "tokens", "train_loss", "val_loss")} for line in lines
    ]
    assert like(records, facts) == facts

    table = ranking(capsys, name, "--json")
    assert {line["hotkey"] for line in table["miners"]} == {each["hotkey"] for line in lines for each in line["miners"]}
    assert ranking(capsys, name, "--json", "--replay")["replay"]["differences"] == []
    assert ranking(capsys, name, "--miner", table["miners"][0]["hotkey"])

    export = fedgpt2.export(name, "model", bases=base_of(name))
    assert fedgpt2.sample(name, "a", tokens=3, device="cpu") == fedgpt2.sample(name, "a", tokens=3, device="cpu")
    Path("other.txt").write_text(Path("corpus.txt").read_text()[:3000])
    losses = [fedgpt2.evaluate(each, "other.txt", windows=2, seq_len=16, device="cpu") for each in (name, export.path)]
    assert losses[0].loss == pytest.approx(losses[1].loss, abs=0.02)  # some CPUs hold a frozen base in bf16
    assert files_of(name) == before


@runs(RECORDED)
def test_its_records_ranking_and_export_are_those_of_its_release(name, capsys):
    if name != "first":  # its entries have another form
        stored = entries_of(name)
        for entry in stored:
            if name in IN_TODAYS_FORMAT:  # since then, a sample lies beside the ledger
                entry["sample"] = read(f"{name}/rounds.jsonl")[entry["round"] - 1]["sample"]
                continue
            for key in GONE_KEYS:
                del entry["evidence"]["rule"][key]
        records = msgspec.json.decode(msgspec.json.encode(list(fedgpt2.open_run(name).records())))
        assert like(records, stored) == stored

    then = read(f"{name}.ranking.json")
    now = ranking(capsys, name, "--json")
    assert like(now["miners"], then["miners"]) == then["miners"]
    assert (now["round"], now.get("head")) == (then["round"], then.get("head", now.get("head")))

    fedgpt2.export(name, "model", bases=base_of(name))
    then = read(f"{name}.export.json")
    for key in ("package", "written"):  # the version, and the digests of files that name it
        then.pop(key, None)
    assert like(read("model/run.json"), then) == then
    weights = load_file("model/model.safetensors")
    if Path(f"{name}.export.safetensors").exists():
        tolerance = 1e-6 if fedgpt2.open_run(name).shape.lora else 0  # merging multiplies matrices
        if name == "persons":  # its noise has made some weights as large as 16, where fp32 has steps of 2e-6
            tolerance = 1e-5
        torch.testing.assert_close(weights, load_file(f"{name}.export.safetensors"), rtol=0, atol=tolerance)
    else:
        (saved,) = Path(name, "checkpoints").iterdir()
        kind = next(each for each in ("best", "broadcast", "model") if (saved / f"{each}.safetensors").exists())
        stored = load_file(saved / f"{kind}.safetensors")
        assert all(tensor.equal(stored[key.removeprefix("transformer.")]) for key, tensor in weights.items())


@runs(ALL)
def test_the_page_shows_its_rounds_and_miners(federation, name):
    port, rows, before = free_port(), federation.rows(name), files_of(name)
    page = federation.start("dashboard", ["dashboard", "--run.dir", name, "--dashboard.port", port])
    page.wait_for("live page")

    def get(route):
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{route}", timeout=TIMEOUT) as response:
            return json.load(response)

    data = wait_until(lambda: (found := get("run"))["complete"] and found, "all rounds", [page])
    rounds, miners = (
        [dict(zip(data["columns"][kind], row, strict=True)) for row in data[kind]] for kind in ("rounds", "miners")
    )
    facts = [{key: row[key] for key in ("round", "tokens", "train_loss", "val_loss", "lr")} for row in rows]
    if facts[-1]["val_loss"] is None:  # a stop may have measured it
        del facts[-1]["val_loss"]
    for fact, row in zip(facts, rows, strict=True):
        if streaming := (row.get("plan") or {}).get("streaming"):  # the page shows the rate of the miners
            fact["lr"] *= streaming["lr"]
    assert like(rounds, facts) == facts
    assert (data["start"]["run_dir"], data["initial_loss"]) == (name, rows[0]["initial_val_loss"])
    ratings = {miner["hotkey"]: miner["rating"] for row in rows for miner in row["miners"]}
    assert {miner["hotkey"]: miner["rating"] for miner in miners} == ratings
    assert get(f"miners/{miners[0]['hotkey']}")["rounds"]
    assert get("settings")["settings"]["model"]["preset"] == read(f"{name}/config.json")["settings"]["model"]["preset"]
    assert files_of(name) == before


@runs(["first"])
def test_the_rounds_of_a_miner_agree_with_its_receipts_before_and_after_the_migration(name, capsys):
    for is_migrated in (False, True):
        if is_migrated:
            upgrade(Path(name), print, RANKING_CONVERSION)
        for then in read("first.rounds.json"):
            receipts = f"first.miners/{then['hotkey']}/receipts.jsonl"
            now = ranking(capsys, name, "--json", "--miner", then["hotkey"], "--receipts", receipts)
            copied = ("round", "reason", "verdict", "score", "rating_after", "sigma_after", "weight")
            wanted = [{key: each[key] for key in copied} for each in then["rounds"]]
            assert like(now["rounds"], wanted) == wanted
        assert "agrees with 10 receipts" in ranking(capsys, name, "--receipts", receipts)  # round 4 ran twice


def tensors_of(name):
    """(file, name) -> each tensor of a run's checkpoints."""
    files = Path(name).glob("checkpoints/*/*.safetensors")
    return {(file.relative_to(name), key): each for file in files for key, each in load_file(file).items()}


@runs([each for each in ALL if each not in IN_TODAYS_FORMAT])
def test_the_migration_keeps_the_weights_the_optimizer_and_the_chain(name):
    before = {key: each.clone() for key, each in tensors_of(name).items()}
    entries, head = entries_of(name), fedgpt2.open_run(name).head
    model = fedgpt2.open_run(name).facts["model"]
    lines = []
    upgrade(Path(name), lines.append, RANKING_CONVERSION)
    assert len([line for line in lines if "migrated" in line]) == 1

    after = tensors_of(name)
    for (file, key), tensor in before.items():
        if key in ("exp_avg", "exp_avg_sq"):  # the same values, by groups of tensors
            part = ".momentum" if key == "exp_avg" else ".square"
            groups = torch.cat([each.flatten() for (_, other), each in after.items() if other.endswith(part)])
            assert groups.sort().values.equal(tensor.sort().values)
        elif not key.startswith("aggregate_"):  # these served the ratings
            assert after[file, key].equal(tensor)
    assert entries_of(name) == entries
    with closing(Ledger(Path(name, "ledger.sqlite"), reading=True)) as ledger:
        ledger.verify(head=head)
    run = fedgpt2.open_run(name)
    assert (run.folder, run.facts["model"]) == (Path(name), model)
    upgrade(Path(name), pytest.fail, RANKING_CONVERSION)


def go_on(federation, name, rounds):
    """Go on with a run up to round `rounds`, without any of its training settings."""
    machine = {
        "wallet": {"name": "validator", "hotkey": "V", "path": "wallets"},
        "device": "cpu",
        "run": {"dir": name, "threads": 1},
    }
    if name in ("overfitted", "stalled"):  # they have stopped early
        machine["run"]["patience"] = 100
    if name in BY_TRAIN:
        own = {"validator": {"port": 0}, "gradient": {"precision": "fp32"}, "base": {"allow": [f"{name}-base"]}}
        fedgpt2.train(rounds=rounds, **own, **machine)
        return
    federation.source = "sample" if name in ON_SAMPLE else read(f"{name}/config.json")["settings"]["data"]["source"]
    miners = [federation.miner(key, run=f"{name}.miners") for key in HONEST[:2]]  # `first` has their old journals
    fedgpt2.run_validator(rounds=rounds, axons=[str(each.port) for each in miners], round={"min_miners": 2}, **machine)


@runs([each for each in RECORDED if each not in OF_THE_WORLD], quick=["first", "direct"])
def test_it_trains_on(federation, name, capsys):
    before = entries_of(name)
    done = len(before)
    go_on(federation, name, done + 2)

    rows = federation.rows(name)
    assert entries_of(name)[:done] == before
    assert [row["model"] for row in rows[:done]] == [row["model"] for row in before]
    assert rows[done]["parent"] == before[-1]["model"]
    assert len(rows) >= done + 2
    assert all(miner["status"] == "admitted" for row in rows[done:] for miner in row["miners"])
    assert rows[-1]["model"] != before[-1]["model"]
    assert ranking(capsys, name, "--json", "--replay")["replay"]["differences"] == []
    fedgpt2.export(name, "model", bases=base_of(name))


@runs(["direct", "lora", "interrupted"])
def test_train_alone_takes_the_steps_that_its_release_took(federation, name):
    then = read(f"{name}.resumed.jsonl")
    done = len(entries_of(name))
    go_on(federation, name, len(then))
    for now, wanted in zip(federation.rows(name)[done:], then[done:], strict=True):
        assert like(now["deal"], wanted["deal"]) == wanted["deal"]
        assert (now["tokens"], now["lr"]) == (wanted["tokens"], pytest.approx(wanted["lr"]))
        tolerance = 0.02 if name == "lora" else 1e-4  # some CPUs hold a frozen base in bf16
        assert now["train_loss"] == pytest.approx(wanted["train_loss"], abs=tolerance)


@needs_world
@pytest.mark.usefixtures("short_samples")
@runs(NINTH_ROUNDS)
def test_a_run_of_the_test_world_goes_on_with_its_sites_friends_or_subnet(federation, name, monkeypatch):
    then = read("sites.lossless.jsonl" if name == "sites" else f"{name}.resumed.jsonl")
    done = NINTH_ROUNDS[name]
    _, start = make_ninth.RUNS[name]
    if name == "sites":  # they did not protect their rows, and must now say so
        with pytest.raises(UsageError, match=r"--privacy\.epsilon off"):
            fedgpt2.run_validator(run={"dir": name}, device="cpu", observer=fedgpt2.Observer())
        for variable, value in (make_ninth.LOSSLESS | {"FEDGPT2_PRIVACY__EPSILON": "off"}).items():
            monkeypatch.setenv(variable, value)
    play(partial(make_ninth.go_on, start), ".", log=print)

    rows = federation.rows(name)
    assert rows[done]["parent"] == then[done]["parent"]
    assert rows[-1]["model"] != rows[done]["parent"]
    took_part = [{miner["hotkey"] for row in each[done:] for miner in row["miners"]} for each in (rows, then)]
    assert took_part[0] == took_part[1]
    if name in ("sites", "masked"):  # their steps depend on no measured speed
        for now, wanted in zip(rows[done : done + make_ninth.MORE], then[done:], strict=False):
            assert (now["tokens"], now["train_loss"]) == (
                wanted["tokens"],
                pytest.approx(wanted["train_loss"], abs=1e-4),
            )


@pytest.fixture
def as_made(name, monkeypatch, short_samples):
    """The name of a run of 56715e7 or 63be489, with the variables under which it was made."""
    for variable, value in make_tenth.environment().items():
        monkeypatch.setenv(variable, value)
    return name


@needs_world
@runs(["open", "uneven", "helped", "alone", "tabled", "mined"])
def test_a_run_of_0_8_or_0_9_goes_on_with_its_sequences_sites_or_miners(federation, as_made):
    then, done = read(f"{as_made}.resumed.jsonl"), IN_TODAYS_FORMAT[as_made]
    start = (make_tenth.STARTS | make_eleventh.STARTS)[as_made]
    play(partial(make_ninth.go_on, start), ".", log=print)

    rows = federation.rows(as_made)
    assert rows[done]["parent"] == then[done]["parent"]
    assert rows[-1]["model"] != rows[done]["parent"]
    took_part = [{miner["hotkey"] for row in each[done:] for miner in row["miners"]} for each in (rows, then)]
    assert took_part[0] == took_part[1]
    if as_made not in ("helped", "mined"):  # whose steps depend on measured speeds
        more = 2 if as_made == "tabled" else make_ninth.MORE  # it soon amplifies another processor's rounding
        now, wanted = (each[done : done + more] for each in (rows, then))
        assert [row["tokens"] for row in now] == [row["tokens"] for row in wanted]
        assert [row["train_loss"] for row in now] == pytest.approx([row["train_loss"] for row in wanted], abs=1e-4)


@needs_world
@runs(["protected"])
def test_a_protected_run_ends_with_the_noise_and_the_spent_budgets_of_its_release(federation, as_made):
    assert all(0 < each["epsilon"] < make_tenth.EPSILON - 1 for each in budgets().values())
    play(make_tenth.finish_protected, ".", log=print)

    assert len(federation.rows(as_made)) == len(read("protected.resumed.jsonl"))
    assert [each["epsilon"] for each in budgets().values()] == pytest.approx(
        [make_tenth.EPSILON] * 4
    )  # of runs and files

    # Another processor's rounding grows tenfold in each round, so only the first new gradient can be compared. But a
    # step without rows is nothing but noise, which is the same everywhere.
    records = federation.rows(as_made), read("protected.resumed.jsonl")
    found, wanted = ({row["round"]: row["norm"] for row in rows} for rows in records)
    assert found[13] == pytest.approx(wanted[13], rel=2e-3)  # a site's answer has 16 bits
    for empty in (17, 44):
        assert found[empty] == pytest.approx(wanted[empty], rel=1e-5)


def stored_in_account(query):
    with closing(sqlite3.connect(account_file())) as account:
        return set(account.execute(query))


@needs_world
@runs(["persons"])
def test_a_protected_run_of_0_9_ends_and_each_site_pays_exactly_its_epsilon(federation, as_made):
    then, done = read("persons.resumed.jsonl"), ELEVENTH_ROUNDS[as_made]
    answered = stored_in_account("SELECT run, step, digest FROM steps")
    assert max(step for _, step, _ in answered) == done + 1  # the sites must repeat this answer, at no cost
    with closing(sqlite3.connect(account_file())) as account, account:  # with it, the run would be refused
        assert account.execute("DELETE FROM members WHERE unit = ?", (SHARED_QUESTION,)).rowcount == 1
    play(make_eleventh.finish_persons, ".", log=print)

    rows = federation.rows(as_made)
    assert fedgpt2.open_run(as_made).finished
    assert len(rows) == len(then)
    assert answered < stored_in_account("SELECT run, step, digest FROM steps")
    spent = {each["unit"]: each["epsilon"] for each in budgets().values()}
    units = "row", "record", "person", f"person by {make_eleventh.PERSON}"
    assert spent == pytest.approx(dict.fromkeys(units, make_tenth.EPSILON))

    # as above, only the repeated answer and the first new one are the same on every processor
    found, wanted = ([row["norm"] for row in each[done : done + 2]] for each in (rows, then))
    assert found == pytest.approx(wanted, rel=2e-3)


@runs(["speculated"])
def test_a_run_whose_miners_began_before_their_orders_keeps_their_times_and_its_open_plan(federation, name):
    done = ELEVENTH_ROUNDS[name]
    claimed = [miner.get("claimed_seconds") for row in federation.rows(name) for miner in row["miners"]]
    assert all(claimed[-4:])
    with closing(Ledger(Path(name, "ledger.sqlite"), reading=True)) as ledger:
        windows = json.loads(ledger.plan(done + 1))["windows"]
    go_on(federation, name, done + 3)

    rows = federation.rows(name)
    assert [miner.get("claimed_seconds") for row in rows[:done] for miner in row["miners"]] == claimed
    seq_len = fedgpt2.open_run(name).shape.window
    assert {miner["hotkey"]: miner["tokens"] // seq_len for miner in rows[done]["miners"]} == windows
    assert len(rows) == done + 3


@needs_world
@runs(["protected"])
def test_a_new_run_finds_the_budgets_that_the_same_rows_have_spent_under_0_8(as_made):
    shutil.copy("protected.finished.sqlite", account_file())
    claimed(as_made)
    privacy = {"privacy.epsilon": make_tenth.EPSILON}
    hosts_file, sites_file = make_tenth.SITE_FILES[as_made].values()

    async def scene(world):
        host = world.machine("again").train(make_tenth.FLAGS[as_made] | privacy | {"data.source": hosts_file})
        site = world.machine("again-ward").join(
            host, privacy | {"data.own": sites_file, "base.allow": [make_tenth.BASE]}
        )
        with pytest.raises(UsageError):
            await host.wait()
        await asyncio.wait([site.task], timeout=60)
        assert isinstance(site.task.exception(), SetupError)
        world.failures.clear()
        return host, site

    host, site = play(scene, ".", log=print)
    assert said(site, "has spent", "next to nothing")
    assert not host.records
