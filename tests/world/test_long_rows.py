"""A few long conversations among short ones leave the steps small: alone, with friends, with strangers and at sites."""

import json
import shutil
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.data.manifest import read_manifest
from fedgpt2.training.gradient.exact import Exact
from tests.support.platforms import needs_world
from tests.world import invariants
from tests.world.checked import add_follower, rounds
from tests.world.machines import kind_of
from tests.world.sites import base_of
from tests.world.test_listed_miners import UNLOGGED, call, listed
from tests.world.test_sites import Sites, said

pytestmark = [needs_world, pytest.mark.slow]

LONG = 300  # fewer tokens than a long row has


@pytest.fixture(autouse=True)
def _base(library):
    base_of(library)  # which plays a scene of its own


@pytest.fixture
def widths(monkeypatch):
    """The tokens of each sequence on which a gradient is computed."""
    seen = []
    compute = Exact._compute

    def noted(strategy, model, pieces, *more):
        seen.extend(length for piece in pieces for length in piece.lengths.tolist())
        return compute(strategy, model, pieces, *more)

    monkeypatch.setattr(Exact, "_compute", noted)
    return seen


def add_long_rows(library, file, count=3):
    """Append rows with answers of 550 characters, of which the split holds out at most some."""
    rows = Path(library.own_data(5, count, 550)).read_text()
    Path(file).write_text(f"{Path(file).read_text()}\n{rows}")
    return str(file)


@pytest.fixture
def flags(library, tmp_path):
    source = add_long_rows(library, shutil.copy(library.own_data(0, 300, 24), tmp_path / "rows.jsonl"))
    return {"model.init": base_of(library), "data.source": source, "data.share": True}


@pytest.mark.parametrize("streaming", ["off", "on"])
def test_friends_train_on_each_row_once_an_epoch_and_keep_their_credit(run, flags, widths, streaming):
    async def scene(world):
        host = world.machine("host", 128, link=20).train(flags | {"epochs": 3, "round.streaming": streaming})
        friends = [world.machine(f"friend{number}", 128, link=20).join(host) for number in range(2)]
        await host.wait()
        return host, friends

    host, friends = run(scene)
    assert not list(invariants.safety(host, 3))
    worked = {miner.hotkey for record in host.records for miner in record.miners if miner.admitted}
    assert worked >= {friend.hotkey for friend in friends}
    assert ("streaming" in map(kind_of, host.records)) == (streaming == "on")
    manifest = read_manifest(host.folder)
    assert manifest.seq_len < 100 < LONG < max(widths) <= manifest.longest


@pytest.mark.parametrize("without_log", [{}, UNLOGGED], ids=["work logs", "traces"])
def test_audits_and_a_follower_find_no_fault_in_strangers_with_long_rows(run, flags, widths, without_log):
    async def scene(world):
        miners = [world.machine(f"miner{number}", 128, link=20) for number in range(4)]
        given = flags | {"epochs": 2, "round.streaming": "off", "round.min_miners": 4}
        start_follower = add_follower(world, given)
        validator = listed(world, given, miners)
        follower = start_follower(validator)
        for miner in miners:
            call(miner, validator, without_log)
        await validator.wait()
        await follower.wait(60)
        return validator, follower

    validator, follower = run(scene)
    assert max(widths) > LONG
    assert all(miner.admitted for record in validator.records for miner in record.miners)
    assert all(line.trusted > 0.95 for line in fedgpt2.open_run(validator.folder).ranking())
    if not without_log:  # work without a log earns less in any case
        assert not list(invariants.safety(validator, 2))
    assert not list(invariants.follower_agrees(follower, validator))


def test_a_run_goes_on_with_its_long_rows_even_if_it_has_lost_its_manifest(run, flags):
    async def scene(world):
        host = world.machine("host", 128).train(flags | {"epochs": 2})
        await rounds(host, 3)
        await host.end()
        begun = read_manifest(host.folder)
        (host.folder / "manifest.json").unlink()
        await host.train(flags | {"epochs": 2}).wait()
        return host, begun

    host, begun = run(scene)
    assert begun.longest
    assert read_manifest(host.folder) == begun
    assert not list(invariants.safety(host, 2))


def test_long_rows_of_a_site_stay_whole_without_lengthening_the_sequences_of_all(run, library, widths):
    async def scene(world):
        sites = Sites(world, library, {"epochs": 4})
        add_long_rows(library, sites.files[sites.host])
        sites.start()
        await rounds(sites.host, 2)
        late = sites.machine("Cy", 40)
        add_long_rows(library, sites.files[late], 2)
        await sites.repeat({"data.sites": 4})
        sites.join(late)
        await rounds(sites.host, 2)
        await sites.repeat()
        await sites.host.wait()
        for machine in (sites.host, sites.ada, late):
            assert said(machine, "cuts none of your rows")
        assert said(late, "your long ones")
        assert not said(sites.ada, "your long ones")
        assert not said(sites.host, "has failed")
        return sites.host.folder

    folder = run(scene)
    manifest = read_manifest(folder)
    assert manifest.seq_len < 100 < LONG < max(widths) <= manifest.longest
    assert json.loads((folder / "config.json").read_text())["settings"]["data"]["seq_len"] == manifest.seq_len
    assert fedgpt2.evaluate(folder, only_held_out=True).tokens
