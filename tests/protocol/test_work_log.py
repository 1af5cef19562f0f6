"""A work log survives its encoding, and one that breaks the rules is refused in one line."""

import base64
import struct

import numpy as np
import pytest
import safetensors.numpy
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import Assignment, Info
from fedgpt2.protocol.tensors import PREFIX, metadata, read_header, with_metadata, write_header
from fedgpt2.protocol.work_log import log_bytes, log_request, read_log, with_log, without_log
from tests.network.link.orders import issue

SCHEMA = {"a": (2,)}
HEADER = write_header(SCHEMA, "F32")


def order(count, **request):
    text = Assignment(manifest="01" * 32, manifest_length=9, slot=0, pages=(0,), windows=(tuple(range(count)),))
    return issue(assignment=text, ext={"log": {"seed": "ab" * 32, "windows": 1, **request}}).order


def holding(data):
    return with_metadata(HEADER, {"work_log": base64.b64encode(data).decode()})


@given(parts=st.integers(1, 64), seed=st.integers(0, 1000))
def test_each_section_keeps_its_own_precision(parts, seed):
    rng = np.random.default_rng(seed)
    sections = rng.normal(size=(parts * 16, 64)) * rng.choice([0.0, 1e-20, 1.0, 1e20], (parts * 16, 1))
    header = with_log(HEADER, sections.reshape(parts, -1))
    errors = np.abs(read_log(order(parts), header).reshape(sections.shape) - sections)
    assert (errors.max(1) <= np.abs(sections).max(1) / 253).all()
    assert len(metadata(header[PREFIX:])["work_log"]) == log_bytes(parts)


def test_a_body_with_a_log_is_the_same_body_for_those_who_know_no_logs():
    header = with_log(HEADER, np.ones((2, 1024)))
    assert len(header) % 64 == 0
    assert without_log(header[PREFIX:]) == HEADER[PREFIX:]
    assert read_header(header[PREFIX:], SCHEMA, "F32") == read_header(HEADER[PREFIX:], SCHEMA, "F32")
    assert safetensors.numpy.load(header + struct.pack("<2f", 1, 2))["a"].tolist() == [1, 2]
    assert read_log(issue().order, header) is None


def test_a_section_is_a_scale_and_64_signed_bytes():
    section = struct.pack("<f64b", 0.5, *range(-32, 32))
    assert read_log(order(1), holding(section * 16)).tolist() == [[value / 2 for value in range(-32, 32)] * 16]


@pytest.mark.parametrize(
    ("header", "reason", "words"),
    [
        (HEADER, "bad_message", "missing"),
        (with_metadata(HEADER, {"work_log": "né"}), "bad_message", "base64"),
        (with_metadata(HEADER, {"work_log": "AAAA\nAAAA"}), "bad_message", "base64"),
        (holding(b""), "wrong_length", "2,176"),
        (holding(bytes(500_000)), "wrong_length", "500,000"),
        (holding(b"\xff" * 2176), "non_finite", "scale"),
    ],
    ids=["missing", "text", "lines", "empty", "oversized", "nan"],
)
def test_a_bad_log_is_refused(header, reason, words):
    with pytest.raises(ProtocolError, match=words) as refusal:
        read_log(order(2), header)
    assert refusal.value.reason == reason
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("changes", [{"windows": 0}, {"seed": "x", "windows": 9}, {"early": -1, "windows": 9}, {}])
def test_a_bad_request_is_refused(changes):
    with pytest.raises(ProtocolError, match=r"ext\.log"):
        log_request(order(65, **changes))


def test_the_last_part_has_the_rest():
    assert log_request(order(5, windows=2)).parts(5) == [slice(0, 2), slice(2, 4), slice(4, 5)]


@pytest.mark.parametrize(("ext", "writes"), [({}, False), ({"log": "yes"}, False), ({"log": True}, True)])
def test_only_true_announces_a_log(ext, writes):
    lists = dict.fromkeys(("versions", "state_codecs", "gradient_codecs", "strategies"), ())
    assert Info(hotkey="a", package="b", message_bytes=1 << 20, challenge="", ext=ext, **lists).writes_log is writes
