"""Send complete orders to the tested miner and receive its gradients, with the code of the validator."""

import asyncio
import json
import secrets
import socket
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, replace
from email.message import Message
from http.client import HTTPException, HTTPResponse

from msgspec import UNSET, UnsetType

from fedgpt2.config import Codec, Data, Limits, Model, Ranking, Round, ValidatorConfig
from fedgpt2.config.training import EXACT
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import EPOCHS
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import NetworkError, Reason, Refused, printable
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.base import ConnectedMiner, IssuedOrder, ReceivedContribution, Traffic
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.client import AxonClient
from fedgpt2.network.link.dial import DialLink
from fedgpt2.protocol.deal import Deal, Deck, Ranges
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import (
    MANIFEST_CODEC,
    BlobRef,
    Envelope,
    Failure,
    Info,
    Receipt,
    RefusalBody,
    WorkStatus,
    decode,
)
from fedgpt2.reporting.observe.text import many
from fedgpt2.training import codec as codecs
from fedgpt2.training.algorithms.base import Instructions
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.miners.orders import OrderBook

_LATE = 2.0  # seconds after its time limit that an answer may still arrive


@dataclass(frozen=True)
class Work:
    """An order, the blobs that it names, and what they contain."""

    issued: IssuedOrder
    blobs: Mapping[Digest, Blob]
    weights: FlatState  # as the miner decodes them
    windows: Tokens  # [n, seq_len + 1]

    @property
    def state(self) -> Blob:
        """The encoded weights."""
        return self.blobs[Digest(self.issued.order.state[0].digest)]


class MinerUnderTest:
    """The miner, and what is needed to send it orders."""

    def __init__(self, client: AxonClient, signer: Signer, info: Info, seconds: float) -> None:
        """`info`: what the miner says about itself; `seconds`: time limit for a gradient."""
        self.client = client
        self.signer = signer
        self.info = info
        self.hotkey = Hotkey(info.hotkey)
        connected = ConnectedMiner(
            self.hotkey, str(client.address), reads_ext=info.ext is not UNSET, logs_states=info.logs_states
        )
        self.orders = Orders(signer, connected, secrets.token_hex(32))
        self._seconds = seconds

    def begin_run(self) -> None:
        """Write all further orders for a new run, of which the miner has no state."""
        self.orders = Orders(self.signer, self.orders.miner, secrets.token_hex(32))

    def order(
        self,
        preset: str,
        weights: FlatState,
        *,
        windows: int = 0,
        sequences: Ranges = (),
        state_codec: str = "fp32",
        codec: str = "fp32",
        seconds: float = 0.0,
        log: bool = False,
        instructions: Instructions | None = None,
    ) -> Work:
        """Write an order at `weights`, as `Orders.write` does. `seconds`: its time limit; 0: the usual one."""
        versions = WeightVersions(weights, codecs.get(state_codec, "state"))
        state = [Blob(each.ref, *each.parts) for each in versions.blobs()]
        issued = self.orders.write(
            preset,
            versions.digest(),
            [blob.ref for blob in state],
            windows=windows,
            codec=codec,
            seconds=seconds or self._seconds,
            log=log,
            sequences=sequences,
            instructions=instructions,
        )
        blobs = {Digest(blob.ref.digest): blob for blob in (*state, self.orders.manifest)}
        assigned = issued.order.assignment
        return Work(issued, blobs, versions.broadcast(), self.orders.corpus.batch(assigned).tokens)

    async def answer(self, work: Work) -> ReceivedContribution:
        """Send the order and its blobs, and receive the gradient. Raises PeerError."""
        link = DialLink(self.client, self.orders.miner, Limits())
        limit = work.issued.order.budget_seconds + _LATE
        try:
            async with asyncio.timeout(limit):
                return await link.offer(work.issued, work.blobs, Traffic(), lambda size: memoryview(bytearray(size)))
        except TimeoutError as error:
            raise Refused(Reason.LATE, f"no answer within {limit:g} s") from error

    async def gradient(self, work: Work) -> FlatState:
        """Send the order and its blobs, and return the decoded gradient. Raises PeerError."""
        received, gradient = await self.answer(work), work.weights.empty_like()
        codec = codecs.get(received.contribution.blob.codec, "gradient")
        codec.decode_into(received.layout, received.data, gradient.flat)
        return gradient

    def receipt(self, work: Work, opens: str | UnsetType = UNSET) -> Envelope:
        """Return a signed receipt for an admitted answer. `opens`: the digest of the state that is checked."""
        order = work.issued.order
        receipt = Receipt(
            run_id=order.run_id,
            round=order.round,
            sender=order.sender,
            receiver=order.receiver,
            work_id=work.issued.work_id,
            status="admitted",
            tokens=work.issued.tokens,
            weight=1.0,
            applied=True,
            model=order.parent,
            ledger_head=order.run_id,
            opens=opens,
        )
        return self.signer.seal("receipt", receipt)


# --- Write the orders (requests for a gradient) that test a miner, with the code of the validator.

_TEXT = Data(source="sample", max_slots=4, max_pages=2)
_SEQ_LEN = 16  # tokens that the model reads per window
_SEED = 7


class Orders:
    """The orders of one run to one miner. Each is for the round after the last one."""

    def __init__(self, signer: Signer, miner: ConnectedMiner, run_id: str) -> None:
        """Open the embedded text, to which all orders refer."""
        self.signer = signer
        self.miner = miner
        self._run_id = run_id
        self._round = 0
        self.divide_text()

    def divide_text(self, seed: int = _SEED, *, buffers: int = 0) -> None:
        """From now on, name the manifest with this `seed`. With a new one, the miner does not have that blob yet.

        `buffers`: the shuffle buffers of a manifest in data scheme 4; 0: it has scheme 1.
        """
        self.corpus = open_corpus(_TEXT, _SEQ_LEN, seed)
        if buffers:
            shuffled = replace(self.corpus.manifest, scheme=EPOCHS, released_scheme=1, buffers=buffers)
            self.corpus = Corpus(self.corpus.source, shuffled)
        self.manifest = Blob.of(MANIFEST_CODEC, b"", memoryview(self.corpus.manifest.to_bytes()))

    def write(
        self,
        preset: str,
        parent: Digest,
        state: Sequence[BlobRef],
        *,
        windows: int = 2,
        codec: str = "fp32",
        seconds: float = 600.0,
        log: bool = False,
        sequences: Ranges = (),
        instructions: Instructions | None = None,
    ) -> IssuedOrder:
        """Write and sign the next order.

        `preset`: size of the model; `parent`: digest of the weights; `state`: the encoded weights; `windows`: number of
        windows of text to assign; `codec`: encoding of the gradient; `seconds`: time limit for the answer;
        `log`: whether to ask for a work log; `sequences`: in data scheme 4, where they replace `windows`;
        `instructions`: for other work than a gradient. The log of streaming has states, if the miner offers them.
        """
        self._round += 1
        config = ValidatorConfig(
            model=Model(preset),
            data=replace(_TEXT, windows=windows),
            codec=Codec(gradient=codec),
            round=Round(deadline=seconds),
            ranking=Ranking(rule="verified", period=1, proof=EXACT),
        )
        book = OrderBook(config, self.corpus, self.signer, self._run_id)
        (issued,) = book.write(
            self._round,
            0,
            parent,
            state,
            [(self.miner, 0)],
            instructions or Instructions(),
            logs={self.miner.hotkey: 0} if log else None,
            deal=Deal({0: sequences}, Deck()) if sequences else None,
        )
        return issued


# --- Send requests exactly as they are written, and read the responses. `AxonClient` would not send wrong requests.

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


# --- Print the result of each check of `fedgpt2 conformance`, and sum them up at the end.


@dataclass(frozen=True)
class Check:
    """A rule, and whether the miner keeps it."""

    rule: str
    passed: bool
    expected: str
    got: str
    section: str  # of the document that has the rule
    required: bool = True  # False: the protocol only recommends what was expected


class Report:
    """The checks so far. Prints each at once, unless the result is printed as JSON."""

    def __init__(self, *, as_json: bool) -> None:
        self.checks: list[Check] = []
        self._as_json = as_json
        self._package: str | None = None
        self._offers: Mapping[str, bool] = {}

    def describe(self, package: str, offers: Mapping[str, bool]) -> None:
        """Note the miner's software, and for each optional part of the protocol whether the miner announces it."""
        self._package, self._offers = package, offers
        has, lacks = (", ".join(name for name in offers if offers[name] == wanted) for wanted in (True, False))
        self._print(f"info  Optional parts of {printable(package)}: has {has or 'none'}; lacks {lacks or 'none'}")

    def remark(self, text: str) -> None:
        """Print a line that is no check. JSON leaves it out."""
        self._print(f"info  {text}")

    def add(
        self, rule: str, section: str, expected: str, got: str, *, passed: bool | None = None, required: bool = True
    ) -> bool:
        """Add a check, and return whether it has passed.

        `passed`: by default, whether `got` is `expected`. Only a `required` check can fail the miner.
        """
        check = Check(rule, expected == got if passed is None else passed, expected, got, section, required)
        self.checks.append(check)
        result = "pass" if check.passed else "FAIL" if required else "note"
        self._print(f"{result}  {rule}{'' if required else ' (optional)'}: expected {expected}, got {got} ({section})")
        return check.passed

    def close(self) -> int:
        """Print the summary, or everything as JSON; return the exit code: 1 if a required check failed, else 0."""
        failed = sum(check.required and not check.passed for check in self.checks)
        noted = sum(not check.passed for check in self.checks) - failed
        if self._as_json:
            checks = [asdict(check) for check in self.checks]
            print(
                json.dumps({"passed": not failed, "package": self._package, "offers": self._offers, "checks": checks})
            )
        elif failed:
            print(f"{many(failed, 'check')} of {len(self.checks)} failed")
        else:
            print(
                f"all required checks passed; {many(noted, 'optional one')} did not" if noted else "all checks passed"
            )
        return 1 if failed else 0

    def _print(self, line: str) -> None:
        if not self._as_json:
            print(line, flush=True)
