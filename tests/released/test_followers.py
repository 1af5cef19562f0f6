"""A follower joins a migrated run and leads it on, from a new directory or from one that an earlier release stored."""

import shutil
from contextlib import closing

import pytest
from bittensor_core import Keypair

from fedgpt2.config.flags import replace_values
from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.run.migration.in_place import upgrade
from fedgpt2.run.migration.manifest import adopt_reading, replaced_manifest
from fedgpt2.run.run_info import read_info
from fedgpt2.run.settings import kept_settings, resolve_for_run
from fedgpt2.validator.migrated_accounts import RANKING_CONVERSION
from fedgpt2.validator.ranking.stored_ranking import opening_table
from fedgpt2.validator.startup import open_text
from tests.federation.federation import write_corpus
from tests.released.archives import unpack
from tests.validator.followers.stage import VALIDATORS, follower, leader, ledger_of, models_of, settings

pytestmark = pytest.mark.gpt2_vocabulary
LONG = pytest.mark.slow(ci=False)
LEADER = Signer(Keypair.create_from_uri("//V"))  # which has signed the stored rounds


def migrated_leader(folder, source):
    """Do what a validator does before its first round, and return its settings."""
    upgrade(folder, print, RANKING_CONVERSION)
    own = {"data.source": source, "rounds": 1000, "round.min_miners": 1, "run.eval_windows": 1}
    own["data.max_slots"] = 8  # the stored miners still hold theirs
    config = resolve_for_run(settings(folder, **kept_settings(folder, read_info(folder), own) | own))
    with closing(open_text(config)) as corpus:
        if replaced_manifest(config, corpus):
            adopt_reading(config, corpus.manifest, None)
    return config


async def follow_and_lead_on(config, folder, source):
    """Follow two rounds from `folder` and lead a third; return the follower's lines."""
    async with (
        leader(config, signer=LEADER) as first,
        follower(settings(folder, **{"data.source": source}), first.address) as second,
    ):
        last = await first.rounds(2, second)
        followed = await second.end()
    assert (followed.round, followed.reports) == (last.round, [])
    assert models_of(folder) == models_of(first.ctx.directory.path)

    async with leader(followed.config, signer=VALIDATORS[1], term=1) as successor:
        assert successor.ctx.corpus.manifest == first.ctx.corpus.manifest
        assert successor.ctx.workload.deck == first.ctx.workload.deck
        assert successor.ctx.workload.tokens == first.ctx.workload.tokens
        record = await successor.rounds(1)
    assert (record.round, record.parent) == (last.round + 1, last.model)
    with ledger_of(folder) as ledger:
        ledger.verify(first.miners[0].receipts)
    return second.seen.lines


@pytest.mark.slow
async def test_a_stored_follower_keeps_its_rounds_and_accounts(tmp_path):
    config = migrated_leader(unpack("leader", tmp_path), "sample")
    folder = tmp_path / "follower"
    upgrade(folder, print, RANKING_CONVERSION)
    with ledger_of(folder) as ledger:
        opening = opening_table(ledger)

    lines = await follow_and_lead_on(config, folder, "sample")
    assert not any("discarded" in line or "unchecked" in line for line in lines)
    with ledger_of(folder) as ledger:
        assert opening_table(ledger) == opening
    assert opening.round == 6


@pytest.mark.parametrize(
    ("name", "source"),
    [
        pytest.param("leader", "sample", marks=pytest.mark.slow),
        pytest.param("wan", "sample", marks=LONG),
        pytest.param("first", "text:corpus.txt", marks=LONG),
        pytest.param("trained", "corpus.txt", marks=LONG),
        pytest.param("sparse", "corpus.txt", marks=LONG),
        pytest.param("audited", "corpus.txt", marks=LONG),
    ],
)
async def test_a_new_follower_takes_the_stored_rounds_as_history(tmp_path, monkeypatch, name, source):
    monkeypatch.chdir(tmp_path)
    write_corpus(tmp_path / "corpus.txt")  # an archive that has its own replaces it
    config = migrated_leader(unpack(name, tmp_path), source)
    lines = await follow_and_lead_on(config, tmp_path / "new", source)
    assert any("unchecked" in line for line in lines)


@pytest.mark.slow
async def test_a_stored_directory_takes_another_reading_only_from_the_leader_of_its_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    source = f"text:{write_corpus(tmp_path / 'corpus.txt').name}"
    folder = shutil.copytree(unpack("first", tmp_path), tmp_path / "second")
    upgrade(folder, print, RANKING_CONVERSION)
    stored = (folder / "manifest.json").read_bytes()
    config = migrated_leader(tmp_path / "first", source)

    other = replace_values(config, {"run.dir": str(tmp_path / "another")})
    async with leader(other) as stranger:
        with pytest.raises(RunDirectoryError, match="another run"):
            async with follower(settings(folder, **{"data.source": source}), stranger.address):
                pass
    assert (folder / "manifest.json").read_bytes() == stored

    lines = await follow_and_lead_on(config, folder, source)
    assert any("today's reading" in line for line in lines)
