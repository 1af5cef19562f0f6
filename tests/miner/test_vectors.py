"""`tests/golden/requests.json`: requests with the expected reason, answered by the miner and by the numpy example.

Rewritten only with FEDGPT2_WRITE_GOLDEN=1: the signatures differ each time.
"""

import asyncio
import importlib.util
import json
import os
import re
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from itertools import count
from pathlib import Path
from types import ModuleType

import msgspec
import pytest
from bittensor_core import Keypair

from fedgpt2.data.token_cache import encode as tokens_of
from fedgpt2.errors import PeerError
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import Receiver
from fedgpt2.network.link.interface import IssuedOrder, Traffic
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import Envelope, Info, Kind, Order, decode
from fedgpt2.tools.conformance.miner_under_test import Orders
from fedgpt2.tools.conformance.raw_http import reason_of
from fedgpt2.tools.conformance.request_cases import requests
from fedgpt2.tools.conformance.request_writer import RequestWriter

ROOT = Path(__file__).parents[2]
GOLDEN = ROOT / "tests" / "golden" / "requests.json"
CLOCK = 1_790_000_000  # seconds since 1970
SEEDS = {"miner": "22" * 32, "caller": "11" * 32}
MINER, CALLER = (Keypair.create_from_seed(bytes.fromhex(seed)) for seed in SEEDS.values())
HEX = "c1" * 32
STATE_BYTES = 1_613_288  # of the orders' model, with a header of 992 bytes
TEXTS = ["a \u0085b", "a \ufeffb", "a\u2003\u2003b", "a \u180eb", "a \x1cb", "x\u3000\u200by"]

SIGNED = re.compile(r'(?<=Signature: 0x)[0-9a-f]{128}|(?<="signature":")[0-9a-f]{128}|(?<=sha-256=:)[^:]*')  # random

Vector = dict[str, object]


def dumps(message: object) -> str:
    return json.dumps(message, sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def envelope(kind: Kind, payload: str) -> Vector:
    return msgspec.to_builtins(Signer(MINER).seal_text(kind, payload))


def writer() -> RequestWriter:
    orders = Orders(Signer(CALLER), ConnectedMiner(MINER.ss58_address, "miner"), "5" * 64)
    return RequestWriter(orders, 1 << 20, count(CLOCK * 10**9).__next__)


def written() -> list[Vector]:
    cases = map(asdict, requests(writer()))
    return [{key: value for key, value in case.items() if value is not False} for case in cases]


def answers(order: str) -> list[Vector]:
    """What a validator makes of a miner's messages."""
    asked = json.loads(order)
    blob = {"digest": HEX, "length": STATE_BYTES, "codec": "fp32"}
    made = {name: asked[name] for name in ("v", "run_id", "round", "parent")} | {"work_id": work_id(order)}
    made |= {"sender": MINER.ss58_address, "receiver": CALLER.ss58_address, "blob": blob}
    made |= {"claimed_loss": 10.5, "tokens": 16, "seconds": 1}
    info = {"hotkey": MINER.ss58_address, "versions": [1], "package": "vectors", "challenge": HEX}
    info |= {"state_codecs": ["fp32"], "gradient_codecs": ["fp32"], "strategies": ["mean_gradient"]}
    info |= {"message_bytes": 1 << 20}
    rows = [
        ("A contribution", None, "contribution", dumps(made)),
        ("A gradient with a base", "unsupported_codec", "contribution", dumps(made | {"blob": blob | {"base": HEX}})),
        ("An unknown field in `blob`", "bad_message", "contribution", dumps(made | {"blob": blob | {"x": 1}})),
        ("A repeated key", "bad_message", "contribution", dumps(made)[:-1] + ',"v":1}'),
        ("Another version", "unsupported_version", "contribution", '{"v":2,"x":1}'),
        ("An info with an object in `ext`", None, "info", dumps(info | {"ext": {"x": 1}})),
        ("An info with less than 1 MiB for messages", "bad_message", "info", dumps(info | {"message_bytes": 65536})),
    ]
    return [
        {"rule": rule, "envelope": envelope(kind, payload), "reason": reason} for rule, reason, kind, payload in rows
    ]


@pytest.fixture(scope="module")
def golden() -> dict:
    if os.environ.get("FEDGPT2_WRITE_GOLDEN") == "1":
        order = dumps(writer().order())
        content = {
            "keys": SEEDS,
            "clock": CLOCK,
            "requests": written(),
            "order": order,
            "answers": answers(order),
            "tokens": [[text, tokens_of(text).tolist()] for text in TEXTS],
        }
        GOLDEN.write_text(json.dumps(content, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    return json.loads(GOLDEN.read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def signers() -> list[Signer]:
    """Of the running miner and its validators, in place of the room's."""
    return [Signer(MINER), Signer(CALLER)]


@pytest.fixture(scope="module")
def example() -> ModuleType:
    spec = importlib.util.spec_from_file_location("numpy_miner", ROOT / "examples" / "numpy_miner.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def check_requests(port: int, vectors: list[Vector]) -> None:
    """Send every request, the next one while a poll is open."""
    with ThreadPoolExecutor(2) as pool:
        responses = []
        for vector in vectors:
            responses.append(pool.submit(reason_of, Address("127.0.0.1", port), vector["request"]))
            if vector.get("open"):
                time.sleep(0.5)
            else:
                responses[-1].result()
    said = {f"{place} {vector['rule']}": vector["reason"] for place, vector in enumerate(vectors)}
    got = dict(zip(said, (response.result() for response in responses), strict=True))
    assert {rule: reason for rule, reason in got.items() if reason != said[rule]} == {}


def test_the_vectors_are_the_requests_of_the_conformance_command(golden):
    def unsigned(vectors):
        return [re.sub(SIGNED, "", str(vector)) for vector in vectors]

    assert unsigned(written()) == unsigned(golden["requests"])


@pytest.mark.slow
async def test_the_miner_answers_every_request_as_the_vectors_say(rig, golden, monkeypatch):
    monkeypatch.setattr(time, "time_ns", lambda: golden["clock"] * 10**9)
    async with rig() as miner:
        await asyncio.to_thread(check_requests, miner.address.port, golden["requests"])


@pytest.mark.slow
def test_the_numpy_miner_answers_every_request_as_the_vectors_say(golden, example, monkeypatch, tmp_path):
    monkeypatch.setattr(time, "time_ns", lambda: golden["clock"] * 10**9)
    text = example.Text(ROOT / "src" / "fedgpt2" / "data" / "assets")
    miner = example.Miner(0, bytes.fromhex(golden["keys"]["miner"]), text, tmp_path / "journal.json")
    threading.Thread(target=miner.serve_forever, args=(0.01,), daemon=True).start()
    try:
        check_requests(miner.server_port, golden["requests"])
    finally:
        miner.shutdown()
        miner.server_close()
    assert [[text, miner.text.encode(text)] for text, _ in golden["tokens"]] == golden["tokens"]


def test_the_validator_reads_every_message_as_the_vectors_say(golden):
    hotkey, payload = MINER.ss58_address, golden["order"]
    issued = IssuedOrder(ConnectedMiner(hotkey, ""), decode(payload, Order), None, work_id(payload), 0)

    def reason(envelope: Envelope) -> str | None:
        try:
            if envelope.kind == "info":
                open_envelope(envelope, "info", Info, signer=None)
            else:
                Receiver(issued, 1 << 20, Traffic(), lambda _: memoryview(b"")).answer(envelope)
        except PeerError as error:
            return error.reason
        return None

    for vector in golden["answers"]:
        assert reason(msgspec.convert(vector["envelope"], Envelope)) == vector["reason"], vector["rule"]


def test_the_tokeniser_knows_white_space_as_the_vectors_say(golden):
    assert [[text, tokens_of(text).tolist()] for text, _ in golden["tokens"]] == golden["tokens"]
