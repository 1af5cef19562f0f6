"""Malformed requests to every port: each is refused, its connection is closed, and others are served."""

import asyncio

import pytest

from .ports import PORTS

HEAD = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n"
REQUESTS = {
    "not HTTP": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
    "two lengths": HEAD + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n12",
    "a length and chunks": HEAD + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
    "two hosts": HEAD + b"Host: other\r\n\r\n",
    "a long header": HEAD + b"X-Long: " + b"x" * 9000 + b"\r\n\r\n",
    "many headers": HEAD + b"".join(b"X-%d: 1\r\n" % number for number in range(1000)) + b"\r\n",
    "a long path": b"GET /" + b"x" * 9000 + b" HTTP/1.1\r\n\r\n",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PORTS)
@pytest.mark.parametrize("case", REQUESTS)
async def test_a_malformed_request_is_refused(caplog, name, case, promised):
    async with PORTS[name]() as port:
        reader, writer = await asyncio.open_connection("127.0.0.1", port.number)
        writer.write(REQUESTS[case])
        response = await asyncio.wait_for(reader.read(), promised(5))  # until the server closes the connection
        writer.close()
        assert b" 400 " in response.partition(b"\r\n")[0]
        await port.ask()
    assert not caplog.records
