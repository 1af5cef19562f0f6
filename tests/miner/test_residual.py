"""Error feedback for sparse gradients: what one answer leaves out, the next ones send in part."""

import math

import msgspec
import pytest
import torch

from fedgpt2.compat.algorithms.local_state import LocalState
from fedgpt2.miner.work import ComputeResult, HonestEncoder
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.messages import Caps
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.system.storage.budget import WriteBudget
from fedgpt2.training import codec
from tests.miner.test_orders import ORDER

CPU = torch.device("cpu")
SCHEMA = ORDER.model.schema()


def gradient(number):
    values = FlatState(SCHEMA)
    values.flat.normal_(generator=torch.Generator().manual_seed(number))
    return values


def sent(state, number, name="sparse64", values=None):
    """Return what the validator decodes of the answer in a round."""
    order = msgspec.structs.replace(ORDER, round=number, answer_codecs=(name,), caps=Caps(answer_bytes=1 << 30))
    _, blob = HonestEncoder(state).encode(order, "e" * 64, ComputeResult(1.0, 1, 1.0), values or gradient(number))
    which, out = codec.get(name, "gradient"), FlatState(SCHEMA).flat
    which.decode_into(which.open(blob.header[PREFIX:], SCHEMA, blob.data.nbytes), blob.data, out)
    return out


def test_the_residual_decays_by_rounds_whatever_their_codecs():
    state, left = LocalState(None, CPU), FlatState(SCHEMA).flat
    for number, name, factor in [(1, "sparse64", 0), (2, "sparse512", 0.5), (4, "top64", 0.25), (6, "sparse16", 0.25)]:
        left = factor * left + gradient(number).flat - sent(state, number, name)
        torch.testing.assert_close(state.residual.flat, left)
        assert torch.equal(sent(state, number + 1, "fp32"), gradient(number + 1).flat)
    assert not hasattr(state, "optimizer")


@pytest.mark.slow
@pytest.mark.parametrize("budget", [None, WriteBudget(math.inf)])
def test_repeated_rounds_and_restarts_change_no_answer(tmp_path, budget):
    steady = LocalState(None, CPU)
    expected = {number: sent(steady, number) for number in (1, 2, 3)}
    for rounds in [(1, 1, 2, 2), (3, 2)]:
        state = LocalState(tmp_path, CPU, budget=budget)
        for number in rounds:
            assert torch.equal(sent(state, number), expected[number])
        state.close()


def test_a_gradient_that_is_not_finite_spoils_only_its_own_answer():
    state, bad = LocalState(None, CPU), gradient(1)
    bad.flat[5] = math.inf
    assert not sent(state, 1, values=bad).isfinite().all()
    assert torch.equal(sent(state, 2), sent(LocalState(None, CPU), 2))
