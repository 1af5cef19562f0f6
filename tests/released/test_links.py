"""The links of a stored run stay valid, and the secret of its invitation.key becomes one of them."""

import json

import pytest

from fedgpt2.network.link.reverse_listener import Guest
from fedgpt2.protocol.identity.invitation_links import proof_of
from fedgpt2.run.invitations import FILE, changing, read_invitations
from fedgpt2.run.migration.invitations import migrate_links
from fedgpt2.validator.miners.invitation import Door
from tests.released.archives import unpack

SECRET = "0123456789abcdef" * 2


def migrate(folder, *, is_forwarded=False):
    return migrate_links(folder, people=4, is_forwarded=is_forwarded)


async def test_all_secrets_of_a_run_let_miners_in_and_it_prints_the_same_link(tmp_path):
    folder = unpack("joined", tmp_path)
    key = (folder / "invitation.key").read_text()
    stored = json.loads((folder / FILE).read_text())["links"]
    migrate(folder)

    links = read_invitations(folder)
    assert not (folder / "invitation.key").exists()
    assert {each.secret for each in links.links} == {key, *(each["secret"] for each in stored)}
    assert links.listening == "127.0.0.1:29727"
    assert links.command(links.usable()).endswith(f"@127.0.0.1:29727/{stored[1]['secret']}")
    door = Door(folder, links, print)
    for miner, secret in [("Ada", key), ("Bob", stored[1]["secret"])]:
        await door.welcome(Guest(miner, proof_of(secret, links.hotkey, miner)))
    assert door.miners == ["Ada", "Bob"]


@pytest.mark.parametrize("has_kept_the_key", [True, False], ids=["killed", "finished"])
def test_the_key_of_a_run_without_links_becomes_its_link_once(tmp_path, has_kept_the_key):
    (tmp_path / "invitation.key").write_text(SECRET)
    assert "fedgpt2 invite" in migrate(tmp_path)
    once = read_invitations(tmp_path)
    assert (once.usable().secret, once.usable().people) == (SECRET, 4)

    if has_kept_the_key:
        (tmp_path / "invitation.key").write_text(SECRET)
    migrate(tmp_path)
    assert read_invitations(tmp_path) == once
    assert not (tmp_path / "invitation.key").exists()


@pytest.mark.parametrize("how", ["deleted", "withdrawn"])
def test_a_secret_that_was_revoked_stays_so(tmp_path, how):
    folder = unpack("joined", tmp_path)
    key = (folder / "invitation.key").read_text()
    if how == "deleted":
        (folder / "invitation.key").unlink()
    else:
        with changing(folder) as stored:
            stored.links[0].withdrawn = True
    assert migrate(folder) is None
    assert key not in [each.secret for each in read_invitations(folder).links if not each.withdrawn]


def test_a_forwarded_port_does_not_become_the_runs_own(tmp_path):
    folder = unpack("joined", tmp_path)
    migrate(folder, is_forwarded=True)
    assert read_invitations(folder).listening == ""


def test_a_run_without_invitations_gets_none(tmp_path):
    assert migrate(tmp_path) is None
    assert list(tmp_path.iterdir()) == []
