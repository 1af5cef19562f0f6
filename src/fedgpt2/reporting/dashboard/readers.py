"""Tell the operator's own browser from other readers of the live page; only it may see the invitation's secret.

The page's token does not suffice: Prometheus has it, and so has everyone to whom the operator has shown the run.
"""

import os
import re
from pathlib import Path

from aiohttp import web

from fedgpt2.config.network import is_loopback
from fedgpt2.event_loop import off_loop

__all__ = ["is_operator", "names_loopback"]

_OF_PROXIES = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
_SOCKETS = (Path("/proc/net/tcp"), Path("/proc/net/tcp6"))


async def is_operator(request: web.Request) -> bool:
    """Whether a request comes from this machine, without a proxy; on Linux also from this user or from root."""
    if request.transport is None or not is_loopback(request.remote or "") or not names_loopback(request):
        return False
    if any(name in request.headers for name in _OF_PROXIES):
        return False
    theirs, ours = (request.transport.get_extra_info(end)[1] for end in ("peername", "sockname"))
    return await off_loop(_is_own, theirs, ours)


def names_loopback(request: web.Request) -> bool:
    """Whether a request calls this machine by a name of loopback."""
    try:
        return is_loopback(request.url.host or "")
    except ValueError:  # not the name of a host
        return False


def _is_own(theirs: int, ours: int) -> bool:
    """Whether this user or root has the open connection from port `theirs` to `ours`; True if the system cannot say."""
    tables = [file.read_text(encoding="ascii") for file in _SOCKETS if file.exists()]
    connection = rf":{theirs:04X} \w+:{ours:04X} 01 \S+ \S+ \S+ +(\d+) "  # 01: established; then the user's id
    users = {int(user) for table in tables for user in re.findall(connection, table)}
    return not tables or (bool(users) and users <= {os.getuid(), 0})
