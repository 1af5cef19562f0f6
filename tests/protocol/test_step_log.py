"""The log of a miner's steps survives its encoding, and one that breaks the rules is refused in one line."""

import base64
import math
import struct
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Limits
from fedgpt2.errors import Culprit, ProtocolError
from fedgpt2.protocol.messages import Info
from fedgpt2.protocol.step_log import NO_DISTANCE, LoggedStep, StepLog, folded, pieces_of, read_steps, upload_share
from fedgpt2.protocol.streaming import FRAGMENTS, Fragment
from fedgpt2.protocol.tensors import PREFIX, metadata, with_metadata
from fedgpt2.protocol.work_log import LogRequest, log_request, read_log, with_log
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.step.admission import admit
from tests.network.link.orders import issue
from tests.protocol.test_work_log import HEADER, order
from tests.validator.step import test_admission

BASE = "ba" * 32
STATE = "5e" * 32
ORDER = order(4, windows=2, states=True)
PIECE_BYTES = 16 * (4 + 16)


def steps_until(*ends):
    return [LoggedStep(end, 0.25, BASE, STATE) for end in ends]


def read(asked, header):
    return read_steps(asked, header, read_log(asked, header))


def text(data):
    return base64.b64encode(data).decode()


def packed(*ends, reach=0.25):
    return text(b"".join(struct.pack("<Qf", end, reach) + bytes.fromhex(BASE + STATE) for end in ends))


def holding(**entries):
    return with_log(HEADER, np.ones((2, 1024)), entries)


@st.composite
def divisions(draw):
    """Return the windows of an order and of a part, and the steps."""
    windows = draw(st.integers(1, 24))
    ends = sorted({windows, *draw(st.sets(st.integers(1, windows)))})
    digests = st.binary(min_size=32, max_size=32).map(bytes.hex)
    reaches = st.floats(0, allow_infinity=False, width=32)
    steps = [LoggedStep(end, draw(reaches), draw(digests), draw(digests | st.just(NO_DISTANCE))) for end in ends]
    return windows, draw(st.integers(1, 30)), steps


@given(division=divisions())
def test_pieces_fill_the_order_and_end_only_where_a_step_or_a_part_does(division):
    windows, part, steps = division
    pieces = pieces_of(LogRequest(BASE, part), steps)
    assert pieces[0].start == 0
    assert all(first.stop == second.start for first, second in pairwise(pieces))
    ends = [end for end in range(1, windows + 1) if end % part == 0 or end in [step.end for step in steps]]
    assert [piece.stop for piece in pieces] == ends


@given(division=divisions(), seed=st.integers(0, 1000))
def test_a_log_survives_its_encoding_and_repeats_no_part(division, seed):
    windows, part, steps = division
    asked = order(windows, windows=part, states=True)
    request = log_request(asked)
    of_windows = np.random.default_rng(seed).normal(size=(windows, 1024))
    parts = request.parts(windows)
    pieces = pieces_of(request, steps)
    sketches = folded(np.stack([of_windows[each].mean(0) for each in pieces]))
    entries = StepLog(steps, sketches).entries(request)

    found = read(asked, with_log(HEADER, np.stack([of_windows[each].mean(0) for each in parts]), entries))
    assert found.steps == steps
    np.testing.assert_allclose(found.sketches, sketches, atol=4 * np.abs(of_windows).max() / 253)
    assert len(base64.b64decode(entries["work_pieces"])) == PIECE_BYTES * sum(each not in parts for each in pieces)


def test_folding_adds_the_buckets_of_a_section_that_are_equal_modulo_16():
    sketch = np.random.default_rng(0).integers(-99, 99, 1024).astype(float)
    expected = np.zeros(256)
    for number, value in enumerate(sketch):
        expected[16 * (number // 64) + number % 16] += value
    assert folded(sketch[None]).tolist() == [expected.tolist()]


def test_a_step_is_76_bytes_and_a_section_of_a_piece_20():
    section = struct.pack("<f16b", 0.5, *range(-8, 8))
    log = read(ORDER, holding(work_steps=packed(1, 4), work_pieces=text(section * 32)))
    assert log.steps == steps_until(1, 4)
    assert log.sketches[:2].tolist() == [[value / 2 for value in range(-8, 8)] * 16] * 2
    np.testing.assert_allclose(log.sketches[2], 4.0, rtol=1e-6)  # the second part, folded


def test_the_golden_log_of_steps(golden):
    asked = order(5, windows=2, states=True)
    request = log_request(asked)
    steps = [LoggedStep(3, 0.0, BASE, NO_DISTANCE), LoggedStep(5, 0.0625, BASE, STATE)]
    pieces = pieces_of(request, steps)
    sketches = folded(np.stack([(np.arange(1024.0) * (index + 1)) % 101 - 50 for index in range(len(pieces))]))
    vector = {
        "windows": 5,
        "part_windows": 2,
        "steps": [step._asdict() for step in steps],
        "pieces": [[piece.start, piece.stop] for piece in pieces],
        "first_folded": sketches[:, :4].tolist(),
        **StepLog(steps, sketches).entries(request),
    }
    golden("step_log.json", vector)


@pytest.mark.parametrize("asked", [issue().order, order(4, windows=2), order(4, windows=2, states=False)])
def test_nothing_is_read_unless_the_order_asks_for_states(asked):
    assert read(asked, holding(work_steps="no base64")) is None


@pytest.mark.parametrize(
    ("entries", "reason", "words"),
    [
        ({}, "bad_message", "missing"),
        ({"work_steps": packed(4)}, "bad_message", "missing"),
        ({"work_pieces": ""}, "bad_message", "missing"),
        ({"work_steps": "né", "work_pieces": ""}, "bad_message", "work_steps is not base64"),
        ({"work_steps": packed(4).rstrip("="), "work_pieces": ""}, "bad_message", "work_steps is not base64"),
        ({"work_steps": packed(4), "work_pieces": "AAAA\nAAAA"}, "bad_message", "work_pieces is not base64"),
        ({"work_steps": "", "work_pieces": ""}, "wrong_length", "0 bytes"),
        ({"work_steps": text(bytes(77)), "work_pieces": ""}, "wrong_length", "77 bytes"),
        ({"work_steps": packed(3), "work_pieces": ""}, "bad_message", "must rise"),
        ({"work_steps": packed(5), "work_pieces": ""}, "bad_message", "must rise"),
        ({"work_steps": packed(0, 4), "work_pieces": ""}, "bad_message", "must rise"),
        ({"work_steps": packed(2, 2, 4), "work_pieces": ""}, "bad_message", "must rise"),
        ({"work_steps": packed(2**64 - 1, 4), "work_pieces": ""}, "bad_message", "must rise"),
        ({"work_steps": packed(4, reach=-1.0), "work_pieces": ""}, "non_finite", "reach"),
        ({"work_steps": packed(4, reach=math.inf), "work_pieces": ""}, "non_finite", "reach"),
        ({"work_steps": packed(4, reach=math.nan), "work_pieces": ""}, "non_finite", "reach"),
        ({"work_steps": packed(4), "work_pieces": text(bytes(PIECE_BYTES))}, "wrong_length", "320 bytes"),
        ({"work_steps": packed(1, 4), "work_pieces": text(bytes(PIECE_BYTES))}, "wrong_length", "640"),
        ({"work_steps": packed(1, 4), "work_pieces": text(b"\xff" * 2 * PIECE_BYTES)}, "non_finite", "work_pieces"),
    ],
)
def test_a_bad_log_of_steps_is_refused(entries, reason, words):
    with pytest.raises(ProtocolError, match=words) as refusal:
        read(ORDER, holding(**entries))
    assert refusal.value.reason == reason
    assert "\n" not in str(refusal.value)


def admitted(header):
    result = test_admission.result(torch.ones(test_admission.D))
    issued = replace(result.issued, order=test_admission.order(assignment=ORDER.assignment, ext=ORDER.ext))
    answered = replace(result, issued=issued, received=replace(result.received, header=header))
    (verdict,) = admit([answered], Limits(), MemoryPool().lease)
    return verdict


def test_admission_passes_the_steps_on():
    assert admitted(holding(work_steps=packed(2, 4), work_pieces="")).gradient.steps.steps == steps_until(2, 4)


@pytest.mark.parametrize("entries", [{}, {"work_steps": packed(3), "work_pieces": ""}])
def test_an_answer_without_a_good_log_of_steps_is_its_miners_fault(entries):
    verdict = admitted(holding(**entries))
    assert (verdict.status, verdict.failure.reason, verdict.failure.culprit) == (
        "refused",
        "bad_message",
        Culprit.MINER,
    )


def test_further_entries_change_neither_the_work_log_nor_the_alignment():
    header = holding(work_steps=packed(4), work_pieces="")
    assert len(header) % 64 == 0
    alone = with_metadata(HEADER, {"work_log": metadata(header[PREFIX:])["work_log"]})
    assert alone == holding()


def test_states_in_a_request_is_a_boolean():
    with pytest.raises(ProtocolError, match=r"ext\.log"):
        log_request(order(4, states="yes"))


@pytest.mark.parametrize(("ext", "logs"), [({"log": True}, False), ({"states": 1}, False), ({"states": True}, True)])
def test_only_true_announces_states(ext, logs):
    lists = dict.fromkeys(("versions", "state_codecs", "gradient_codecs", "strategies"), ())
    assert Info(hotkey="a", package="b", message_bytes=1 << 20, challenge="", ext=ext, **lists).logs_states is logs


@given(parameters=st.integers(1, 10**10), bits=st.sampled_from([1, 2, 4]))
def test_a_state_is_fetched_long_before_its_deadline(parameters, bits):
    share = upload_share(Fragment(0, FRAGMENTS, bits).data_bytes(parameters))
    assert Fragment(0, 1, 4).data_bytes(parameters) <= 41 * share
