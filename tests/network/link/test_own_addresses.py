"""Which of a machine's addresses a link names."""

import socket
from types import SimpleNamespace

import psutil
import pytest

from fedgpt2.network.link import own_addresses
from fedgpt2.network.link.own_addresses import reachable

CARDS = {
    "lo": "127.0.0.1",
    "docker0": "172.17.0.1",
    "tun0": "10.8.0.6",
    "eth0": "192.168.5.3",
    "wlan0": "192.168.77.10",
}


def have_cards(monkeypatch, cards, default):
    """Give this machine `cards`, IPv4 addresses by name, of which `default` has the default route."""
    addresses = {
        name: [SimpleNamespace(family=socket.AF_INET, address=address, netmask="255.255.255.0")]
        for name, address in cards.items()
    }
    states = {name: SimpleNamespace(isup=True, flags="up,pointopoint" if "tun" in name else "up") for name in cards}
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: addresses)
    monkeypatch.setattr(psutil, "net_if_stats", lambda: states)
    monkeypatch.setattr(own_addresses, "_default_address", lambda: cards.get(default))


@pytest.mark.parametrize(("default", "named"), [("wlan0", "wlan0"), ("tun0", "eth0"), (None, "eth0")])
def test_a_link_names_the_default_route_unless_that_is_a_vpn_or_missing(monkeypatch, default, named):
    have_cards(monkeypatch, CARDS, default)
    assert reachable("::") == CARDS[named]
    assert {each.name for each in own_addresses.interfaces()} == {"tun0", "eth0", "wlan0"}


def test_a_tunnel_is_named_if_there_is_nothing_else(monkeypatch):
    have_cards(monkeypatch, {"lo": "127.0.0.1", "tun0": "10.8.0.6"}, "tun0")
    assert reachable("::") == "10.8.0.6"


def test_addresses_are_private_and_nearby_as_the_routes_have_it(monkeypatch):
    have_cards(monkeypatch, CARDS, "wlan0")
    hosts = ["192.168.77.2", "192.168.1.2", "100.64.0.2", "11.0.0.2", "example.org"]
    assert [own_addresses.is_private(host) for host in hosts] == [True, True, True, False, False]
    assert [own_addresses.is_nearby(host) for host in hosts] == [True, False, False, False, False]
