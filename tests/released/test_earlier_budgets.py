"""What sites have spent under 0.8 and 0.9 still counts. test_runs.py finishes their runs."""

import csv
import json
import shutil
import sqlite3
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from fedgpt2.miner.site.data_sets import OverlapError, account_file
from tests.miner.test_data_sets import advised, notes, refusal, sealed, spent, write
from tests.released.archives import unpack
from tests.released.make_eleventh import FLAGS, HOSTS_ROWS, PERSON, VISITS
from tests.released.make_tenth import EPSILON, SITE_FILES, STATE, environment
from tests.support.platforms import needs_world
from tests.support.sites import budgets, snapshot, started
from tests.world.machines import play

FILES = {
    "protected": [(file,) for file in SITE_FILES["protected"].values()],
    "persons": [(HOSTS_ROWS,), (VISITS, "--data.person", PERSON)],
}


@pytest.fixture(params=FILES)
def name(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for variable, value in environment().items():
        monkeypatch.setenv(variable, value)
    unpack(request.param, tmp_path)
    return request.param


@pytest.fixture
def finished(name):
    """Their account after the run's end."""
    for file in account_file().parent.glob("privacy.sqlite*"):
        file.unlink()
    shutil.copy(f"{name}.finished.sqlite", account_file())
    return name


def chats(count):
    turns = ([("user", each["question"]), ("assistant", each["answer"])] for each in notes(range(count)))
    return [{"messages": [{"role": role, "content": text} for role, text in each]} for each in turns]


def claimed(name):
    """Return the sets of both sites' files. The owner of each is asked once about the other's."""
    verdicts = [advised(refusal(*flags, kind=OverlapError), "--privacy.apart_from") for flags in FILES[name]]
    return [sealed(*flags, *verdict).name for flags, verdict in zip(FILES[name], verdicts, strict=True)]


def test_each_site_of_an_unfinished_run_is_a_set_with_a_part_of_the_cost_and_reading_writes_nothing(name, capsys):
    before = snapshot(Path(STATE))
    assert all(100 < epsilon < EPSILON - 1 for epsilon in spent().values())
    assert sorted(each["unit"] for each in budgets().values()) == ["person" if name == "persons" else "row", "row"]
    if name == "persons":  # as that release has said
        assert list(spent().values()) == pytest.approx([302.4] * 2, abs=0.05)
    file, *flags = FILES[name][1]
    verify = ["data", "verify", "--data.sites", "2", "--model.preset", "tiny", "--data.source", file, *flags]
    assert main(verify)
    assert main([*verify, *advised(capsys.readouterr().err.strip(), "--privacy.apart_from")]) == 0
    assert snapshot(Path(STATE)) == before


def test_the_same_file_inherits_by_itself_from_its_own_run_alone(finished):
    names = claimed(finished)
    assert [spent()[each] for each in names] == pytest.approx([EPSILON] * 2)
    assert [len(budgets()[each]["same_as"]) for each in names] == [1, 1]


@pytest.mark.parametrize("name", ["protected"], indirect=True)
def test_a_file_with_the_rows_of_two_runs_inherits_from_both(name):
    Path("both.jsonl").write_text("\n".join(Path(file).read_text() for (file,) in FILES[name]))
    before = spent()
    both = sealed("both.jsonl").name
    assert budgets()[both]["same_as"] == list(before)
    assert spent()[both] > 1.5 * max(before.values())


def test_the_owner_of_another_file_is_asked_once(finished):
    line = refusal(write("new.csv", notes(range(40))), kind=OverlapError)
    name = sealed("new.csv", *advised(line, "--privacy.apart_from")).name
    assert sealed(write("new.csv", notes(range(50)))).name == name
    assert spent()[name] == 0


def test_a_file_that_was_kept_apart_is_asked_about_again_once_it_has_their_rows(finished):
    write("new.jsonl", chats(40))
    sealed("new.jsonl", *advised(refusal("new.jsonl", kind=OverlapError), "--privacy.apart_from"))
    with Path("new.jsonl").open("a") as file:
        file.write(Path(FILES[finished][0][0]).read_text())
    refusal("new.jsonl", kind=OverlapError)


def test_an_earlier_release_can_pay_nothing_once_this_one_has_written_to_the_account(finished):
    claimed(finished)
    with closing(sqlite3.connect(account_file())) as db, pytest.raises(sqlite3.Error, match="upgrade"):
        db.execute("INSERT INTO spent VALUES (x'00', 1) ON CONFLICT DO UPDATE SET cost = cost + excluded.cost")


@pytest.mark.parametrize("name", ["protected"], indirect=True)
@pytest.mark.parametrize("is_even", [True, False])
def test_an_unfinished_run_goes_on_only_if_no_row_would_decide_the_weight_of_all(name, is_even):
    place = next(Path(name).glob("miners/*/answers/*-*"))
    with closing(sqlite3.connect(account_file())) as db, db:
        one = "SELECT min(row) FROM weights WHERE run = ?1"
        db.execute(f"UPDATE weights SET weight = 0.95 WHERE run = ?1 AND (?2 OR row = ({one}))", (place.name, is_even))  # noqa: S608
    with (
        nullcontext() if is_even else pytest.raises(UsageError, match="earlier release"),
        started(FILES[name][0][0], place.parents[1], run_id=place.name) as sealing,
    ):
        assert len(budgets()[sealing.present.name]["same_as"]) == 1  # so its payments meet all that the file has spent


@pytest.mark.parametrize("name", ["persons"], indirect=True)
def test_what_was_spent_for_smaller_units_is_not_inherited(finished):
    visits, *flags = FILES[finished][1]
    by_unit = {each["unit"]: name for name, each in budgets().items()}
    Path("letter.txt").write_text("The cough has not stopped. " * 80)
    assert "gives no ε" in refusal("letter.txt", "--privacy.same_as", by_unit["row"])

    with Path(visits).open() as file:
        table = [*(csv.DictReader(file) if visits.endswith(".csv") else map(json.loads, file))]
    write("families.jsonl", [row | {PERSON: place // 9} for place, row in enumerate(table)])
    assert "gives no ε" in refusal("families.jsonl", *flags, "--privacy.apart_from", by_unit["row"])


@pytest.mark.parametrize("name", ["protected"], indirect=True)
def test_no_single_row_decides_what_a_set_has_spent(finished):
    before = spent()
    with closing(sqlite3.connect(account_file())) as db, db:
        db.execute("UPDATE spent SET cost = 4 * cost WHERE row IN (SELECT min(row) FROM weights GROUP BY run)")
    assert spent() == before
    assert "gives no ε" in refusal(*FILES[finished][0])


def test_one_stock_conversation_makes_nobody_inherit(finished):
    claimed(finished)
    stock = json.loads(Path(FILES[finished][0][0]).read_text().splitlines()[0])
    line = refusal(write("new.jsonl", [stock, *chats(40)]), kind=OverlapError)
    own = sealed("new.jsonl", *advised(line, "--privacy.apart_from"))
    assert (len(own.sealed.units), spent()[own.name]) == (41, 0)


@needs_world
@pytest.mark.slow
@pytest.mark.parametrize("name", ["persons"], indirect=True)  # two conversations of its host have one question
def test_a_run_whose_units_are_not_whole_records_is_refused_with_a_way_to_go_on_from_its_weights(name, monkeypatch):
    monkeypatch.setattr("fedgpt2.training.privacy.hyperparameters.USUAL_STEPS", 8)
    before = spent()

    async def scene(world):
        host = world.machine(name).train(FLAGS[name])
        with pytest.raises(UsageError, match=r"--model\.init") as refused:
            await host.wait(100)
        return str(refused.value)

    assert "\n" not in play(scene, ".", log=print)
    assert spent() == before
    assert list(fedgpt2.open_run(name).records())
    assert main(["export", "--run.dir", name, "--out", "weights"]) == 0

    with Path(HOSTS_ROWS).open("a") as file:  # since what is left of the budget is too little for so few
        file.writelines(f"\n{json.dumps(chat)}" for chat in chats(60))

    async def again(world):
        flags = FLAGS[name] | {"model.init": "weights", "data.sites": 1, "epochs": 1}
        flags["privacy.apart_from"] = [other for other, each in budgets().items() if each["unit"] == "person"]
        await world.machine("again").train(flags).wait()

    play(again, ".", log=print)
    assert fedgpt2.open_run("again").finished
    assert max(spent().values()) == pytest.approx(EPSILON)
