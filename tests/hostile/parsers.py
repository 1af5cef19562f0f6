"""All that reads bytes of others, as functions of any bytes, for `test_corpus.py` and `tests_integration/fuzz.py`.

They may refuse the bytes by a PeerError or CorpusError. Any other error is a fault, also one that is only logged.
"""

import asyncio
import logging
import socket
import struct
import threading
from base64 import b64encode
from collections.abc import Callable, Coroutine, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from fedgpt2.config import Limits, MinerLimits
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.row_groups.decoding import TAIL_BYTES, decode_documents, footer_start, parse_footer
from fedgpt2.errors import CorpusError, PeerError, UsageError
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.order_checks import check_order, check_shape
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.lora.memory import least_bytes
from fedgpt2.model.pretrained.tokenizer import read_tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.custom import Limits as TokenizerLimits
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.network.link.contribution_checks import check_contribution
from fedgpt2.protocol import following, messages
from fedgpt2.protocol.base_model import BaseOffer, BaseStatus
from fedgpt2.protocol.identity.certificate import voucher_of
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.protocol.messages import BlobRef, Contribution, Order, decode
from fedgpt2.protocol.news import News
from fedgpt2.protocol.shared_memory import decode_note
from fedgpt2.protocol.sites import Lengths, Losses, Size, site_request
from fedgpt2.protocol.step_log import pieces_of, read_steps
from fedgpt2.protocol.tensors import PREFIX, read_header, with_metadata, write_header
from fedgpt2.protocol.work_log import log_request, read_log
from fedgpt2.training import codec
from fedgpt2.training.codec.distance import add_distance
from fedgpt2.types import WorkId
from fedgpt2.validator.audit.sketch_similarity import cosine
from tests.network.link.orders import issue

from .ports import OWN, PEER, PORTS

__all__ = ["PARSERS", "opened"]

SCHEMA = {"a": (2, 3), "b": (4,)}
VALUES = 10
KINDS = [
    getattr(messages, name)
    for name in ("Accepted", "Download", "DownloadStatus", "Envelope", "Info", "Receipt", "RefusalBody", "WorkStatus")
]
FOLLOWING = [
    each for each in vars(following).values() if isinstance(each, type) and each.__module__ == following.__name__
]
ISSUED = issue()
LOGGED = issue(ext={"log": {"seed": "0" * 64, "windows": 1}}).order
STEPPED = issue(ext={"log": {"seed": "0" * 64, "windows": 2, "states": True}}).order
SPANS = np.random.default_rng(0).normal(size=(2, 1024))


def _message(data: bytes) -> None:
    """The first byte chooses the type of the message."""
    decode(data[1:], KINDS[int.from_bytes(data[:1], "little") % len(KINDS)])


def _following(data: bytes) -> None:
    """What followers read; it is tried as each type."""
    for kind in FOLLOWING:
        with suppress(PeerError):
            decode(data, kind)
    following.decode_details(data)


def _note(data: bytes) -> None:
    decode_note(data)


def _order(data: bytes) -> None:
    check_order(decode(data, Order), WorkId(""), me=OWN.hotkey, limits=MinerLimits(), memory=1 << 40)


def _contribution(data: bytes) -> None:
    check_contribution(ISSUED.order, ISSUED.work_id, decode(data, Contribution), 1 << 20)


def _log(data: bytes) -> None:
    """A body's header with a work log; then the log's own bytes, repeated to its length. What is read is compared."""
    with suppress(PeerError):
        read_log(LOGGED, bytes(PREFIX) + data)
    text = b64encode(np.resize(np.frombuffer(data, np.uint8), 2 * 1088).tobytes()).decode()
    first, second = read_log(LOGGED, with_metadata(write_header(SCHEMA, "F32"), {"work_log": text}))
    assert abs(cosine(first - second, SPANS.sum(0))) <= 1


def _steps(data: bytes) -> None:
    """A body's header with a log of steps; then the bytes of one step or two, followed by those of the cut pieces."""
    with suppress(PeerError):
        read_steps(STEPPED, bytes(PREFIX) + data, SPANS[:1])
    end = 76 if len(data) < 2 * 76 else 2 * 76
    entries = {"work_steps": b64encode(data[:end]).decode(), "work_pieces": b64encode(data[end:]).decode()}
    log = read_steps(STEPPED, with_metadata(write_header(SCHEMA, "F32"), entries), SPANS[:1])
    assert log.sketches.shape == (len(pieces_of(log_request(STEPPED), log.steps)), 256)
    assert abs(cosine(log.sketches[0], SPANS[0, :256])) <= 1


def _state(data: bytes) -> None:
    """The state of a local step."""
    add_distance(memoryview(bytearray(data)), FlatState(SCHEMA), 0.01, FlatState(SCHEMA))


def _received_page(data: bytes) -> None:
    """A manifest, an order and the page that a validator sends with them, a line each."""
    manifest, order, page = [*data.split(b"\n", 2), b"", b""][:3]
    asked = decode(order, Order)
    check_order(asked, WorkId(""), me=asked.receiver, limits=MinerLimits(), memory=1 << 40)
    received = dict.fromkeys(asked.assignment.pages, memoryview(page))
    RecentData(_no_text).windows(asked, manifest, threading.Event(), received)


def _no_text(*_) -> None:
    raise CorpusError("this miner has no text")


def _header(data: bytes) -> None:
    read_header(data, SCHEMA, "F32")


def _body(which: codec.Codec, data: bytes) -> None:
    """The first two bytes are the length of the header; if it is 0, the body has the right header and length."""
    start = 2 + int.from_bytes(data[:2], "little")
    header, values = data[2:start], data[start:]
    if start == 2:
        body = which.encode(SCHEMA, torch.zeros(VALUES))
        header, values = body.header[PREFIX:], values[: body.data.nbytes].ljust(body.data.nbytes, b"\0")
    layout = which.open(header, SCHEMA, len(values))
    codec.decode(which, layout, memoryview(bytearray(values)), lambda: torch.empty(VALUES))


def _signature(data: bytes) -> None:
    """The lines replace or add headers of a signed request."""
    headers = PEER.headers("GET", "/", receiver=OWN.hotkey)
    lines = data.decode("utf-8", "surrogateescape").split("\n")
    headers |= {name: value for name, _, value in (line.partition(":") for line in lines)}
    Authenticator(OWN.hotkey, allowed=None, proxies=False).verify(headers, "", "GET", "/")


def _certificate(data: bytes) -> None:
    voucher_of(data)


def _base(data: bytes) -> None:
    with suppress(PeerError):
        decode(data, BaseStatus)
    offer = decode(data, BaseOffer)
    check_shape(offer.model, MinerLimits(), None)
    least_bytes(offer.model, offer.seq_len)


def _news(data: bytes) -> None:
    decode(data, News)


def _site(data: bytes) -> None:
    """An order to a site; then each of its answers to a question."""
    with suppress(PeerError):
        site_request(decode(data, Order))
    with suppress(PeerError):
        decode(data, Lengths)
    with suppress(PeerError):
        decode(data, Size).check(seq_len=64)
    assert decode(data, Losses).mean >= 0


def _tokenizer(data: bytes) -> None:
    """A tokenizer.json, as a miner gets it; then as the file in a model's folder."""
    with suppress(CorpusError):
        tokenizer = CustomTokenizer(data, 0, TokenizerLimits(encode_seconds=0.2, seconds_per_megabyte=0.0))
        tokenizer.decode(tokenizer.encode("a" * 30 + "b é猫\n").tolist())
    with TemporaryDirectory() as folder, suppress(UsageError):
        Path(folder, "tokenizer.json").write_bytes(data)
        read_tokenizer(Path(folder))


def _parquet(data: bytes) -> None:
    """A whole file."""
    footer = parse_footer("x", len(data), "text", data[footer_start("x", len(data), data[-TAIL_BYTES:]) :])
    for number, group in enumerate(footer.groups):
        decode_documents(footer, number, data[group.start : group.stop])


async def _blob(data: bytes) -> None:
    """The first two bytes are the announced length, the next two the size of the pieces that arrive."""
    length, size = struct.unpack("<HH", data[:4].ljust(4, b"\0"))
    ref = BlobRef(digest="0" * 64, length=length, codec="fp32")
    incoming = Incoming(ref, header_limit=1000, open_data=lambda _: memoryview(bytearray(VALUES)))
    for first in range(4, len(data), size + 1):
        incoming.feed(data[first : first + size + 1])
    await incoming.finish()


async def _send(port: int, data: bytes) -> None:
    """Send a request, and close the connection after the server had time to respond."""
    with socket.create_connection(("127.0.0.1", port)) as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # free the port at once
        with suppress(ConnectionError):
            caller.sendall(data)
        for _ in range(20):
            await asyncio.sleep(0)


async def _ask(client: AxonClient, response: list[bytes], data: bytes) -> None:
    """Send two requests to a miner that responds with these bytes."""
    response[:] = [data]
    with suppress(PeerError):
        await client.wait("0" * 64, 0)
    await client.get_blob(Incoming(BlobRef(digest="0" * 64, length=9, codec="json"), header_limit=0, open_data=_nine))


def _nine(_header: bytes) -> memoryview:
    return memoryview(bytearray(9))


async def _client(stack: AsyncExitStack) -> Callable[[bytes], Coroutine[Any, Any, None]]:
    response: list[bytes] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response[0])
        writer.close()

    server = await stack.enter_async_context(await asyncio.start_server(respond, "127.0.0.1", 0))
    session = await stack.enter_async_context(open_session(Limits()))
    address = Address("127.0.0.1", server.sockets[0].getsockname()[1], OWN.hotkey)
    return partial(_ask, AxonClient(session, PEER, address, Limits()), response)


async def _port(name: str, stack: AsyncExitStack) -> Callable[[bytes], Coroutine[Any, Any, None]]:
    return partial(_send, (await stack.enter_async_context(PORTS[name]())).number)


_FUNCTIONS: dict[str, Callable[[bytes], object]] = {
    "messages": _message,
    "following": _following,
    "orders": _order,
    "contributions": _contribution,
    "headers": _header,
    "logs": _log,
    "steps": _steps,
    "states": _state,
    "received-pages": _received_page,
    "signatures": _signature,
    "certificates": _certificate,
    "news": _news,
    "sites": _site,
    "bases": _base,
    "manifests": Manifest.from_bytes,
    "tokenizers": _tokenizer,
    "parquet": _parquet,
    "blobs": lambda data: asyncio.run(_blob(data)),
    "shared_memory": _note,
    **{name: partial(_body, codec.CODECS[name]) for name in codec.CODECS.names},
}
_COROUTINES = {"responses": _client, **{name: partial(_port, name) for name in PORTS}}
PARSERS = [*_FUNCTIONS, *_COROUTINES]


class _Faults(logging.Handler):
    """Keeps what is logged."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.records.append(record)


@contextmanager
def opened(name: str) -> Iterator[Callable[[bytes], None]]:
    """Yield the function `name` of `PARSERS`; it raises an error only for a fault."""
    faults = _Faults()

    def checked(parse: Callable[[bytes], object], data: bytes) -> None:
        with suppress(PeerError, CorpusError):
            parse(data)
        if faults.records:
            raise AssertionError(logging.Formatter().format(faults.records.pop()))  # with the traceback

    if name in _FUNCTIONS:
        yield partial(checked, _FUNCTIONS[name])
        return
    logging.getLogger().addHandler(faults)
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        parse = runner.run(_COROUTINES[name](stack))
        try:
            yield partial(checked, lambda data: runner.run(parse(data)))
        finally:
            runner.run(stack.aclose())
            logging.getLogger().removeHandler(faults)
