"""A stand-in for iroh's relay, of which no package has a server: python -m tests.internet.relay HOST PORT.

It forwards datagrams between the endpoints that are connected. Unlike a real relay, it believes their keys, has no TLS
and no rate limit, and does not tell them their public addresses.
"""

import secrets
import sys
from contextlib import suppress
from enum import IntEnum

from aiohttp import WSMsgType, web

KEY_BYTES = 32


class Frame(IntEnum):
    """The first byte of a message in the protocol iroh-relay-v2."""

    CHALLENGE = 0
    WELCOME = 2
    SEND = 4
    SEND_BATCH = 5
    DELIVER = 6
    DELIVER_BATCH = 7
    PING = 9
    PONG = 10


def application():
    endpoints = {}

    async def forward(sender, kind, body):
        receiver = endpoints.get(body[:KEY_BYTES])
        delivery = Frame.DELIVER if kind == Frame.SEND else Frame.DELIVER_BATCH
        if receiver is not None:
            with suppress(ConnectionError):
                await receiver.send_bytes(bytes([delivery]) + sender + body[KEY_BYTES:])

    async def connect(request):
        websocket = web.WebSocketResponse(protocols=["iroh-relay-v2"], compress=False)
        await websocket.prepare(request)
        with suppress(ConnectionError, TypeError):  # it has gone, perhaps before it has named its key
            await websocket.send_bytes(bytes([Frame.CHALLENGE]) + secrets.token_bytes(16))
            key = (await websocket.receive_bytes())[1 : 1 + KEY_BYTES]
            endpoints[key] = websocket
            await websocket.send_bytes(bytes([Frame.WELCOME]))
            while (message := await websocket.receive()).type is WSMsgType.BINARY:
                kind = message.data[0]
                if kind == Frame.PING:
                    await websocket.send_bytes(bytes([Frame.PONG]) + message.data[1:])
                elif kind in (Frame.SEND, Frame.SEND_BATCH):
                    await forward(key, kind, message.data[1:])
        return websocket

    async def probe(_request):
        return web.Response()

    app = web.Application()
    app.add_routes([web.get("/relay", connect), web.get("/ping", probe)])
    return app


if __name__ == "__main__":
    web.run_app(application(), host=sys.argv[1], port=int(sys.argv[2]), access_log=None)
