"""Send requests exactly as they are written, and read the responses. `AxonClient` would not send wrong requests."""

import socket
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from email.message import Message
from http.client import HTTPException, HTTPResponse

from fedgpt2.errors import NetworkError, Reason
from fedgpt2.network.link.axon_address import Address
from fedgpt2.protocol.messages import (
    Failure,
    RefusalBody,
    WorkStatus,
    decode,
)

_SECONDS = 15.0  # time limit for connecting, and for each part of a response


@dataclass(frozen=True)
class Response:
    """A response, with as much of its body as was asked for."""

    status: int
    headers: Message
    body: bytes


def send(address: Address, request: bytes, *, limit: int | None = None) -> Response:
    """Send `request` over a new connection, and return the response. Blocks. Raises NetworkError if there is none.

    `limit`: close the connection after so many bytes of the body.
    """
    with _connection(address) as connection:
        connection.sendall(request)
        response = HTTPResponse(connection, method=request.split(b" ", 1)[0].decode())
        response.begin()
        return Response(response.status, response.headers, response.read(limit))


def send_part(address: Address, part: bytes) -> None:
    """Send the first part of a request, then close the connection. Blocks. Raises NetworkError."""
    with _connection(address) as connection:
        connection.sendall(part)


@contextmanager
def _connection(address: Address) -> Iterator[socket.socket]:
    try:
        with socket.create_connection((address.host, address.port), timeout=_SECONDS) as connection:
            yield connection
    except (OSError, HTTPException) as error:
        raise NetworkError(Reason.CUT_OFF, f"no response ({str(error) or type(error).__name__})") from error


def reason_of(address: Address, request: str) -> str | None:
    """Send `request`, and return the reason of the refusal, or of the failure in the response; None if it has neither.

    The response to HEAD has no body, so any refusal of it counts as bad_message. Raises NetworkError, and ProtocolError
    if the response is not as docs/protocol.md says.
    """
    response = send(address, request.encode())
    if response.status >= 400:
        return Reason.BAD_MESSAGE if request.startswith("HEAD") else decode(response.body, RefusalBody).reason
    if request.startswith("GET /v1/work/"):
        answer = decode(response.body, WorkStatus).answer
        return decode(answer.payload, Failure).reason if answer and answer.kind == "failure" else None
    return None
