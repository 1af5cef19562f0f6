"""What a run with sites does when one of them is missing, fails, is surplus, or changes."""

import asyncio
import json
import re
import shutil
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace

import fedgpt2
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.miner.site.corpus import SiteFiles
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.checked import rounds
from tests.world.machines import present_machine
from tests.world.sites import EXACT, OFF, base_of, weights_in

pytestmark = needs_world

LONG_WAIT = 100  # seconds, in which a run could take as many rounds


@pytest.fixture(autouse=True)
def _base(library):
    base_of(library)  # which plays a scene of its own


class Sites:
    """The `host`, Ada and Bob, each with a file that a scene may change. An epoch has about eight rounds."""

    def __init__(self, world, library, flags=None, rows=(40, 60, 30)):
        self.world = world
        self.library = library
        self.files = {}
        self.host, self.ada, self.bob = map(self.machine, ("host", "Ada", "Bob"), rows)
        command = {"model.init": base_of(library), "data.source": self.files[self.host], "data.sites": 3}
        self.flags = command | EXACT | {"epochs": 50, "run.eval_every": 2} | (flags or {})

    def machine(self, name, rows):
        machine = self.world.machine(name, link=20)
        self.files[machine] = str(machine.folder / "rows.jsonl")
        self.write(machine, rows)
        return machine

    def write(self, machine, rows):
        shutil.copy(self.library.own_data(self.world.machines.index(machine), rows, 24), self.files[machine])

    def join(self, machine):
        return machine.join(self.host, {"data.own": self.files[machine], **OFF})

    def start(self):
        self.host.train(self.flags, exports=True)
        self.join(self.ada)
        self.join(self.bob)
        return self

    async def repeat(self, flags=None):
        """Press Ctrl-C, and repeat the host's command with further `flags`."""
        await self.host.end()
        self.flags |= flags or {}
        self.host.train(self.flags, exports=True)

    async def stands_still(self):
        """Return whether the run goes on waiting, once the round that is under way has had its time."""
        await self.host.wait(5)
        done = len(self.host.records)
        await self.host.wait(LONG_WAIT)
        return self.host.runs and len(self.host.records) == done

    def stored(self):
        return list(fedgpt2.open_run(self.host.folder).records())

    def kept_round(self):
        """Return the round after which the run had the weights that it exports."""
        return fedgpt2.open_run(self.host.folder).load_model()[1]


def said(machine, *parts):
    """Return the last line of a machine that has all `parts`; None if there is none."""
    return next((line for line in reversed(machine.lines) if all(part in line for part in parts)), None)


def advised(line):
    """Return the flags with which a line ends."""
    flags = {name: words.split() for name, words in re.findall(r"--(data\.\w+)((?: \w+)+)", line)}
    return {name: int(words[0]) if name == "data.sites" else words for name, words in flags.items()}


def members(record):
    return {site.hotkey for site in record.sites}


def hotkeys(sites, *guests):
    return {sites.host.miner_hotkey, *(guest.hotkey for guest in guests)}


def site_in(record, machine):
    return next(site for site in record.sites if site.hotkey == machine.hotkey)


def test_the_run_waits_for_a_missing_site_and_a_signal_exports_the_best_weights_that_all_have_evaluated(run, library):
    async def scene(world):
        sites = Sites(world, library, {"run.eval_every": 3, "checkpoint.every": 1}).start()
        await rounds(sites.host, 4)
        await sites.ada.kill()
        assert await sites.stands_still()
        assert said(sites.host, "Ada", "waits", "--data.without")
        assert not said(sites.host, "Bob", "waits")
        signalled = world.now
        await sites.host.end()
        assert world.now - signalled < 10
        return sites

    sites = run(scene)
    records = sites.stored()
    assert [record.round for record in records if record.val_loss] == [3]
    assert records[-1].round > 3
    evaluated = fedgpt2.export(sites.host.folder, sites.host.folder / "third", round=3)
    assert weights_in(sites.host.folder / "export") == weights_in(Path(evaluated))


@pytest.mark.slow
def test_a_signal_does_not_wait_for_a_slow_evaluation_which_the_next_start_makes_up_for(run, library):
    async def scene(world):
        sites = Sites(world, library, {"run.eval_every": 2}).start()
        log = sites.ada.folder / sites.ada.hotkey / "sent.log"
        assert await sites.host.until(lambda: log.exists() and "round 4: sent a gradient" in log.read_text())
        sites.ada.device.pause(LONG_WAIT)
        await sites.host.wait(10)
        signalled = world.now
        await sites.host.end()
        assert world.now - signalled < 10
        assert (sites.stored()[-1].round, sites.stored()[-1].val_loss) == (4, None)
        assert sites.kept_round() == 2

        await sites.repeat()
        assert await sites.host.until(lambda: "round 4: sent the validation loss" in log.read_text(), 2 * LONG_WAIT)
        await rounds(sites.host, 1)
        await sites.host.end()
        assert sites.kept_round() == 4

    run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("codec", ["fp32", "int4"])
def test_the_run_waits_for_a_site_that_sends_nan_and_then_goes_on_as_if_nothing_had_happened(run, library, codec):
    async def scene(world, *, has_nan):
        sites = Sites(world, library, {"codec.gradient": codec, "rounds": 6}).start()
        await rounds(sites.host, 2)
        sites.ada.sends_nan = has_nan
        if has_nan:
            assert await sites.stands_still()
            assert said(sites.host, "Ada", "finite", "--data.without")
            sites.ada.sends_nan = False
        await sites.host.wait(LONG_WAIT)
        assert not sites.host.runs
        records = sites.stored()
        shutil.rmtree(world.folder)
        return records

    with_nan = run(lambda world: scene(world, has_nan=True))
    without = run(lambda world: scene(world, has_nan=False))
    assert not [*invariants.sites_safety(with_nan, epochs=None)]
    assert [record.model for record in with_nan] == [record.model for record in without]


@pytest.mark.slow
def test_a_run_does_not_begin_with_an_impossible_size(run, library):
    size = SiteFiles.size

    def too_many_targets(corpus):
        true = size(corpus)
        return replace(true, targets=10**9) if present_machine().name == "Ada" else true

    async def scene(world):
        with mock.patch.object(SiteFiles, "size", too_many_targets):
            sites = Sites(world, library).start()
            assert await sites.stands_still()
        assert not sites.host.records
        assert said(sites.host, "Ada", "impossible")
        await rounds(sites.host, 1)

    run(scene)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "advice"),
    [("surplus site", "--data.sites 4"), ("miner without data", "--data.own"), ("other software", "update")],
)
def test_a_machine_that_is_none_of_the_sites_is_refused_and_pauses_nothing(run, library, kind, advice):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        if kind == "other software":
            world.patches.enter_context(mock.patch("fedgpt2.miner.axon.SOFTWARE", "fedgpt2 0.5.0"))
        other = sites.machine("Cy", 40)
        sites.join(other) if kind == "surplus site" else other.join(sites.host)
        await rounds(sites.host, 10)
        return sites, other

    sites, other = run(scene)
    assert said(sites.host, other.hotkey, advice)
    assert said(other, advice)
    assert all(members(record) == hotkeys(sites, sites.ada, sites.bob) for record in sites.stored())
    assert not [*invariants.steady_steps(sites.host)]
    assert not list(other.folder.glob("*/sent.log"))


@pytest.mark.slow
def test_a_miner_without_data_takes_no_seat_and_a_newcomer_not_that_of_a_missing_site(run, library):
    async def scene(world):
        sites = Sites(world, library)
        host = sites.host.train(sites.flags)
        sites.join(sites.ada)
        world.machine("friend").join(host)
        assert await sites.stands_still()
        assert not host.records
        sites.join(sites.bob)
        await rounds(host, 2)

        await sites.bob.kill()
        sites.join(sites.machine("Cy", 40))
        await sites.repeat()
        assert await sites.stands_still()
        sites.join(sites.bob)
        await rounds(host, 2)
        assert all(members(record) == hotkeys(sites, sites.ada, sites.bob) for record in sites.stored())

    run(scene)


@pytest.mark.slow
def test_a_site_that_is_too_small_to_hold_rows_out_only_trains_and_gets_the_model(run, library):
    async def scene(world):
        sites = Sites(world, library, {"epochs": 2}, rows=(40, 60, 1)).start()
        await sites.host.wait(LONG_WAIT)
        return sites

    sites = run(scene)
    records = sites.stored()
    assert not [*invariants.sites_safety(records, epochs=2)]
    assert site_in(records[-1], sites.bob).dealt == 2
    assert all(site_in(record, sites.bob).val_loss is None for record in records)
    assert site_in(records[-1], sites.ada).val_loss < site_in(records[-1], sites.ada).initial_val_loss
    assert said(sites.bob, "only trains")
    assert not [*invariants.all_have_the_model([sites.ada, sites.bob])]


@pytest.mark.slow
def test_the_card_of_a_site_s_copy_says_that_it_has_the_site_s_system_message(run, library, tmp_path):
    def with_system(file):
        chats = [json.loads(line)["messages"] for line in file.read_text().splitlines()]
        system = {"role": "system", "content": "Ward 7"}
        own = tmp_path / "ward.jsonl"
        own.write_text("".join(json.dumps({"messages": [system, *chat]}) + "\n" for chat in chats))
        return str(own)

    async def scene(world):
        sites = Sites(world, library, {"epochs": 1}, rows=(40, 60, 40))
        sites.files[sites.ada] = with_system(Path(sites.files[sites.ada]))
        await sites.start().host.wait(LONG_WAIT)
        return sites

    sites = run(scene)
    (adas,), (bobs,) = ((site.folder / "models").glob("run-*") for site in (sites.ada, sites.bob))
    merged = fedgpt2.export(adas, tmp_path / "merged").path
    for folder in (sites.host.folder / "export", bobs, adas, merged):
        card = (folder / "README.md").read_text()
        has_text = (folder / "system_message.txt").exists()
        assert has_text == (folder in (adas, merged))
        assert ("has text from one site" in card, "says nothing of their files" in card) == (has_text, not has_text)


@pytest.mark.slow
def test_sites_that_share_a_computer_keep_their_seats_in_whatever_order_they_restart(run, library):
    async def scene(world):
        sites = Sites(world, library)
        home = {"wallet.path": str(world.folder / "keys"), "run.dir": str(world.folder / "miner")}
        host = sites.host.train(sites.flags)
        for order in ([sites.ada, sites.bob], [sites.bob, sites.ada]):
            for site in order:
                site.join(host, home | OFF | {"data.own": sites.files[site]})
                await host.wait(10)
            await rounds(host, 2)
            await asyncio.gather(*(site.kill() for site in order))
        return sites.stored()

    records = run(scene)
    assert len({frozenset(members(record)) for record in records}) == 1
    assert not [*invariants.sites_safety(records, epochs=None)]


@pytest.mark.slow
def test_a_site_that_has_joined_by_a_link_sends_nothing_until_the_host_encrypts(run, library, monkeypatch):
    monkeypatch.setattr("fedgpt2.network.link.http_server.is_loopback", lambda _host: present_machine().name != "Ada")

    async def scene(world):
        sites = Sites(world, library, {"limits.encrypt": "never"}).start()
        assert await sites.stands_still()
        assert said(sites.host, "unencrypted", "--limits.encrypt")
        assert not list(sites.ada.folder.glob("*/sent.log"))
        await sites.repeat({"limits.encrypt": "remote"})
        await rounds(sites.host, 1)

    run(scene)


@pytest.mark.slow
def test_a_site_that_has_missed_the_end_gets_the_model_when_the_host_repeats_its_command(run, library):
    async def scene(world):
        sites = Sites(world, library, {"rounds": 3}).start()
        sites.ada.site.down.rate /= 20  # so that the model takes seconds
        assert await sites.host.until(lambda: said(sites.ada, "receiving the model"))
        await sites.ada.kill()
        await sites.host.wait(3 * LONG_WAIT)
        assert not sites.host.runs
        assert [*invariants.all_have_the_model([sites.ada])]

        await sites.repeat()
        sites.join(sites.ada)
        await sites.host.wait(3 * LONG_WAIT)
        assert not sites.host.runs
        assert len(sites.stored()) == 3
        assert not [*invariants.all_have_the_model([sites.ada])]

    run(scene)


async def with_changed_file(sites):
    await sites.ada.end()
    sites.write(sites.ada, 90)
    sites.join(sites.ada)
    await sites.repeat()
    assert await sites.stands_still()
    return advised(said(sites.host, "Ada", "changed")), [sites.ada, sites.bob]


async def with_changed_file_of_the_host(sites):
    await sites.host.end()
    sites.write(sites.host, 90)
    await sites.repeat()
    assert await sites.stands_still()
    return advised(said(sites.host, "host", "changed")), [sites.ada, sites.bob]


async def with_new_site(sites):
    newcomer = sites.join(sites.machine("Cy", 40))
    await sites.repeat()
    await rounds(sites.host, 2)
    assert newcomer.hotkey not in members(sites.host.records[-1])
    return advised(said(sites.host, newcomer.hotkey, "--data.sites")), [sites.ada, sites.bob, newcomer]


async def with_departure(sites):
    await sites.ada.end()
    with pytest.raises(UsageError, match=r"--data\.without"):
        await _repeated_briefly(sites, {"data.sites": 2})
    await sites.repeat({"data.sites": 3})
    assert await sites.stands_still()
    return advised(said(sites.host, "Ada", "waits")), [sites.bob]


async def _repeated_briefly(sites, flags):
    await sites.repeat(flags)
    await sites.host.wait(10)


@pytest.mark.slow
@pytest.mark.parametrize("change", [with_changed_file, with_changed_file_of_the_host, with_new_site, with_departure])
def test_a_change_needs_its_flag_and_begins_deck_and_lowest_loss_anew(run, library, change):
    async def scene(world):
        sites = Sites(world, library).start()
        host = sites.host
        await rounds(host, 2)
        await sites.repeat({"optimizer.lr": 1.0})  # so that no later weights beat those of round 2
        await rounds(host, 2)
        flags, guests = await change(sites)
        await host.end()
        before = sites.stored()
        best = weights_in(host.folder / "export")
        assert sites.kept_round() == 2

        await sites.repeat(flags)
        await rounds(host, 3)
        await sites.repeat()  # the same flags again change nothing
        await rounds(host, 1)
        await host.end()
        return sites, guests, before, best

    sites, guests, before, best = run(scene)
    after = sites.stored()[len(before) :]
    assert len({tuple((site.hotkey, site.sequences) for site in record.sites) for record in before}) == 1
    assert all(members(record) == hotkeys(sites, *guests) for record in after)
    assert sum(site.sequences for site in after[0].sites) != sum(site.sequences for site in before[-1].sites)
    assert after[0].parent == before[-1].model
    assert not [*invariants.sites_safety(after, epochs=None)]  # which counts the deck from this round on
    assert sites.kept_round() >= before[-1].round
    assert weights_in(sites.host.folder / "export-best") == best
    assert sum("begin anew" in line and "ends" in line for line in sites.host.lines) == 1


@pytest.mark.slow
def test_a_run_goes_on_without_a_flag_when_a_changed_file_is_restored(run, library):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        for rows in (61, 60):
            await sites.ada.end()
            sites.write(sites.ada, rows)
            sites.join(sites.ada)
            if rows == 61:
                assert await sites.stands_still()
                assert said(sites.ada, "restore")
        await rounds(sites.host, 2)
        return sites.stored()

    assert not [*invariants.sites_safety(run(scene), epochs=None)]


@pytest.mark.slow
def test_the_printed_flags_replace_a_site_that_has_lost_its_key(run, library):
    async def scene(world):
        sites = Sites(world, library).start()
        await rounds(sites.host, 2)
        await sites.ada.end()
        again = sites.join(sites.machine("Ada again", 60))
        assert await sites.stands_still()
        await sites.repeat(advised(said(again, "--data.without")))
        await rounds(sites.host, 2)
        assert members(sites.host.records[-1]) == hotkeys(sites, again, sites.bob)

    run(scene)


@pytest.mark.slow
def test_once_no_site_holds_rows_out_the_export_has_the_last_weights(run, library):
    async def scene(world):
        sites = Sites(world, library, rows=(5, 60, 5)).start()
        await rounds(sites.host, 2)
        await sites.host.end()
        best = weights_in(sites.host.folder / "export")
        await sites.repeat({"data.sites": 2, "data.without": [sites.ada.hotkey[:8]]})
        await rounds(sites.host, 2)
        await sites.host.end()
        assert sites.kept_round() == sites.stored()[-1].round
        assert weights_in(sites.host.folder / "export-best") == best != weights_in(sites.host.folder / "export")

    run(scene)


@pytest.mark.slow
def test_a_run_with_a_limit_waits_for_its_first_sites_but_gives_up_on_one_that_has_died(run, library):
    async def scene(world):
        sites = Sites(world, library, {"run.give_up_seconds": LONG_WAIT / 2})
        sites.host.train(sites.flags, exports=True)
        assert await sites.stands_still()
        sites.join(sites.ada)
        sites.join(sites.bob)
        await rounds(sites.host, 2)
        await sites.ada.kill()
        with pytest.raises(SetupError, match=r"--run\.give_up_seconds"):
            await sites.host.wait(2 * LONG_WAIT)
        world.failures.clear()
        assert weights_in(sites.host.folder / "export")

        sites.host.train(sites.flags)
        sites.join(sites.ada)
        await rounds(sites.host, 2)

    run(scene)


@pytest.mark.slow
@pytest.mark.parametrize("typed", [{}, {"data.seq_len": 64}], ids=["automatic", "typed"])
def test_a_later_site_trains_on_all_of_its_longer_rows_unless_the_length_was_typed(run, library, typed):
    async def scene(world):
        sites = Sites(world, library, typed).start()
        await rounds(sites.host, 2)
        late = sites.machine("Cy", 30)
        shutil.copy(library.own_data(3, 30, 450), sites.files[late])
        await sites.repeat({"data.sites": 4})
        sites.join(late)
        await rounds(sites.host, 3)
        await late.kill()
        sites.join(late)
        await sites.repeat()
        await rounds(sites.host, 3)
        assert bool(said(late, "cuts none of your rows")) == (not typed)
        assert not said(sites.host, "has failed")
        return site_in(sites.host.records[-1], late)

    assert run(scene).targets > 0


@pytest.mark.slow
def test_without_a_length_the_learning_rate_decays_before_the_early_stop(run, library):
    async def scene(world):
        sites = Sites(world, library, {"epochs": 0, "optimizer.lr": 0.1}, rows=(24, 30, 24)).start()
        await sites.host.wait()
        done = len(sites.host.records)
        await sites.host.train(sites.flags).wait()
        assert len(sites.host.records) == done
        return [record.lr for record in sites.stored()]

    rates = run(scene)
    assert rates[len(rates) * 2 // 3] == 0.1
    assert rates[-1] < 0.035
