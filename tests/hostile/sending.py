"""Send requests to a port from another process, so that only the answers cost this one time."""

import asyncio
import json
import sys
import threading
from collections.abc import Sequence
from pathlib import Path

from fedgpt2.protocol.identity.signing import Signer

from .ports import OWN, Port

__all__ = ["attack", "request"]


async def attack(
    port: int,
    requests: Sequence[bytes],
    connections: int = 500,
    rate: int = 250,
    left: int = 0,
    drip: float = 0.0,
    end: str = "",
) -> dict[int, int]:
    """How often each status came; see `attacker.py`."""
    arguments = {"port": port, "count": len(requests), "connections": connections, "rate": rate}
    arguments |= {"server": threading.get_native_id(), "left": left, "drip": drip, "end": end}
    program = Path(__file__).with_name("attacker.py")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-S", str(program), json.dumps(arguments), stdin=-1, stdout=-1
    )
    answer, _ = await process.communicate(b"".join(requests))
    return {int(status): count for status, count in json.loads(answer).items()}


def request(port: Port, method: str, signer: Signer, body: bytes = b"", **changes: object) -> bytes:
    """The head of a request signed for the port's key."""
    headers = signer.headers(method, port.path, body, receiver=OWN.hotkey) | {"Host": "x"} | changes
    lines = [f"{method} {port.path} HTTP/1.1", *(f"{name}: {value}" for name, value in headers.items())]
    return "\r\n".join(lines).encode() + b"\r\n\r\n"
