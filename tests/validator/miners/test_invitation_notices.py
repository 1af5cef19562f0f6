"""What a host is told about links that no longer work, and about callers that were refused."""

import ipaddress
import time

import pytest
from msgspec.structs import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.flags import replace_values
from fedgpt2.config.network import ReversePort
from fedgpt2.errors import Reason, Refused
from fedgpt2.network.link.own_addresses import Interface
from fedgpt2.run.invitations import Invitations, Relay, changing
from fedgpt2.setting_fields import auto
from fedgpt2.validator.miners.invitation import has_moved, move_invitations
from fedgpt2.validator.miners.invitation_notices import dead_links_line, reach_line
from fedgpt2.validator.miners.invitation_upkeep import with_port_of_links
from fedgpt2.validator.miners.ports import RefusalLog
from tests.network.link.test_own_addresses import have_cards

HERE = "192.168.1.2:8089"
THERE = "192.168.7.7:8089"
FORWARDED = "192.168.1.5:9000"
RELAY = Relay(setting="public", url="https://relay.example", endpoint="ab" * 32, key="cd" * 32)


def run_with(**changes):
    made = Invitations(hotkey="KEY", place=HERE, listening=HERE, shares_text=True)
    made.add(16)
    made.add(1, note="Ada")
    made.add(1, note="Eve").withdrawn = True
    return replace(made, **changes)


@pytest.mark.parametrize(
    ("before", "change", "named", "spared"),
    [
        ({}, {"hotkey": "OTHER"}, ("Ada", "KEY", "--wallet.path", "--list"), ("Eve",)),
        ({"relay": RELAY}, {"hotkey": "OTHER"}, ("Ada",), ()),
        ({}, {"listening": THERE}, ("links 1", "Ada", THERE, "--list"), ("forward",)),
        ({"place": "example.org:1"}, {"listening": "192.168.1.2:9000"}, ("forward", "9000"), ()),
        ({"relay": replace(RELAY, after=1)}, {"listening": THERE}, ("link 1 ",), ("Ada",)),
        ({"relay": RELAY}, {"relay": None}, ("Ada", RELAY.url), ()),
    ],
)
def test_dead_links_are_named_with_a_remedy(before, change, named, spared):
    line = dead_links_line(run_with(**before), run_with(**before | change), "fedgpt2 invite")
    assert all(word in line for word in named)
    assert not any(word in line for word in spared)


@pytest.mark.parametrize(
    ("before", "change"),
    [
        ({}, {}),
        ({}, {"relay": RELAY}),
        ({"listening": ""}, {"relay": RELAY}),
        ({"listening": "", "place": FORWARDED}, {"listening": HERE}),
        ({"relay": RELAY}, {"listening": THERE}),
        ({"shares_text": False, "private_text": True}, {"listening": THERE, "hotkey": "OTHER"}),  # none was printed
    ],
)
def test_nothing_is_said_while_all_links_work(before, change):
    assert dead_links_line(run_with(**before), run_with(**before | change), "fedgpt2 invite") is None


def test_links_keep_their_address_for_as_long_as_the_machine_has_it(tmp_path, monkeypatch):
    port = ReversePort(port=8089)
    with changing(tmp_path) as stored:
        stored.listening = HERE
    for cards, default in [({"eth0": "192.168.1.2", "wlan0": "192.168.7.7"}, "wlan0"), ({}, None)]:
        have_cards(monkeypatch, cards, default)
        assert not has_moved(stored, port)
    have_cards(monkeypatch, {"wlan0": "192.168.7.7"}, "wlan0")
    assert has_moved(stored, port)
    assert move_invitations(tmp_path, port).place == THERE


def test_a_run_goes_back_to_the_port_at_which_it_has_listened(tmp_path):
    with changing(tmp_path) as stored:
        stored.listening = "192.168.1.2:29727"
        stored.place = FORWARDED
    config = replace_values(
        ValidatorConfig(), {"run.dir": str(tmp_path), "validator.port": auto(8089), "validator.invite": True}
    )
    assert with_port_of_links(config).validator.port == 29727
    assert with_port_of_links(replace_values(config, {"validator.port": 8000})).validator.port == 8000


def test_links_return_from_a_vpn_after_each_gap_of_the_wifi(tmp_path, monkeypatch):
    port = ReversePort(port=8089)
    with changing(tmp_path) as stored:
        stored.add(1)
    for place in (HERE, THERE):
        wifi = {"wlan0": place.partition(":")[0]}
        have_cards(monkeypatch, wifi, "wlan0")
        assert move_invitations(tmp_path, port).place == place
        have_cards(monkeypatch, {"tun0": "10.8.0.6"}, "tun0")
        in_gap = move_invitations(tmp_path, port)

        have_cards(monkeypatch, {"tun0": "10.8.0.6"} | wifi, "tun0")
        assert has_moved(in_gap, port)
        after = move_invitations(tmp_path, port)
        assert after.place == place
        assert not has_moved(after, port)
        assert "work again" in dead_links_line(in_gap, after, "fedgpt2 invite")


def test_a_private_address_is_called_so_beside_the_machines_others():
    cards = [Interface(name, ipaddress.IPv4Interface(each)) for name, each in [("a", "192.168.1.2"), ("b", "10.8.0.6")]]
    line = reach_line(HERE, cards, "fedgpt2 invite")
    assert "--validator.relay public" in line
    assert "10.8.0.6:8089" in line
    assert [reach_line(place, cards, "") for place in ("11.0.0.2:1", "https://example.org:443/a")] == [None, None]


def test_refusals_are_shown_once_and_a_flood_is_cut_short(monkeypatch):
    lines = []
    log = RefusalLog(lines.append)
    for _ in range(3):
        log("11.0.0.3", Refused(Reason.FORWARDED, ""))
    (line,) = lines
    assert "11.0.0.3" in line
    assert "--validator.proxies" in line
    for number in range(1000):
        log(f"caller {number}", Refused(Reason.BAD_SIGNATURE, "\x1b[2J"))
    assert len(lines) < 10
    assert "\x1b" not in "".join(lines)
    later = time.monotonic() + 2 * 3600
    monkeypatch.setattr(time, "monotonic", lambda: later)
    log("11.0.0.4", Refused(Reason.UNKNOWN_CALLER, "this link was withdrawn"))
    assert "withdrawn" in lines[-1]
