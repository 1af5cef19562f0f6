"""The miner serves validators that lack optional parts of the protocol, and checks their requests all the same."""

import asyncio
import json
import secrets

import pytest
from aiohttp import ClientSession

from fedgpt2.network.link.interface import USER_AGENT
from fedgpt2.protocol.messages import Info, encode

pytestmark = pytest.mark.usefixtures("virtual_clock")


async def info_fields(session, miner):
    """Ask as a validator that announces nothing."""
    async with session.get(f"{miner.address.url}/v1/info?challenge={secrets.token_hex(32)}") as response:
        return set(json.loads((await response.json())["payload"]))


def unannounced(miner, body, signer=1, **how):
    """Headers of an order without Content-Digest."""
    headers = miner.signers[signer].headers("POST", "/v1/work", body, receiver=miner.signers[0].hotkey, **how)
    del headers["Content-Digest"]
    return headers


async def post(session, miner, body, headers):
    async with session.post(f"{miner.address.url}/v1/work", data=body, headers=headers) as response:
        return (await response.json()).get("reason", response.status)


def order_body(miner):
    validator = miner.validator()
    return encode(validator.signer.seal("order", validator.order()))


async def test_every_request_gets_the_whole_info(rig):
    async with rig() as miner, ClientSession() as session:
        assert [await info_fields(session, miner) for _ in range(2)] == [set(Info.__struct_fields__)] * 2


async def test_an_order_without_content_digest_is_accepted_once_and_only_with_its_own_body(rig):
    async with rig() as miner, ClientSession() as session:
        body = order_body(miner)
        headers = unannounced(miner, body)
        assert await post(session, miner, body + b" ", headers) == "bad_signature"
        assert await post(session, miner, body, headers) == 202
        assert await post(session, miner, body, headers) == "replay"


@pytest.mark.parametrize(("how", "reason"), [({"signer": 2}, b"unknown_caller"), ({"nonce": 1}, b"stale_request")])
async def test_without_content_digest_the_headers_are_still_checked_before_the_body(rig, signers, how, reason):
    async with rig(validators=(signers[1].hotkey,)) as miner:
        lines = [f"{name}: {value}" for name, value in unannounced(miner, b"{}", **how).items()]
        head = ["POST /v1/work HTTP/1.1", "Host: x", "Content-Length: 2", "Expect: 100-continue", *lines, "", ""]
        reader, writer = await asyncio.open_connection(miner.address.host, miner.address.port)
        writer.write("\r\n".join(head).encode())
        response = await reader.read()
        writer.close()
    assert reason in response
    assert b"100 Continue" not in response


async def test_other_software_of_a_validator_is_named_once_and_refuses_nothing(rig):
    async with rig() as miner, ClientSession(headers={"User-Agent": "fedgpt2/9.9"}) as session:
        await miner.validator().post(miner.validator().order())
        body = order_body(miner)
        for _ in range(2):
            assert await post(session, miner, body, unannounced(miner, body)) == 202
    (line,) = [line for line in miner.said if USER_AGENT in line]
    assert "runs fedgpt2/9.9" in line
