"""Call the endpoint of a link without end, under ever new keys: python -m tests.internet.flood LINK."""

import asyncio
import sys
from contextlib import suppress

import iroh

from fedgpt2.network.link.relay import ALPN, open_endpoint
from fedgpt2.protocol.identity.invitation_links import split_link, split_via

ENDPOINTS = 4
CALLS = 100  # of each, at a time
STREAMS = 50


async def call(endpoint, address):
    with suppress(iroh.IrohError, TimeoutError):
        async with asyncio.timeout(5):
            connection = await endpoint.connect(address, ALPN)
            for _ in range(STREAMS):
                stream = await connection.open_bi()
                await stream.send().write_all(b"GET /v1/connect HTTP/1.1\r\n\r\n")
    print("called")


async def stranger(via):
    address = iroh.EndpointAddr(iroh.EndpointId.from_bytes(bytes.fromhex(via.endpoint)), via.url, [])
    while True:
        async with open_endpoint([via.url]) as endpoint:
            await asyncio.gather(*(call(endpoint, address) for _ in range(CALLS)))


async def main(link):
    _, via = split_via(split_link(link)[0])
    await asyncio.gather(*(stranger(via) for _ in range(ENDPOINTS)))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
