"""What the host and the sites are told while a run waits for one of them."""

import re
import shutil

import pytest

from fedgpt2.errors import SetupError
from fedgpt2.reporting.dashboard.stored_run import read_stored
from fedgpt2.run.ledger.stored_end import EndCause
from tests.support.platforms import needs_world
from tests.world.machines import play
from tests.world.sites import OFF, base_of

pytestmark = [needs_world, pytest.mark.slow]

LIMIT = 300  # seconds


@pytest.mark.parametrize(("changes_data", "awaited", "relief"), [(False, "connect", "back"), (True, "succeed", "now")])
def test_screens_name_the_site_that_holds_the_run_up_until_it_is_back(library, tmp_path, changes_data, awaited, relief):
    first, second, third, other = (library.own_data(site, 40, 24) for site in range(4))
    file = shutil.copy(third, tmp_path / "bob.jsonl")
    flags = {"data.source": first, "data.sites": 3, "model.init": base_of(library), "epochs": 3, **OFF}
    own = {"base.allow": [flags["model.init"]], **OFF}

    async def scene(world):
        host = world.machine("host", 2000, 4)
        ada = world.machine("Ada", 10, 4)  # so slow that the round still waits for her when Bob is missed
        bob = world.machine("Bob", 2000, 4)
        statuses = []
        host.waiting = statuses.append
        host.train(flags)
        ada.join(host, own | {"data.own": str(second)})
        bob.join(host, own | {"data.own": str(file)})
        assert await host.until(lambda: host.records, LIMIT)

        await bob.kill()
        bob.site.is_cut_off = False
        if changes_data:
            shutil.copy(other, file)
            bob.join(host, own | {"data.own": str(file)})
        await host.wait(LIMIT)
        assert re.search(f"waiting for {bob.hotkey} to {awaited}", statuses[-1])
        assert "waits for 1 site" in [line for line in ada.lines if line.startswith("the run is")][-1]
        assert any(line.startswith("Bob ") and "the run waits" in line for line in host.lines)

        done = len(host.records)
        told = len(host.lines)
        await bob.end()
        shutil.copy(third, file)
        bob.join(host, own | {"data.own": str(file)})
        assert await host.until(lambda: len(host.records) > done + 1, 2 * LIMIT)
        assert any(line.startswith("Bob ") and relief in line for line in host.lines[told:])
        assert "waits for" not in [line for line in ada.lines if line.startswith("the run is")][-1]
        assert not any("sent a gradient" in line for line in ada.lines)

    play(scene, tmp_path, log=print)


def test_a_site_that_leaves_after_its_answer_is_named_with_the_one_that_is_awaited(library, tmp_path):
    files = [library.own_data(site, 40, 24) for site in range(3)]
    flags = {"data.source": files[0], "data.sites": 3, "model.init": base_of(library), "epochs": 3, **OFF}

    async def scene(world):
        host, fast, slow = world.machine("host", 2000, 4), world.machine("Ada", 2000, 4), world.machine("Bob", 1, 4)
        statuses = []
        host.waiting = statuses.append
        host.train(flags | {"run.give_up_seconds": 10 * LIMIT})
        for machine, file in ((fast, files[1]), (slow, files[2])):
            machine.join(host, {"base.allow": [flags["model.init"]], "data.own": str(file), **OFF})
        assert await host.until(lambda: host.records, 10 * LIMIT)
        await host.wait(30)
        assert list(statuses[-1].awaited) == [slow.hotkey]

        for machine in (fast, slow):
            await machine.kill()
            machine.site.is_cut_off = False
        await host.wait(LIMIT)
        assert set(statuses[-1].awaited) == {fast.hotkey, slow.hotkey}
        assert "--data.sites 1" in statuses[-1].advice

        with pytest.raises(SetupError, match="give_up_seconds"):
            await host.wait()
        world.failures.clear()
        assert read_stored(host.folder).presence.end.cause is EndCause.OUTAGE

    play(scene, tmp_path, log=print)
