"""A run of 7f18a07 keeps its verdict on a friend, which today's rule would not yet have reached."""

import json
import tarfile
from pathlib import Path

import pytest

from fedgpt2.cli.main import main
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.table import distrusted
from tests.released.make_convicted import ARCHIVE, CONVICTED, FLAGS, HONEST, STRANGER
from tests.released.test_accounts import opening_of
from tests.support.platforms import TAR_FILTER, needs_world
from tests.world.library import Library
from tests.world.machines import play
from tests.world.test_groups import together

pytestmark = pytest.mark.slow


@pytest.fixture
def before(tmp_path, monkeypatch):
    """Unpacks the run as `host` in the working directory; returns the lines of its ranking by the miners' names."""
    monkeypatch.chdir(tmp_path)
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(**TAR_FILTER)  # noqa: S202  (our own archive)
    return by_name(json.loads(Path("host.ranking.json").read_text()))


def by_name(ranking):
    return {line["name"]: line for line in ranking["miners"]}


def replayed(capsys):
    capsys.readouterr()
    assert main(["ranking", "--run.dir", "host", "--replay", "--json"]) == 0
    return json.loads(capsys.readouterr().out)


@needs_world
@pytest.mark.usefixtures("short_samples")
def test_it_goes_on_with_the_verdict_and_everybodys_credit(before, capsys):
    async def scene(world):
        host = world.machine("host", 64, link=4).train(FLAGS)
        friends = [world.machine(name, 64).join(host) for name in (HONEST, CONVICTED)]
        await together(host, friends[0], 4)
        await host.end()
        return host.records

    Library(".").text()
    records = play(scene, ".", log=print)
    answers = [miner for record in records for miner in record.miners if miner.admitted]
    after = by_name(replayed(capsys))

    assert (after[CONVICTED]["total"], after[CONVICTED]["weight"]) == (0, 0)
    friend = before[CONVICTED]["hotkey"]
    *_, (table, _) = replay(records, table=opening_of("host"))
    assert distrusted(table, [friend]) == {friend}
    worked = sum(miner.tokens for miner in answers if miner.hotkey == before[HONEST]["hotkey"])
    assert after[HONEST]["total"] == before[HONEST]["total"] + worked
    assert after[STRANGER]["total"] == before[STRANGER]["total"]
