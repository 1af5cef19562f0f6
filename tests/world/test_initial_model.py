"""A protected run does not start from weights that have learnt its rows without protection."""

import shutil

import pytest

import fedgpt2
from fedgpt2.miner.site.data_sets import account_file
from tests.support.platforms import needs_world
from tests.world.sites import OFF, base_of
from tests.world.test_protected_sites import Sites, _few_steps, _own_account  # noqa: F401
from tests.world.test_sites import said

pytestmark = [needs_world, pytest.mark.slow]


async def alone(world, library, name, site, init=None, rank=4):
    """Train on the rows of a `site` without any other, and return the run's folder."""
    machine = world.machine(name)
    file = shutil.copy(library.own_data(site, 40, 24), machine.folder / f"{name}.jsonl")
    init = str(init or base_of(library))
    flags = {"model.init": init, "lora.rank": rank, "data.source": str(file), "epochs": 1}
    await machine.train(flags, exports=True).wait()
    return machine.folder


def protected(world, library, init, name="host", flags=None):
    """Return a host that is the only site of its run."""
    sites = Sites(world, library, {"model.init": str(init), "data.sites": 1} | (flags or {}), name=name)
    sites.guests = []
    return sites


def moved(run, place):
    """Return a run's export in a place of its own, and delete all else."""
    shutil.copytree(run / "export", place)
    shutil.rmtree(run)
    return place


def test_the_run_is_refused_and_no_site_gets_anything(run, library):
    async def scene(world):
        first = await alone(world, library, "first", 0, rank=0)
        sites = Sites(world, library, {"model.init": str(first / "export")}).start()
        return sites, await sites.refusal(), await sites.end_of(sites.ada)

    sites, line, last_words = run(scene)
    assert "40 of the rows" in line
    assert "--model.init" in line
    assert "without protection" in last_words
    assert not said(sites.ada, "the terms")


@pytest.mark.parametrize("kind", ["adapter", "moved", "merged", "base", "chain", "foreign"])
def test_every_model_that_comes_from_those_rows_is_refused(run, library, tmp_path, kind):
    async def train(world):
        first = await alone(world, library, "first", 0, rank=0 if kind in ("base", "chain") else 4)
        if kind in ("base", "chain"):
            second = await alone(world, library, "second", 2, first / "export", rank=4 if kind == "base" else 0)
            return first, second
        return None, first

    first, last = run(train)
    init = last / "export"
    if kind == "merged":
        init = fedgpt2.export(last, tmp_path / "merged").path
        shutil.rmtree(last)
    elif kind in ("moved", "chain", "foreign"):
        init = moved(last, tmp_path / "elsewhere")
    if kind == "chain":
        shutil.rmtree(first)
    flags = {}
    if kind == "foreign":  # of which this machine knows only what the export says
        shutil.rmtree(tmp_path / "state")
        flags = {"data.source": str(shutil.copy(library.own_data(0, 40, 24), tmp_path / "first.jsonl"))}

    async def scene(world):
        return await protected(world, library, init, flags=flags).start().refusal()

    assert "without protection" in run(scene)


def test_other_rows_and_a_protected_run_are_no_obstacle(run, library):
    async def scene(world):
        other = await alone(world, library, "other", 2)
        first = (
            await protected(
                world,
                library,
                other / "export",
            )
            .start()
            .finish()
        )
        account_file().unlink()  # or the rows would have no budget left
        return await protected(world, library, first.host.folder / "export", "again").start().finish()

    assert run(scene).stored()


def test_sites_that_have_trained_a_model_without_protection_do_not_get_it(run, library):
    async def scene(world):
        trusting = await Sites(world, library, OFF, name="trusting").start(OFF).finish()
        (got,) = (trusting.ada.folder / "models").glob("run-*")
        lines = []
        for name, machine in (("former-host", trusting.host), ("former-guest", trusting.ada)):
            rows = shutil.copy(trusting.files[machine], machine.folder / "renamed.jsonl")
            lines.append(await protected(world, library, got, name, {"data.source": str(rows)}).start().refusal())

        stranger = Sites(world, library, {"model.init": str(got), "data.source": library.own_data(2, 40, 24)})
        stranger.guests = [trusting.ada]
        stranger.files |= trusting.files
        await stranger.start().host.wait(60)
        return lines, stranger

    lines, stranger = run(scene)
    assert all("40 of the rows" in line for line in lines)
    assert said(stranger.host, "this site's rows without protection")
    assert not stranger.host.records


def test_a_base_that_another_run_has_kept_has_not_learnt_that_runs_rows(run, library):
    async def scene(world):
        other = await alone(world, library, "other", 0)
        shutil.rmtree(account_file().parent / "learnt")  # all seeded runs have one id, and so the base has their notes
        return await protected(world, library, other / "base").start().finish()

    assert run(scene).stored()
