"""Links, and the proof that a miner has one."""

import pytest

from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.invitation_links import (
    Via,
    link_of,
    new_secret,
    proof_of,
    relay_url,
    split_link,
    split_via,
    without_secret,
)


@pytest.mark.parametrize("place", ["host:8089", "[::1]:1", "https://host:443/a/b"])
def test_a_link_has_key_place_and_secret(place):
    secret = new_secret()
    link = link_of("KEY", place, secret)
    assert split_link(link) == split_link(f"{link}/") == (f"KEY@{place}", secret)
    assert secret not in without_secret(link)
    assert secret != new_secret()


def test_every_cut_of_a_link_is_refused_without_being_quoted():
    link = link_of("KEY", "host:1", "0f" * 16)
    for cut in range(1, len(link)):
        for part in (link[:cut], link[cut:]):
            with pytest.raises(UsageError, match="copy all") as refusal:
                split_link(part)
            assert "0f0f" not in str(refusal.value)


def test_a_proof_holds_for_one_miner_at_one_validator():
    proof = proof_of("0f" * 16, "V", "M")
    assert proof == "b5d58216dd95cf471e76d1fb5d8131b205774b5b3615f30ade0e6a73a9d6c3ca"
    assert proof not in {proof_of("1f" * 16, "V", "M"), proof_of("0f" * 16, "W", "M"), proof_of("0f" * 16, "V", "N")}


@pytest.mark.parametrize("url", ["https://relay.example.", "http://11.0.0.1:3340", "https://[2001:db8::1]:8443"])
@pytest.mark.parametrize("place", ["host:1", "https://host:443/via/a"])
def test_a_link_may_name_a_relay(place, url):
    via = Via("ab" * 32, url)
    named, secret = split_link(link_of("KEY", place, "0f" * 16, via))
    assert (*split_via(named), secret) == (f"KEY@{place}", via, "0f" * 16)
    assert split_via(f"KEY@{place}") == (f"KEY@{place}", None)
    with pytest.raises(UsageError, match="damaged"):
        split_via(named.replace("abab", "ab", 1))


@pytest.mark.parametrize("around", ["<{}>", "'{}'", " {}.\n", "`{}`,"])
def test_what_a_chat_puts_around_a_link_is_ignored(around):
    link = link_of("KEY", "host:1", "0f" * 16)
    assert split_link(around.format(link)) == split_link(link)


def test_the_url_of_a_relay_is_taken_as_people_write_it():
    written = ["relay.example", "HTTPS://Relay.example/", " https://relay.example"]
    assert {relay_url(each, "--relay") for each in written} == {"https://relay.example"}
    for wrong in ("on", "ftp://relay.example", "https://relay.example/a b"):
        with pytest.raises(UsageError, match="--relay"):
            relay_url(wrong, "--relay")
