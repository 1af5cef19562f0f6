"""Runs whose sites share their noise, with all programs and sockets."""

import asyncio
import math
import random
import shutil

import msgspec
import pytest

import fedgpt2
from fedgpt2.api.settings import from_python
from fedgpt2.config import TrainConfig
from fedgpt2.errors import Reason, Refused, SetupError, UsageError
from fedgpt2.protocol.sites import Count
from fedgpt2.training.privacy.account import RunRecord
from fedgpt2.training.privacy.hyperparameters import min_rows
from fedgpt2.training.privacy.masks import Member
from tests.support.platforms import needs_world
from tests.support.sites import budgets
from tests.world.checked import rounds
from tests.world.machines import hotkey_of
from tests.world.sites import weights_in
from tests.world.test_protected_sites import HIGH, Sites, _few_steps, _own_account  # noqa: F401  (fixtures)
from tests.world.test_sites import said

pytestmark = needs_world

KILLS = 30


class Members(Sites):
    """Sites whose owners have exchanged their lines."""

    def __init__(self, world, library, flags=None, rows=(40, 40, 40), hostile=1):
        super().__init__(world, library, flags, rows)
        self.list = self.host.folder.parent / "members.txt"
        self.write_list(self.guests)
        self.sharing = {"terms.hostile": hostile, "terms.members": str(self.list)}
        self.flags |= self.sharing

    def write_list(self, guests):
        lines = [
            f"host {hotkey_of('host-miner')}",
            *(f"{each.name} {hotkey_of(f'{each.name}-rows')}" for each in guests),
        ]
        self.list.write_text("\n".join(lines))

    def join(self, machine, flags=None):
        return super().join(machine, HIGH | (self.sharing if flags is None else flags))

    def restart(self, machine):
        return machine.train(self.flags, exports=True) if machine is self.host else self.join(machine)


def test_the_members_confirm_each_other_and_all_get_a_model_whose_card_has_the_assumption(run, library):
    async def scene(world):
        sites = Members(world, library)
        _, bob = sites.guests
        sites.restart(sites.host)
        sites.join(sites.ada)
        await sites.host.until(lambda: said(sites.host, "2 of the 3 members have confirmed", "Ada", "host"))
        await sites.host.until(lambda: said(sites.host, "Bob", "is not connected", "another --run.dir"))
        sites.join(bob, {})
        await sites.host.until(lambda: said(sites.host, "Bob", "not agreed", "--terms.members"))
        assert said(bob, "--terms.hostile 1 --terms.members FILE")
        assert not any(each["epsilon"] for each in budgets().values())
        await bob.end()
        sites.join(bob)
        return await sites.finish()

    sites = run(scene)
    assert [record.applied for record in sites.stored()] == [True] * 8
    assert said(sites.ada, "shared noise", "at most 1 of the 3 members", "all others", "two sites")
    assert said(sites.ada, "all 3 members have confirmed")
    assert said(sites.ada, "has spent ε = 400", "at most 1 of the 3 members")
    # A command makes its settings twice, and the second time takes those that the run has kept for typed ones.
    resumed = from_python(TrainConfig(), None, sites.flags | {"run.dir": str(sites.host.folder)})
    assert from_python(TrainConfig(), resumed, {}).terms == resumed.terms
    (got,) = (sites.ada.folder / "models").glob("run-*")
    assert weights_in(got) == weights_in(sites.host.folder / "export")
    assert "at most 1 of the 3 members is hostile" in (got / "README.md").read_text()


@pytest.mark.slow
def test_thirty_kills_change_no_weight(run, library, tmp_path, monkeypatch):
    """Both runs go on from a copy of the same disks after round 1, so they have the same keys."""
    monkeypatch.setattr("fedgpt2.training.privacy.hyperparameters.USUAL_STEPS", 24)
    draw = random.Random(0)  # noqa: S311

    async def scene(world):
        sites = Members(world, library, {"checkpoint.every": 3, "codec.state": "fp32", "codec.update": "none"}).start()
        machines = [sites.host, *sites.guests]
        await rounds(sites.host, 1)
        await asyncio.gather(*(machine.kill() for machine in machines))
        disks = [tmp_path / "state", *(machine.folder for machine in machines)]
        for number, disk in enumerate(disks):
            shutil.copytree(disk, tmp_path / "copy" / str(number))

        began = world.now
        await sites.start().finish()
        round_seconds = (sites.host.times[-1] - sites.host.times[-20]) / 19
        calm = [record.model for record in sites.stored()], weights_in(sites.host.folder / "export")
        for number, disk in enumerate(disks):
            shutil.rmtree(disk)
            shutil.copytree(tmp_path / "copy" / str(number), disk)

        sites.host.records.clear()
        sites.start()
        for kill in range(KILLS):
            await sites.host.until(lambda due=kill // 2: max((0, *(each.round for each in sites.host.records))) >= due)
            await asyncio.sleep(draw.random() * round_seconds)
            machine = draw.choice(machines)
            assert machine.runs, f"the run has ended {world.now - began:.0f} s after its start, before kill {kill}"
            await machine.kill()
            sites.restart(machine)
        await sites.finish()
        return calm, ([record.model for record in sites.stored()], weights_in(sites.host.folder / "export"))

    calm, disturbed = run(scene)
    assert len(calm[0]) == 24
    assert disturbed == calm


@pytest.mark.slow
def test_round_1_goes_on_if_the_host_and_a_site_that_has_not_answered_it_are_killed(run, library, monkeypatch):
    keys = Member.keys

    def not_yet(member, confirmations):
        if member.hotkey == hotkey_of("Bob-rows"):
            raise Refused(Reason.BUSY, "not yet")
        return keys(member, confirmations)

    async def scene(world):
        monkeypatch.setattr(Member, "keys", not_yet)
        sites = Members(world, library).start()
        ada, bob = sites.guests
        await ada.until(lambda: said(ada, "all 3 members have confirmed the same"))
        await asyncio.gather(bob.kill(), sites.host.kill())
        monkeypatch.setattr(Member, "keys", keys)
        shutil.copy(library.own_data(2, 50, 24), sites.files[bob])  # so that its next count differs
        sites.restart(bob)
        sites.restart(sites.host)
        return await sites.finish()

    assert all(record.applied for record in run(scene).stored())


@pytest.mark.slow
@pytest.mark.parametrize(("hostile", "spare"), [(1, 1500), (1, 0), (None, 0)])
def test_round_1_goes_on_if_a_site_has_answered_it_and_all_count_anew(run, library, monkeypatch, hostile, spare):
    begin, count = RunRecord.begin, RunRecord.count
    ordered, held_back, begun, counted = set(), {"Ada-host", "Bob", "host"}, set(), []

    def not_yet(record, *schedule):
        (name,) = {"Ada-host", "Bob", "host"} & set(record.folder.parts)
        ordered.add(name)
        if name in held_back:
            raise Refused(Reason.BUSY, "not yet")
        begin(record, *schedule)
        begun.add(name)

    def lower_each_time(weight):
        counted.append(weight)
        rows = math.floor(weight * (math.ceil(min_rows(3, 400, hostile) / 3) + spare) + 0.001)
        return msgspec.json.encode(Count(rows=rows, conversations=True))

    monkeypatch.setattr(RunRecord, "begin", not_yet)
    monkeypatch.setattr(RunRecord, "count", lambda own, cost, share, _: count(own, cost, share, lower_each_time))

    async def scene(world):
        sites = (Members if hostile else Sites)(world, library, rows=(40, 40, 40)).start()
        ada, bob = sites.guests
        await sites.host.until(lambda: ordered == held_back)
        await ada.kill()
        held_back.remove(ada.name)
        sites.join(ada)
        await ada.until(lambda: begun)
        await asyncio.gather(bob.kill(), sites.host.kill())
        held_back.clear()
        sites.join(bob)
        sites.host.train(sites.flags, exports=True)
        return await sites.finish()

    assert all(record.applied for record in run(scene).stored())
    assert len(counted) == 6


@pytest.mark.slow
def test_a_wrong_sum_changes_no_weight_and_a_second_one_in_a_row_ends_the_run(run, library, monkeypatch):
    masked = Member.masked

    def faulty(member, answer, keys, schedule, step):
        is_wrong = step in (2, 4, 5) and member.hotkey == min(keys)
        return answer if is_wrong else masked(member, answer, keys, schedule, step)

    monkeypatch.setattr(Member, "masked", faulty)

    async def scene(world):
        sites = Members(world, library).start()
        assert "cannot be right" in await sites.end_of(sites.host, SetupError)
        return sites.stored()

    records = run(scene)
    assert [record.reason for record in records] == [None, "wrong_sum", None, "wrong_sum"]
    assert [record.model == record.parent for record in records] == [False, True, False, True]


@pytest.mark.slow
def test_without_a_member_that_is_gone_the_others_go_on_in_a_new_run_with_what_is_left(run, library):
    async def scene(world):
        sites = Members(world, library, {"epochs": 4}, rows=(60, 60, 60, 60)).start()
        ada, bob, gone = sites.guests
        await rounds(sites.host, 1)
        await gone.kill()
        await sites.host.until(lambda: said(sites.host, "gone for good", "--data.sites 3", "--model.init"))
        await asyncio.gather(sites.host.end(), ada.end(), bob.end())
        sites.guests.remove(gone)
        sites.write_list(sites.guests)
        sites.host.train(sites.flags | {"data.sites": 3})
        assert "--run.dir" in await sites.refusal()

        old, sites.host = sites.host, world.machine("second", link=20)
        sites.host.name = "host"
        weights = fedgpt2.export(old.folder, old.folder / "so-far", adapter=True).path
        sites.host.train(sites.flags | {"model.init": str(weights), "data.sites": 3}, exports=True)
        for guest in sites.guests:
            sites.join(guest)
        return await sites.finish()

    records = run(scene).stored()
    assert all(record.applied and len(record.sites) == 3 for record in records)
    assert all(20 < site.sequences < 55 for site in records[0].sites)
    *complete, left = sorted((each["epsilon"] for each in budgets().values()), reverse=True)
    assert complete == pytest.approx([400] * 3, abs=0.01)
    assert left < 300


@pytest.mark.parametrize(
    ("flags", "advice"),
    [
        ({"terms.members": ""}, "fedgpt2 key"),
        ({"data.sites": 4}, "has 3 keys"),
        ({"terms.hostile": 2}, "at most 1"),
        ({"terms.hostile": "all"}, "--terms.hostile 1"),
        ({"terms.hostile": -1}, "a number of members"),
        ({"privacy.epsilon": "off"}, "for protected sites"),
    ],
)
def test_flags_that_cannot_work_get_advice(run, library, flags, advice):
    async def scene(world):
        sites = Members(world, library)
        try:
            sites.host.train(sites.flags | flags)
        except UsageError as error:
            return str(error)
        return await sites.refusal()

    assert advice in run(scene)


def test_a_host_that_is_a_site_counts_as_hostile(tmp_path):
    with pytest.raises(UsageError, match="at least 1"):
        fedgpt2.train(data={"source": "rows.csv", "sites": 3}, terms={"hostile": 0}, run={"dir": str(tmp_path)})


def test_a_site_that_is_not_in_its_own_list_is_told_its_line(run, library):
    async def scene(world):
        sites = Members(world, library)
        sites.list.write_text(sites.list.read_text().replace(hotkey_of("host-miner"), hotkey_of("another")))
        sites.host.train(sites.flags)
        return await sites.refusal()

    assert run(scene).endswith(f"host {hotkey_of('host-miner')}")


@pytest.mark.slow
def test_a_run_that_is_refused_for_too_few_rows_names_the_flag_if_that_would_help(run, library):
    async def scene(world):
        return await Sites(world, library, {"privacy.epsilon": 100}, (30, 30, 30, 30)).start().refusal()

    assert "--terms.hostile 1" in run(scene)
