"""A run of 7f18a07 keeps its verdict on a friend, which today's rule would not yet have reached."""

import json
import tarfile
from pathlib import Path

import pytest
from msgspec.structs import replace

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.validator.ranking.replay import differences, replay, table_of
from fedgpt2.validator.ranking.table import distrusted, no_evidence
from tests.released.make_convicted import ARCHIVE, CONVICTED, FLAGS, HONEST, STRANGER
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


def test_a_replay_keeps_the_verdict(before, capsys):
    assert replayed(capsys) == json.loads(Path("host.replay.json").read_text())

    records = list(fedgpt2.open_run("host").records())
    today = no_evidence(records[-1].evidence.rule).revision
    judged_again = [replace(each, evidence=replace(each.evidence, revision=today)) for each in records]
    friend = before[CONVICTED]["hotkey"]
    assert distrusted(table_of(records)[0], [friend]) == {friend}
    assert distrusted(table_of(judged_again)[0], [friend]) == set()


@pytest.mark.parametrize(
    ("name", "forged"), [(STRANGER, {"score": 1e6}), (STRANGER, {"rating": 1.0}), (CONVICTED, {"score": 1e6})]
)
def test_a_replay_finds_a_forged_row(before, name, forged):
    hotkey = before[name]["hotkey"]
    records = list(fedgpt2.open_run("host").records())
    last = max(i for i, record in enumerate(records) if hotkey in [miner.hotkey for miner in record.miners])
    miners = [replace(miner, **forged) if miner.hotkey == hotkey else miner for miner in records[last].miners]
    records[last] = replace(records[last], miners=tuple(miners))
    found = differences(records, [ranked for _, ranked in replay(records)])
    assert [(each.hotkey, each.what) for each in found] == [(hotkey, *forged)]


@needs_world
@pytest.mark.usefixtures("short_samples")
def test_it_goes_on_with_the_verdict_and_everybodys_credit(before, capsys):
    async def scene(world):
        host = world.machine("host", 64, link=4).train(FLAGS)
        friends = [world.machine(name, 64).join(host) for name in (HONEST, CONVICTED)]
        await together(host, friends[0], 4)
        await host.end()
        return [miner for record in host.records for miner in record.miners if miner.admitted]

    Library(".").text()
    answers = play(scene, ".", log=print)
    after = by_name(replayed(capsys))

    assert (after[CONVICTED]["total"], after[CONVICTED]["weight"]) == (0, 0)
    friend = before[CONVICTED]["hotkey"]
    assert distrusted(table_of(fedgpt2.open_run("host").records())[0], [friend]) == {friend}
    worked = sum(miner.tokens for miner in answers if miner.hotkey == before[HONEST]["hotkey"])
    assert after[HONEST]["total"] == before[HONEST]["total"] + worked
    assert after[STRANGER]["total"] == before[STRANGER]["total"]
