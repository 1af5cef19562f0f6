"""What `fedgpt2 invite --relay` stores. iroh is a stand-in here, so nothing opens a socket."""

import re
import sys
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from fedgpt2.cli.main import main
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.network.link import relay as endpoint
from fedgpt2.run.invitations import changing, read_invitations
from fedgpt2.validator.miners.relay import relay_for
from tests.support.pasting import pasted

FAR = "https://far.invalid"
NEAR = "https://near.invalid"


@pytest.fixture(autouse=True)
def opened(monkeypatch):
    """The endpoint that looks for a public relay. At first, none responds."""
    iroh = Mock()
    iroh.RelayMode.default_mode().relay_map().urls.return_value = [FAR, NEAR]
    found = Mock(online=AsyncMock(side_effect=TimeoutError))
    found.addr().relay_url.return_value = None
    monkeypatch.setitem(sys.modules, "iroh", iroh)
    monkeypatch.setattr(endpoint, "find_spec", lambda _name: iroh)
    monkeypatch.setattr(endpoint, "open_endpoint", lambda _urls: nullcontext(found))
    monkeypatch.setattr("fedgpt2.validator.miners.relay.endpoint_id", lambda key: key[::-1].hex())
    return found


@pytest.fixture
def folder(tmp_path):
    """A run on a private data set, which it does not share."""
    with changing(tmp_path) as invitations:
        invitations.hotkey = "KEY"
        invitations.place = "127.0.0.1:8089"
        invitations.private_text = True
    return tmp_path


def invite(folder, *flags):
    return main(["invite", "--run.dir", str(folder), *flags])


@pytest.mark.parametrize("choice", ["--text", "--own_copy"])
def test_the_advised_relay_is_added_with_the_same_choice_about_the_data(folder, opened, capsys, choice):
    opened.online.side_effect = None
    opened.addr().relay_url.return_value = NEAR
    assert invite(folder, choice) == 0

    advice = re.search("enter now: fedgpt2 (.*)", capsys.readouterr().err)[1]
    assert main(pasted(advice)) == 0

    invitations = read_invitations(folder)
    assert invitations.relay.url == NEAR
    assert [link.text for link in invitations.links] == [choice == "--text"] * 2


@pytest.mark.parametrize("flags", ["", "--text --own_copy", "--text --address no:port", "--withdraw 7"])
def test_a_refused_command_changes_nothing(folder, flags):
    before = read_invitations(folder)
    assert invite(folder, "--relay", NEAR, *flags.split()) == UsageError.exit_code
    assert read_invitations(folder) == before


def test_a_link_works_again_when_its_relay_returns(folder, capsys):
    assert invite(folder, "--relay", NEAR, "--text") == 0
    sent = capsys.readouterr().out.strip()
    for _ in range(2):
        assert invite(folder, "--relay", "off") == 0
        assert read_invitations(folder).relay is None
    assert invite(folder, "--relay", NEAR, "--text") == 0
    stored = read_invitations(folder)
    assert stored.command(stored.links[0]) == sent


def test_only_a_public_relay_that_has_responded_is_stored(folder, opened):
    before = read_invitations(folder)
    assert invite(folder, "--relay", "public", "--text") == SetupError.exit_code
    assert read_invitations(folder) == before

    opened.online.side_effect = None
    opened.addr().relay_url.return_value = NEAR
    assert invite(folder, "--relay", "public", "--text") == 0
    assert read_invitations(folder).relay.url == NEAR


async def test_a_run_starts_without_a_relay_if_no_public_one_responds(folder):
    said = []
    assert await relay_for("public", read_invitations(folder), said.append, "fedgpt2 invite") is None
    assert "invite --relay public" in said[-1]
