"""The miner's side of shared memory (`link.shared_memory`): authenticate validators, and serve their messages."""

import asyncio
import hashlib
import logging
import socket
from collections.abc import Callable

from fedgpt2.errors import PeerError, ProtocolError
from fedgpt2.miner.service import Miner
from fedgpt2.network.link.ports import accept
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.network.link.shared_memory.bodies import SharedBody, fallback_line
from fedgpt2.network.link.shared_memory.channel import Channel, listen
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.protocol.shared_memory import HELLO_REQUEST, Copied, Hello, Note, Reply, Weights
from fedgpt2.types import Hotkey

_LOGGER = logging.getLogger(__name__)
_MOST_WAITING = 16  # messages of one connection; a round has two


async def serve_shared(
    miner: Miner, answers: SharedAnswers, authenticator: Authenticator, port: int, say: Callable[[str], None]
) -> None:
    """Serve the validators of this user until cancelled; `port`: the axon's. If the socket fails, say so and return."""
    async with asyncio.TaskGroup() as sessions:
        try:
            with listen(miner.hotkey, port) as listener:
                miner.shares_memory = True
                while True:
                    connection, _ = await accept(listener)
                    try:
                        sessions.create_task(_Session(miner, answers, authenticator, connection).run())
                    except PermissionError as error:
                        _LOGGER.info("refused to share memory: %s", error.strerror)
                    await asyncio.sleep(0)  # accepting does not yield while connections wait
        except OSError as error:
            miner.shares_memory = False
            say(fallback_line(error))


class _Session:
    """The connection of one validator. Its messages are handled in their order."""

    def __init__(
        self, miner: Miner, answers: SharedAnswers, authenticator: Authenticator, connection: socket.socket
    ) -> None:
        self._miner = miner
        self._answers = answers
        self._authenticator = authenticator
        self._waiting: asyncio.Queue[tuple[Hotkey, Note, SharedBody | None] | None] = asyncio.Queue()
        self._channel = Channel(connection, self._receive)
        self._channel.closed.add_done_callback(lambda _closed: self._waiting.put_nowait(None))

    async def run(self) -> None:
        try:
            while (message := await self._waiting.get()) and not self._channel.closed.done():
                caller, note, shared = message
                accepted = True
                try:
                    await self._handle(caller, note, shared)
                except PeerError as error:  # the validator goes on over HTTP, where a refusal has its reason
                    _LOGGER.info("refused %s of %s: %s", type(note).__name__, caller, error)
                    accepted = False
                if isinstance(note, Weights):
                    self._channel.send(Reply(accepted))
        finally:
            self._answers.channels.pop(self._channel, None)
            self._channel.close()
            while not self._waiting.empty():  # they hold segments of a validator that may be gone
                self._waiting.get_nowait()

    def _receive(self, note: Note, shared: SharedBody | None) -> None:
        caller = self._answers.channels.get(self._channel)
        if caller is None and isinstance(note, Hello):
            no_body = hashlib.sha256().hexdigest()
            caller = self._authenticator.verify(note.headers, no_body, *HELLO_REQUEST)
            self._answers.channels[self._channel] = caller
            self._channel.send(Reply(accepted=True))
        elif caller is None or self._waiting.qsize() >= _MOST_WAITING:
            raise ProtocolError("a message before the hello, or too many")
        else:
            self._waiting.put_nowait((Hotkey(caller), note, shared))

    async def _handle(self, caller: Hotkey, note: Note, shared: SharedBody | None) -> None:
        miner = self._miner
        match note:
            case Weights(digest=digest) if shared:
                await miner.check_text(caller)
                incoming = miner.incoming(digest, caller)
                if not incoming.verified.is_set():
                    await shared.copy_to(incoming)
            case Copied(digest=digest):
                job, _ = miner.answered(digest, caller)
                miner.answer_sent(job)
            case _:
                raise ProtocolError("not a message for a miner")
