"""The whole admission list, a line of it a test."""

import math
from dataclasses import replace

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from fedgpt2.config import Limits
from fedgpt2.errors import Culprit, MinerFault, NetworkError, Reason, Refused
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import check_contribution
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, ReceivedContribution
from fedgpt2.protocol.messages import Assignment, BlobRef, Caps, Contribution, Envelope, Order
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import read_header, write_header
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.training import codec
from fedgpt2.types import Hotkey, ModelShape, WorkId
from fedgpt2.validator.step.admission import AdmissionResult, admit, check_values

SHAPE = ModelShape(n_layer=1, n_head=1, n_embd=2, block_size=4, vocab_size=5)
SCHEMA = SHAPE.schema()
FP32 = codec.get("fp32", "gradient")
D = codec.decoded_bytes(SCHEMA) // 4
LENGTH = len(write_header(SCHEMA, "F32")) + 4 * D
HEADER_LIMIT = 4096
WORK = WorkId("3" * 64)


def order(**changes: object) -> Order:
    fields = {
        "run_id": "1" * 64,
        "round": 5,
        "attempt": 0,
        "sender": "validator",
        "receiver": "miner",
        "parent": "2" * 64,
        "model": SHAPE,
        "state": (BlobRef(digest="4" * 64, length=LENGTH, codec="fp32"),),
        "assignment": Assignment(manifest="5" * 64, manifest_length=9, slot=0, pages=(1,), windows=((0, 1),)),
        "answer_codecs": ("fp32",),
        "caps": Caps(answer_bytes=LENGTH),
        "budget_seconds": 5.0,
    }
    return Order(**{**fields, **changes})


def contribution(**changes: object) -> Contribution:
    fields = {
        "run_id": "1" * 64,
        "round": 5,
        "work_id": WORK,
        "parent": "2" * 64,
        "sender": "miner",
        "receiver": "validator",
        "blob": BlobRef(digest="6" * 64, length=LENGTH, codec="fp32"),
        "claimed_loss": 1.0,
        "tokens": 8,
        "seconds": 0.1,
    }
    return Contribution(**{**fields, **changes})


def result(values: torch.Tensor, hotkey: str = "miner", digest: str = "6") -> OrderResult:
    envelope = Envelope(kind="order", payload="{}", signer="validator", signature="0" * 128)
    issued = IssuedOrder(ConnectedMiner(Hotkey(hotkey), "127.0.0.1:1"), order(), envelope, WORK, tokens=8)
    blob = BlobRef(digest=digest * 64, length=LENGTH, codec="fp32")
    layout = read_header(write_header(SCHEMA, "F32")[8:], SCHEMA, "F32")
    data = memoryview(bytearray(FP32.encode(SCHEMA, values).data))
    return OrderResult(issued, ReceivedContribution(contribution(blob=blob), layout, data), answered=True)


def test_an_answer_to_this_order_passes() -> None:
    check_contribution(order(), WORK, contribution(), HEADER_LIMIT)


REFUSALS = {
    "of another run": ({"run_id": "9" * 64}, Reason.WRONG_ORDER),
    "of the round before, though the weights did not move": ({"round": 4}, Reason.WRONG_ORDER),
    "of other work": ({"work_id": "9" * 64}, Reason.WRONG_ORDER),
    "in another miner's name": ({"sender": "other"}, Reason.WRONG_RECEIVER),
    "to another validator": ({"receiver": "other"}, Reason.WRONG_RECEIVER),
    "over other weights": ({"parent": "9" * 64}, Reason.WRONG_PARENT),
    "in a codec not offered": (
        {"blob": BlobRef(digest="6" * 64, length=LENGTH // 2, codec="bf16")},
        Reason.UNSUPPORTED_CODEC,
    ),
    "over the cap": ({"blob": BlobRef(digest="6" * 64, length=LENGTH + 1, codec="fp32")}, Reason.TOO_LARGE),
    "too short": ({"blob": BlobRef(digest="6" * 64, length=4 * D, codec="fp32")}, Reason.WRONG_LENGTH),
}


@pytest.mark.parametrize("case", REFUSALS)
def test_refused_before_a_byte_is_fetched(case: str) -> None:
    changes, reason = REFUSALS[case]
    with pytest.raises(Refused) as caught:
        check_contribution(order(), WORK, contribution(**changes), HEADER_LIMIT)
    culprit = Culprit.NETWORK if reason is Reason.WRONG_ORDER else Culprit.MINER  # anybody can send an old one again
    assert (caught.value.reason, caught.value.culprit) == (reason, culprit)


def test_a_body_longer_than_header_and_tensors_can_be_is_refused() -> None:
    blob = BlobRef(digest="6" * 64, length=4 * D + 8 + HEADER_LIMIT + 1, codec="fp32")
    with pytest.raises(Refused) as caught:
        check_contribution(order(caps=Caps(answer_bytes=1 << 30)), WORK, contribution(blob=blob), HEADER_LIMIT)
    assert caught.value.reason is Reason.WRONG_LENGTH


@pytest.mark.parametrize("bad", [math.nan, math.inf, -math.inf])
@given(place=st.integers(0, D - 1))
def test_one_value_that_is_not_finite_refuses_the_gradient(bad: float, place: int) -> None:
    values = FlatState(SCHEMA)
    values.flat[place] = bad
    with pytest.raises(Refused) as caught:
        check_values(values, 1e3)
    assert (caught.value.reason, caught.value.culprit) == (Reason.NON_FINITE, Culprit.MINER)


@given(scale=st.floats(1e-30, 3e38))
def test_the_norm_is_bounded_and_never_overflows(scale: float) -> None:
    values = FlatState(SCHEMA)
    values.flat.fill_(scale)
    norm = float(values.flat[0]) * math.sqrt(D)
    if norm <= 1e3:
        assert check_values(values, 1e3) == pytest.approx(norm, rel=1e-6)
    else:
        with pytest.raises(Refused) as caught:
            check_values(values, 1e3)
        assert caught.value.reason is Reason.NORM_BOUND


def test_admit_judges_each_and_keeps_the_order() -> None:
    good, nan = torch.ones(D), torch.full((D,), math.nan)
    lost = replace(result(good, "gone"), received=None, answered=False, failure=NetworkError(Reason.UNREACHABLE))
    forged = replace(result(good, "liar"), received=None, failure=Refused(Reason.WRONG_PARENT, "", Culprit.MINER))
    results = [result(good, "a", "a"), result(nan, "b", "b"), lost, forged, result(good, "c", "c")]
    verdicts = admit(results, Limits(), MemoryPool().lease)
    assert [verdict.status for verdict in verdicts] == ["admitted", "refused", "failed", "refused", "admitted"]
    assert [reason(verdict) for verdict in verdicts] == [None, "non_finite", "unreachable", "wrong_parent", None]
    assert verdicts[0].gradient is not None
    assert verdicts[0].gradient.norm == pytest.approx(math.sqrt(D))
    assert torch.equal(verdicts[0].gradient.values, good)
    assert verdicts[1].gradient is None


def test_a_body_with_an_invalid_scale_is_proof_against_its_miner() -> None:
    int4 = codec.get("int4", "gradient")
    body = int4.encode(SCHEMA, torch.ones(D))
    data = memoryview(bytearray(b"\xff" * body.data.nbytes))
    blob = BlobRef(digest="6" * 64, length=LENGTH, codec=int4.name)
    received = ReceivedContribution(contribution(blob=blob), int4.open(body.header[8:], SCHEMA, data.nbytes), data)
    (verdict,) = admit([replace(result(torch.ones(D)), received=received)], Limits(), MemoryPool().lease)
    assert isinstance(verdict.failure, MinerFault)


def reason(verdict: AdmissionResult) -> str | None:
    return verdict.failure.reason.value if verdict.failure else None


def test_of_two_equal_bodies_the_first_keeps_its_place() -> None:
    verdicts = admit([result(torch.ones(D), "a"), result(torch.ones(D), "b")], Limits(), MemoryPool().lease)
    assert [verdict.status for verdict in verdicts] == ["admitted", "refused"]
    assert reason(verdicts[1]) == "duplicate"


def test_of_two_equal_bodies_that_of_a_miner_with_bad_audits_is_refused() -> None:
    """Assignments are public: a fast machine could compute another miner's gradient and announce it first."""
    results = [result(torch.ones(D), "thief"), result(torch.ones(D), "victim")]
    thief, victim = admit(results, Limits(), MemoryPool().lease, {results[0].issued.miner.hotkey})
    assert (thief.status, victim.status) == ("refused", "admitted")


def test_equal_bodies_that_are_no_gradients_are_each_its_senders_fault() -> None:
    verdicts = admit([result(torch.full((D,), math.nan), hotkey) for hotkey in "ab"], Limits(), MemoryPool().lease)
    assert [reason(verdict) for verdict in verdicts] == ["non_finite", "non_finite"]
    verdicts = admit([result(torch.full((D,), 1e9), hotkey) for hotkey in "ab"], Limits(), MemoryPool().lease)
    assert [reason(verdict) for verdict in verdicts] == ["norm_bound", "norm_bound"]


def test_gradients_fill_the_vectors_of_the_device_and_the_others_stay_on_the_host():
    rows = [torch.zeros(D), torch.zeros(D)]
    sent = [torch.full((D,), value) for value in (1.0, math.nan, 2.0, 3.0)]
    results = [result(values, hotkey, digest=hotkey) for values, hotkey in zip(sent, "abcd", strict=True)]
    first, refused, second, third = admit(results, Limits(), MemoryPool().lease, rows=dict(enumerate(rows)).get)
    assert refused.failure.reason is Reason.NON_FINITE
    assert first.gradient.values is rows[0]
    assert second.gradient.values is rows[1]
    assert [each.gradient.values[0] for each in (first, second, third)] == [1.0, 2.0, 3.0]


def test_an_answer_in_a_substitute_codec_is_rounded_to_that_of_the_run() -> None:
    values, int4 = torch.randn(D, generator=torch.Generator().manual_seed(0)), codec.get("int4", "gradient")
    sent = result(values)
    sent = replace(sent, issued=replace(sent.issued, order=order(answer_codecs=("int4", "fp32"))))
    (admitted,) = admit([sent], Limits(), MemoryPool().lease)
    codec.round_trip(int4, SCHEMA, values)
    assert torch.equal(admitted.gradient.values, values)
    assert admitted.gradient.norm == pytest.approx(float(values.norm()))


WIDE = ModelShape(n_layer=1, n_head=1, n_embd=8, block_size=4, vocab_size=1500)
WIDE_D = codec.decoded_bytes(WIDE.schema()) // 4
SIXTH = Fragment(0, 6, 2).name
HALF = Fragment(1, 2, 4).name


def encoded(name, seed, scale=1.0, usual=None):
    """The answer of the miner `seed` in the codec `name`, and the values that it decodes to."""
    which, schema = codec.get(name, "gradient"), WIDE.schema()
    values = scale * torch.randn(WIDE_D, generator=torch.Generator().manual_seed(seed))
    body, sent = which.encode(schema, values.clone()), result(torch.ones(D), f"miner {seed}")
    blob = BlobRef(digest=f"{seed:064}", length=LENGTH, codec=name)
    layout = which.open(body.header[8:], schema, body.data.nbytes)
    issued = replace(sent.issued, order=order(model=WIDE, answer_codecs=(usual or name,)))
    codec.round_trip(which, schema, values)
    return replace(
        sent, issued=issued, received=ReceivedContribution(contribution(blob=blob), layout, body.data)
    ), values


@pytest.mark.parametrize("vectors", [0, 1, 2, 3])
def test_fragments_share_the_vectors_of_the_device_and_take_four_bytes_an_entry_on_the_host(vectors):
    names = [SIXTH, HALF, "fp32", SIXTH, SIXTH, SIXTH, HALF]
    results, sent = zip(*(encoded(name, seed) for seed, name in enumerate(names)), strict=True)
    rows, pool, leased = dict(enumerate(torch.zeros(vectors, WIDE_D))), MemoryPool(), []
    verdicts = admit(results, Limits(), lambda name, size: leased.append(size) or pool.lease(name, size), rows=rows.get)
    for verdict, values in zip(verdicts, sent, strict=True):
        gradient, views = verdict.gradient, FlatState(WIDE.schema(), values).views
        assert gradient.values.to_dense().equal(values)
        assert gradient.norm == pytest.approx(float(values.norm()))
        assert (len(gradient.tensors), list(gradient.tensors)) == (len(views), list(views))
        assert all(gradient.tensors[name].equal(view) for name, view in views.items())
        assert gradient.tensors.matrix("wte.weight")[::3].equal(views["wte.weight"][::3])
    entries = [int(values.count_nonzero()) for values in sent]
    on_host = {0: [0, 1, 3, 4, 5, 6], 1: [4, 5, 6], 2: [4, 5, 6], 3: []}[vectors]
    assert leased == [4 * entries[i] for i in on_host]


def test_fragments_are_refused_for_the_same_reasons():
    results = [encoded(SIXTH, seed, scale)[0] for seed, scale in ((0, 1.0), (1, math.nan), (2, 1e10), (0, 1.0))]
    verdicts = admit(results, Limits(), MemoryPool().lease)
    assert [reason(verdict) for verdict in verdicts] == [None, "non_finite", "norm_bound", "duplicate"]
    results[0].received.data[:] = b"\xff" * results[0].received.data.nbytes
    assert isinstance(admit(results[:1], Limits(), MemoryPool().lease)[0].failure, MinerFault)


def test_a_compressed_substitute_is_rounded_too():
    sent, values = encoded("int8", 0, usual="int4")
    codec.round_trip(codec.get("int4", "gradient"), WIDE.schema(), values)
    assert admit([sent], Limits(), MemoryPool().lease)[0].gradient.values.to_dense().equal(values)
