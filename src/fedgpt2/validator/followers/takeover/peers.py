"""The port on which a validator talks to the others of its run, and its requests to theirs.

GET  /v1/standing?challenge=HEX64       get the validator's signed `Standing`; anyone may send this request
POST /v1/promote?term=N&force=0|1       make it the leader; signed with the validator's own hotkey
"""

import asyncio
import hashlib
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Mapping

import aiohttp
from aiohttp import web

from fedgpt2.config import PeerLimits
from fedgpt2.errors import PeerError, ProtocolError, Reason, Refused
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient
from fedgpt2.network.link.http_bodies import message_response, refusal_response
from fedgpt2.protocol.following import Mandate, Standing
from fedgpt2.protocol.identity.signing import Authenticator, Signer, open_envelope
from fedgpt2.protocol.messages import Envelope, decode

_STANDING = re.compile(r"GET /v1/standing\?challenge=([0-9a-f]{64})")
_PROMOTE = re.compile(r"POST /v1/promote\?term=([0-9]{1,16})&force=([01])")
_PROMOTE_SECONDS = 300.0  # a claim on a chain takes several requests and a block
_EMPTY = hashlib.sha256(b"").hexdigest()  # digest of an empty body


def application(
    signer: Signer, standing: Callable[[str], Standing], promote: Callable[[int, bool], Awaitable[None]]
) -> web.Application:
    """Return the routes. `standing`: challenge -> the state now; `promote` gets term and force, and raises Refused."""
    authenticator = Authenticator(signer.hotkey, allowed=frozenset({signer.hotkey}), proxies=False)

    async def respond(request: web.Request) -> web.Response:
        line = f"{request.method} {request.raw_path}"
        try:
            if asked := _STANDING.fullmatch(line):
                return message_response(signer.seal("standing", standing(asked[1])))
            if not (asked := _PROMOTE.fullmatch(line)):
                raise ProtocolError("this is a validator's port in --takeover.validators, which has no such request")
            authenticator.verify(request.headers, _EMPTY, request.method, request.raw_path)
            await promote(int(asked[1]), asked[2] == "1")
            return message_response(signer.seal("standing", standing("0" * 64)))
        except PeerError as error:
            return refusal_response(error)

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", respond)
    return app


class ValidatorClient(AxonClient):
    """Sends requests to another validator. Its methods raise PeerError."""

    async def standing(self) -> Standing:
        """Request its state; the signer must be the hotkey in the address, if there is one."""
        challenge = secrets.token_hex(32)
        standing = self._open(await self._request("GET", f"/v1/standing?challenge={challenge}", signed=False))
        if standing.challenge != challenge:
            raise Refused(Reason.BAD_SIGNATURE, "the standing signs another challenge")
        return standing

    async def promote(self, term: int, *, force: bool) -> Standing:
        """Make it the leader, in a term of at least this number; returns its state afterwards."""
        target = f"/v1/promote?term={term}&force={force:d}"
        return self._open(await self._request("POST", target, seconds=_PROMOTE_SECONDS))

    def _open(self, data: bytes) -> Standing:
        return open_envelope(decode(data, Envelope), "standing", Standing, signer=self.receiver)


class Peers:
    """Asks the other validators for their state again and again."""

    def __init__(
        self, session: aiohttp.ClientSession, signer: Signer, others: Mapping[str, Address], lease: float
    ) -> None:
        """`others`: their addresses by hotkey; `lease`: seconds, of which a validator has half for its answer."""
        limits = PeerLimits(message_bytes=4096, request_seconds=lease / 2)
        self._clients = {
            hotkey: ValidatorClient(session, signer, address, limits) for hotkey, address in others.items()
        }
        self.answering: dict[str, Standing] = {}  # those that have answered the last request
        self.last: dict[str, tuple[float, Standing]] = {}  # the last answer of each, and when it came
        self.failures: dict[str, str] = {}  # why the others have not answered

    async def ask(self) -> None:
        """Ask each validator once."""
        await asyncio.gather(*map(self._ask, self._clients))

    async def watch(self, pause: float) -> None:
        """Ask until cancelled; `pause`: seconds between two requests to one validator."""

        async def watch_one(hotkey: str) -> None:
            while True:
                await asyncio.sleep(pause)
                await self._ask(hotkey)

        await asyncio.gather(*map(watch_one, self._clients))

    def heard(self, mandate: Mandate) -> tuple[float, Standing] | None:
        """Return the last answer of the leader of `mandate`, with its time, if that leader knew the mandate then."""
        found = self.last.get(mandate.leader or "")
        return found if found and found[1].mandate == mandate else None

    async def _ask(self, hotkey: str) -> None:
        try:
            standing = await self._clients[hotkey].standing()
        except PeerError as error:
            self.answering.pop(hotkey, None)
            self.failures[hotkey] = f"{self._clients[hotkey].address}: {error}"
        else:
            self.answering[hotkey], self.last[hotkey] = standing, (time.monotonic(), standing)
            self.failures.pop(hotkey, None)
