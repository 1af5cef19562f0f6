"""Links, and the proof that a miner has one."""

import pytest

from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.links import link_of, new_secret, proof_of, split_link, without_secret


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
