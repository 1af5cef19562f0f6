"""The messages between leader and followers: their bytes, and that spec/followers.md states every field."""

import re
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol import following
from fedgpt2.protocol.following import decode_details, statement_digest
from fedgpt2.protocol.messages import BlobRef, Envelope, Info, decode, encode

from .test_golden_protocol import OTHER, SIGNER, hex_of

TEXT = (Path(__file__).parents[2] / "spec" / "followers.md").read_text(encoding="utf-8")
RUN = {"run_id": hex_of("run"), "sender": SIGNER}
JSON, FP32 = (BlobRef(digest=hex_of(name), length=421, codec=name) for name in ("json", "fp32"))
SIGNED = Envelope(kind="order", payload="{}", signer=SIGNER, signature="0" * 128)
AFTER = {**RUN, "round": 7, "run": hex_of("settings"), "model": hex_of("model")}
EXCHANGE = following.Exchange(order=SIGNED)
PAST = following.PastRound(record=b"{}", ledger_head=hex_of("head"), statement=None)
ROUND = following.RoundStatement(**AFTER, term=2, attempt=1, previous=None, ledger_head=hex_of("head"), details=JSON)
DETAILS = following.RoundDetails(
    record="{}", head_before=hex_of("head"), exchanges=(EXCHANGE,), weights=FP32, precision="bf16", rule_seed="0" * 16
)
MESSAGES = [
    following.RunStatement(
        **RUN, term=2, package="0.2.0", defaults=3, settings={"rounds": 9}, model={}, manifest=JSON, seq_len=64
    ),
    ROUND,
    DETAILS,
    EXCHANGE,
    following.CheckpointStatement(
        **AFTER, statement=None, tokens=9, steps=6, broadcast=FP32, weights=FP32, average=None, optimizer={"m": FP32}
    ),
    PAST,
    following.PastRounds(**RUN, last=7, rounds=(PAST,)),
    following.Served(last=7, statement=SIGNED),
    following.Testimony(**RUN, round=7, order=SIGNED, seconds=1.5, sent=True),
    following.Report(**RUN, round=7, leader=OTHER, charge="left_out", detail="", proof=False, messages=(SIGNED,)),
]


def test_golden_bytes(golden):
    statement = msgspec.structs.replace(SIGNED, kind="round", payload=encode(ROUND).decode())
    messages = {type(each).__name__: encode(each).decode() for each in MESSAGES}
    golden("following.json", {"messages": messages, "statement_digest": statement_digest(statement)})
    assert ROUND.place == (SIGNER, RUN["run_id"], 2, 1, 7)


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_a_message_is_read_back_and_documented(message):
    assert decode(encode(message), type(message)) == message
    section = re.search(rf"^### {type(message).__name__}\n(.*?)(?=^#|\Z)", TEXT, re.MULTILINE | re.DOTALL)[1]
    common = ("v", "run_id", "sender") if "common fields" in section else ()
    assert [name for name in message.__struct_fields__ if f"`{name}`" not in section] == list(common)


@given(st.data())
def test_damaged_details_are_refused_or_read(data):
    whole = encode(DETAILS)
    assert decode_details(whole) == DETAILS
    place = data.draw(st.integers(0, len(whole) - 1))
    with pytest.raises(ProtocolError):
        decode_details(
            whole[:place] + data.draw(st.sampled_from([b"", b"\xff" + whole[place:], b"\0" + whole[place:]]))
        )


def test_only_a_miner_that_says_so_is_asked():
    codecs = dict.fromkeys(("state_codecs", "gradient_codecs", "strategies", "versions"), ())
    info = Info(hotkey="m", package="p", message_bytes=1 << 20, challenge="0" * 64, **codecs)
    assert not info.testifies
    assert msgspec.structs.replace(info, ext={"testimony": True}).testifies
