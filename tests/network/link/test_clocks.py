"""Requests in both directions between machines whose clocks differ."""

import time
from types import SimpleNamespace

import pytest

from fedgpt2.errors import Refused
from fedgpt2.network.link.reverse_caller import open_connection, take_leave
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.identity import signing
from fedgpt2.protocol.identity.signing import Authenticator
from tests.network.link.conftest import WORK_ID, make_blob, make_incoming, signer


@pytest.fixture(autouse=True, params=[-5 * 3600, 5 * 3600])
def _receivers_clock(request, monkeypatch):
    wrong = SimpleNamespace(time_ns=lambda: time.time_ns() + request.param * 10**9, monotonic=time.monotonic)
    monkeypatch.setattr(signing, "time", wrong)


async def test_a_miner_takes_each_request_once_also_after_a_restart(axon, connect):
    client = connect(axon.port)
    await client.post_order(signer(1).seal_text("order", "{}"))
    axon.authenticator = Authenticator(axon.signer.hotkey, allowed=None, proxies=False)
    await client.cancel(WORK_ID)
    assert axon.calls == ["POST /v1/work", f"DELETE /v1/work/{WORK_ID}"]


async def test_an_upload_passes_when_it_is_resumed(axon, connect):
    client = connect(axon.port)
    blob = make_blob(100)
    axon.expected[blob.ref.digest] = make_incoming(blob)
    with pytest.raises(Refused, match="stale_request"):
        await client.put_blob(blob, 0)
    await client.put_blob(blob, 0)
    assert blob.ref.digest in axon.blobs


async def test_a_miner_connects_and_takes_leave():
    validator = signer(1).hotkey
    miner = signer(2)
    listener = ReverseListener(validator, [miner.hotkey], proxies=False)
    address = ValidatorAddress(validator, "127.0.0.1", await listener.start("127.0.0.1", 0))
    left = []
    with listener.reporting(left.append):
        (await open_connection(miner, address)).transport.close()
        await take_leave(miner, address)
    await listener.close()
    assert left == [miner.hotkey]
