"""Hostile requests to a miner: each is refused for its reason, and the honest validator is served meanwhile."""

import gzip
import time
from dataclasses import replace

import pytest

from tests.support.waiting import TIMEOUT

from .ports import PEER, PORTS
from .sending import attack, request

COUNT = 200
BOMB = gzip.compress(bytes(16 << 20))
CASES = {  # method, headers, what follows them, statuses, reason in the miner's log; aiohttp refuses some by itself
    "replay": ("GET", {}, b"", {404: 1, 401: COUNT - 1}, "replay"),
    "replay of an earlier round": (
        "GET",
        {"X-Bittensor-Nonce": time.time_ns() - 60 * 10**9},
        b"",
        401,
        "stale_request",
    ),
    "rewriting proxy": ("GET", {"Via": "1.1 proxy"}, b"", 403, "forwarded"),
    "duplicate header": ("GET", {"x-bittensor-nonce": "1"}, b"", 400, "bad_message"),
    "header bomb": ("GET", {f"X-{number}": 1 for number in range(1000)}, b"", 400, None),
    "oversize": ("POST", {"Content-Length": 1 << 40}, b"x", 413, "too_large"),
    "no length": ("POST", {"Transfer-Encoding": "chunked"}, b"1\r\nx\r\n", 411, "wrong_length"),
    **{
        f"{coding} bomb": ("POST", {"Content-Encoding": coding, "Content-Length": len(BOMB)}, BOMB, 400, "bad_message")
        for coding in ("gzip", "deflate", "br", "zstd")
    },
}
ALIKE = ("deflate bomb", "br bomb", "zstd bomb")  # refused by the same line as the gzip bomb


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", [pytest.param(case, marks=pytest.mark.slow(ci=False)) if case in ALIKE else case for case in CASES]
)
async def test_a_hostile_request_is_refused(case, while_serving):
    method, headers, more, statuses, reason = CASES[case]
    async with PORTS["axon"]() as port:
        aimed = replace(port, path="/v1/work") if method == "POST" else port
        requests = [request(aimed, method, PEER, **headers) + more for _ in range(1 if case == "replay" else COUNT)]
        found = await while_serving(port.ask, attack(port.number, requests, COUNT, COUNT))
    assert found == (statuses if isinstance(statuses, dict) else {statuses: COUNT})
    assert [reason for line in port.said if reason and reason in line][:1] == [reason] * bool(reason)


ENDS = {  # seconds from byte to byte, how the connection ends, status, reason
    "slow drip": (0.2, "", 400, "timed_out"),
    "half-open": (0.0, "", 400, "timed_out"),
    "truncated": (0.0, "cut", 0, "cut_off"),
    "reset in mid-body": (0.0, "reset", 0, "cut_off"),
}


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("case", ENDS)
async def test_a_body_that_does_not_arrive_is_given_up(case, while_serving):
    """Each is the start of a large order, with the validator's valid signature."""
    drip, end, status, reason = ENDS[case]
    async with PORTS["axon"](1.0 if reason == "timed_out" else TIMEOUT) as port:
        aimed = replace(port, path="/v1/work")
        start = {"Content-Length": 1 << 20}
        requests = [request(aimed, "POST", PEER, b"other", **start) + bytes(1000) for _ in range(COUNT)]
        sending = attack(port.number, requests, COUNT, COUNT, drip=drip, end=end)
        assert await while_serving(port.ask, sending) == {status: COUNT}
    assert any(reason in line for line in port.said)
