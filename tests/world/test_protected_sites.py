"""Runs whose sites protect their rows, as they do by default. A high ε lets a few rows stand for thousands."""

import asyncio
import io
import json
import math
import os
import re
import shutil
from contextlib import redirect_stdout
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.config import DataSource
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.miner.site.data_sets import OverlapError
from fedgpt2.reporting.dashboard.stored_run import read_stored
from tests.support.platforms import needs_world
from tests.support.sites import budgets, code_in
from tests.world.checked import rounds
from tests.world.sites import OFF, base_of, weights_in
from tests.world.test_sites import advised, said

pytestmark = needs_world

HIGH = {"privacy.epsilon": 400}


@pytest.fixture(autouse=True)
def _own_account(library, tmp_path, monkeypatch):
    base_of(library)  # which plays a scene of its own
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


class Sites:
    """The `host` and its guests, of which each has a file with so many `rows`."""

    def __init__(self, world, library, flags=None, rows=(40, 40), name="host"):
        self.library = library
        self.world = world
        self.files = {}
        self.host, *self.guests = map(self.machine, (name, f"Ada-{name}", "Bob", "Clara"), rows)
        self.ada = self.guests[0]
        command = {"model.init": base_of(library), "lora.rank": 4, "data.source": self.files[self.host]}
        self.flags = command | HIGH | {"data.sites": len(rows), "epochs": 1} | (flags or {})

    def machine(self, name, rows):
        machine = self.world.machine(name, link=20)
        self.files[machine] = str(machine.folder / "rows.jsonl")
        shutil.copy(self.library.own_data(len(self.files) - 1, rows, 24), self.files[machine])
        return machine

    def join(self, machine, flags=None):
        own = {"data.own": self.files[machine], "base.allow": [self.flags["model.init"]]}
        return machine.join(self.host, own | (HIGH if flags is None else flags))

    def start(self, guests=None):
        self.host.train(self.flags, exports=True)
        for guest in self.guests:
            self.join(guest, guests)
        return self

    async def finish(self):
        await self.host.wait()
        for guest in self.guests:
            await guest.wait(60)
        return self

    async def refusal(self):
        with pytest.raises(UsageError) as refused:
            await self.host.wait()
        await asyncio.sleep(10)  # in which the guests that have heard of it end
        self.world.failures.clear()
        return str(refused.value)

    async def end_of(self, site, kind=SetupError):
        """Return the error with which a site ends."""
        await asyncio.wait([site.task], timeout=60)
        self.world.failures.clear()
        assert isinstance(site.task.exception(), kind)
        return str(site.task.exception())

    def stored(self):
        return list(fedgpt2.open_run(self.host.folder).records())


@pytest.fixture(autouse=True)
def _few_steps(monkeypatch):
    monkeypatch.setattr("fedgpt2.training.privacy.hyperparameters.USUAL_STEPS", 8)


def test_a_run_learns_of_no_loss_and_every_site_gets_the_model_with_its_card(run, library, tmp_path):
    async def scene(world):
        return await Sites(world, library, {"epochs": 2}).start().finish()

    sites = run(scene)
    records = sites.stored()
    assert len(records) == 8
    assert all(record.applied for record in records)
    assert not any(record.train_loss or record.val_loss or record.tokens for record in records)

    start = read_stored(sites.host.folder).presence.start
    assert (start.rounds, start.protected_epochs, start.site_units) == (8, 2, "records")

    assert said(sites.ada, "privacy", "ε = 400")
    assert said(sites.ada, "members", "host", "Ada")
    assert said(sites.ada, "length", "2 epochs")
    assert said(sites.ada, "held-out rows", "when you joined")
    assert not [*sites.ada.folder.glob("*/answers/*/*"), *sites.ada.folder.rglob("sealed")]

    export = sites.host.folder / "export"
    (got,) = (sites.ada.folder / "models").glob("run-*")
    assert weights_in(got) == weights_in(export)
    merged = fedgpt2.export(got, tmp_path / "merged")
    for folder in (export, got, merged.path):
        assert "ε = 400" in (folder / "README.md").read_text()
    assert "merged" in (merged.path / "README.md").read_text()

    own = sites.files[sites.ada]
    told = float(said(sites.ada, "when you joined").split()[-2])
    assert fedgpt2.evaluate(got, own, only_held_out=True).loss == pytest.approx(told, abs=0.01)
    assert 0 < len(fedgpt2.evaluate(got, own, only_held_out=True, answers=True).rows) < 10


def test_a_host_that_goes_back_gets_the_same_answers_from_a_site_that_was_killed(run, library):
    async def scene(world):
        sites = Sites(world, library, {"checkpoint.every": 4}).start()
        await rounds(sites.host, 6)
        first = [record.model for record in sites.host.records]
        await sites.host.kill()
        await sites.ada.kill()
        await sites.start().finish()
        return first, sites.stored()

    first, records = run(scene)
    assert [record.model for record in records[: len(first)]] == first
    assert records[5].attempt > records[0].attempt
    assert len(records) == 8


def test_a_copy_of_a_file_spends_no_second_budget_unless_its_site_raises_it(run, library):
    low = {"privacy.epsilon": 200}

    async def scene(world):
        first = await Sites(world, library, low, (60, 60)).start(low).finish()
        names = {files: each["name"] for each in budgets().values() for files in each["files"]}
        hosts, adas = ({"privacy.same_as": [names[first.files[each]]]} for each in (first.host, first.ada))

        again = Sites(world, library, hosts, (60, 60), "second").start(low)
        assert "--privacy.same_as" in await again.end_of(again.ada, OverlapError)
        assert not said(again.host, "Ada")
        again.join(again.ada, low | adas)
        assert "Ada" in await again.refusal()
        assert not again.host.records
        assert "no rows" in await again.end_of(again.ada)
        assert said(again.ada, "next to nothing", "budget of ε = 200", "--privacy.epsilon")

        await again.start().finish()
        assert said(again.ada, "as much as a run at")
        return again.stored()

    assert len(run(scene)) == 8
    assert [each["epsilon"] for each in budgets().values()] == pytest.approx([380] * 4, abs=20)


@pytest.mark.slow
def test_a_site_counts_all_its_records_although_it_shares_them_with_a_set_that_is_kept_apart(run, library):
    async def scene(world):
        await Sites(world, library, rows=(60, 60)).start().finish()
        apart = {"privacy.apart_from": list(budgets())}
        again = await Sites(world, library, apart, (60, 60), "second").start(HIGH | apart).finish()
        return again.stored()

    assert all(50 <= site.sequences <= 62 for site in run(scene)[0].sites)
    assert [each["epsilon"] for each in budgets().values()] == pytest.approx([400] * 4, abs=0.01)


def test_a_host_that_turns_protection_off_gets_nothing_from_a_site_that_has_not(run, library):
    async def scene(world):
        sites = Sites(world, library, OFF).start({})
        await sites.host.wait(60)
        assert not sites.host.records
        assert said(sites.ada, "--privacy.epsilon off")
        assert not list(sites.ada.folder.glob("*/sent.log"))
        await sites.ada.end()
        sites.join(sites.ada, OFF)
        await rounds(sites.host, 1)
        assert said(sites.ada, "privacy", "none")

    run(scene)


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ({"lora.rank": 0}, ("--lora.rank 64", "--privacy.epsilon off")),
        ({"privacy.epsilon": 50}, ("records", "collect more", "--privacy.epsilon off")),
        ({"rounds": 5}, ("--epochs",)),
        ({"epochs": 1.5}, ("whole",)),
    ],
)
def test_a_run_that_cannot_work_is_refused_before_its_first_round(run, library, flags, advice):
    async def scene(world):
        sites = Sites(world, library, flags | {"data.sites": 1})
        sites.host.train(sites.flags)
        refusal = await sites.refusal()
        assert not sites.host.records
        return refusal

    refusal = run(scene)
    assert all(part in refusal for part in advice)


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"epochs": 3}, {"privacy.epsilon": 300}, {"terms.system": "Be brief."}, OFF])
def test_a_begun_run_keeps_its_length_and_its_terms(run, library, change):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        await sites.host.end()
        sites.host.train(sites.flags | change)
        assert "--run.dir" in await sites.refusal()
        sites.host.train({key: value for key, value in sites.flags.items() if key.startswith("data.")})
        await sites.finish()
        return sites.stored()

    assert len(run(scene)) == 8


@pytest.mark.slow
def test_sites_are_told_of_a_change_of_the_members_and_a_newcomer_begins_at_the_present_step(run, library):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        await sites.host.end()
        bob = sites.join(sites.machine("Bob", 30))
        sites.host.train(sites.flags | {"data.sites": 3})
        await rounds(sites.host, 2)
        assert said(sites.ada, "members have changed", "Bob")

        await bob.kill()
        await sites.host.until(lambda: said(sites.host, "Bob", "--data.without"))
        await sites.host.end()
        sites.host.train(sites.flags | advised(said(sites.host, "Bob", "--data.without")))
        await sites.finish()
        return sites.stored()

    assert {len(record.sites) for record in run(scene)} == {2, 3}


@pytest.mark.slow
def test_a_site_that_has_lost_its_account_answers_no_more(run, library, tmp_path):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        await sites.ada.kill()
        (tmp_path / "state").rename(tmp_path / "lost")
        sites.join(sites.ada)
        await sites.host.wait(100)
        assert said(sites.host, "Ada", "lost its record")
        assert said(sites.ada, "restore it")
        assert sites.host.runs

    run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [HIGH, OFF], ids=["protected", "off"])
def test_each_site_compares_its_rows_with_the_terms_at_home(run, library, tmp_path, privacy):
    answers = tmp_path / "answers.txt"
    answers.write_text("\ufeffyes\r\n\r\nno\r\n", encoding="utf-8")

    def write(file, spelling, system):
        owner = Path(file).parent.name

        def chat(number, answer):
            turns = [("system", system), ("user", f"Is {number} odd, {owner}?"), ("assistant", answer)]
            return json.dumps({"messages": [{"role": role, "content": text} for role, text in turns if text]}) + "\n"

        with open(file, "w") as rows:
            rows.writelines(chat(number, spelling if number % 2 else "no") for number in range(50))
            rows.write(chat(math.pi, "no" if system else "maybe"))

    async def scene(world):
        sites = Sites(world, library, privacy | {"terms.system": "Say yes or no.", "terms.answers": str(answers)})
        write(sites.files[sites.host], "yes", "Say yes or no.")
        write(sites.files[sites.ada], "YES", "")
        await sites.start(privacy).host.wait(300)
        return sites

    sites = run(scene)
    assert said(sites.ada, "answers: yes, no")
    assert said(sites.ada, "1 of your records", "line 51", "not on the run's list")
    assert not said(sites.host, "line 51")
    if privacy is OFF:
        assert said(sites.host, "Ada", "--terms")
        assert not sites.host.records
        return
    assert said(sites.ada, "25 of your records", "spells otherwise")
    for folder in (sites.host.folder / "export", *(sites.ada.folder / "models").glob("run-*")):
        assert (folder / "system_message.txt").read_text() == "Say yes or no."


def write_visits(file, first, persons):
    """Write a table in which each person has one to three rows."""
    visits = [(person, visit) for person in range(first, first + persons) for visit in range(1 + person % 3)]
    lines = [f"P{person},Visit {visit} in bed {person}?,ward {person % 2}" for person, visit in visits]
    Path(file).write_text("\n".join(["patient,question,answer", *lines]))
    return str(file)


@pytest.mark.slow
def test_a_host_can_demand_persons_who_then_count_once_and_are_named_on_the_card(run, library, tmp_path):
    persons = {"data.person": "patient"}
    own = write_visits(tmp_path / "ada.csv", 100, 60)

    async def scene(world):
        flags = {"data.source": write_visits(tmp_path / "host.csv", 0, 60), "terms.persons": True}
        sites = Sites(world, library, flags | persons | {"terms.task": "Name the ward."})
        sites.files[sites.ada] = own
        sites.start(HIGH | {"data.person": "none"})
        await sites.host.until(lambda: said(sites.host, "Ada", "--data.person"))
        assert said(sites.ada, "task: Name the ward.")
        assert not list(sites.ada.folder.glob("*/sent.log"))
        await sites.ada.end()
        sites.join(sites.ada, HIGH | persons)
        return await sites.finish()

    sites = run(scene)
    assert all(50 <= site.sequences <= 62 for site in sites.stored()[0].sites)
    assert said(sites.ada, "ada.csv has spent ε = 400.0")
    assert said(sites.host, "each person is protected")
    (got,) = (sites.ada.folder / "models").glob("run-*")
    assert "any one person" in (got / "README.md").read_text()
    assert "patient" not in (got / "run.json").read_text()
    with pytest.raises(UsageError, match=r"--data\.person"):
        fedgpt2.evaluate(got, own, only_held_out=True)
    told = float(said(sites.ada, "when you joined").split()[-2])
    held_out = fedgpt2.evaluate(got, DataSource(own, person="patient"), only_held_out=True)
    assert held_out.loss == pytest.approx(told, abs=0.01)


@pytest.mark.slow
def test_a_site_with_a_code_works_only_under_those_terms(run, library):
    async def scene(world):
        sites = Sites(world, library).start(HIGH | {"terms.code": "0000-0000-0000-0000"})
        await sites.host.until(lambda: said(sites.host, "Ada", "not agreed"))
        code = said(sites.host, "terms have the code").split()[-1]
        assert said(sites.ada, code, "doctor join")
        assert not list(sites.ada.folder.glob("*/sent.log"))
        await sites.ada.end()
        sites.join(sites.ada, HIGH | {"terms.code": code.upper()})
        await sites.finish()

    run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["deleted", "replaced"])
def test_a_begun_run_goes_on_with_its_sealed_sets_and_its_commands_can_be_repeated(run, library, tmp_path, change):
    async def scene(world):
        sites = Sites(world, library, {"epochs": 2}).start()
        await rounds(sites.host, 2)
        await sites.ada.end()
        await sites.host.end()
        assert len(list(tmp_path.rglob("sealed"))) == 2
        units = said(sites.ada, "units:")
        sites.ada.lines.clear()
        for number, file in enumerate(sites.files.values(), 2):
            os.remove(file)
            if change == "replaced":
                shutil.copy(library.own_data(number, 90, 24), file)

        sites.host.train(sites.flags, exports=True)
        sites.join(sites.ada, HIGH | {"validator": new_link(sites.host)})
        await sites.finish()
        assert said(sites.ada, "units:") == units
        assert said(sites.ada, "when you joined")
        assert not list(sites.ada.folder.rglob("sealed"))

        spent = budgets()
        await sites.start().host.wait()
        await sites.ada.end()
        assert budgets() == spent
        return sites.stored()

    records = run(scene)
    assert len(records) == 8
    assert len({tuple(site.sequences for site in record.sites) for record in records}) == 1
    assert [each["epsilon"] for each in budgets().values()] == pytest.approx([400] * 2, abs=0.01)


def new_link(host):
    with redirect_stdout(io.StringIO()) as printed:
        assert main(["invite", "--run.dir", str(host.folder)]) == 0
    return re.search(r"fedgpt2://\S+", printed.getvalue())[0]


@pytest.mark.slow
def test_a_site_without_a_code_ends_with_the_terms_and_has_sent_and_spent_nothing(run, library):
    async def scene(world):
        sites = Sites(world, library).start(HIGH | {"terms.code": ""})
        code = code_in(await sites.end_of(sites.ada, UsageError))
        assert said(sites.ada, "privacy", "ε = 400")
        assert not list(sites.ada.folder.glob("*/sent.log"))
        assert not any(each["epsilon"] for each in budgets().values())
        sites.join(sites.ada, HIGH | {"terms.code": code})
        await rounds(sites.host, 1)

    run(scene)


def test_a_host_whose_rows_do_not_fit_its_own_list_is_stopped_at_once(run, library, tmp_path):
    (tmp_path / "answers.txt").write_text("yes\nno\n")

    async def scene(world):
        sites = Sites(world, library, {"terms.answers": str(tmp_path / "answers.txt")})
        sites.host.train(sites.flags)
        return await sites.refusal()

    assert "not on the run's list" in run(scene)
    assert not (tmp_path / "state").exists()


def test_the_labels_of_the_host_stay_out_of_a_log_that_others_can_read(run, library, tmp_path):
    rows = [{"question": f"What ails patient {number}?", "answer": "scurvy"} for number in range(40)]
    (tmp_path / "ailments.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))

    async def scene(world):
        sites = Sites(world, library, {"data.source": str(tmp_path / "ailments.jsonl")})
        sites.host.train(sites.flags)
        await sites.host.until(lambda: said(sites.host, "has spent nothing"))
        return sites.host

    host = run(scene)
    assert said(host, "records can train")
    assert not said(host, "scurvy")
