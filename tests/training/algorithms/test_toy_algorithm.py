"""A way of training that the package does not know: order, miner and step all follow it."""

import pytest
import torch

from fedgpt2.errors import PeerError, Reason
from fedgpt2.tools.simulate.honest_miners import as_asked
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.training.algorithms import ALGORITHMS
from fedgpt2.training.algorithms.interface import Algorithm, Instructions
from tests.miner.conftest import corpus, rig, signers, source  # noqa: F401
from tests.tools.simulate.conftest import small, text  # noqa: F401

BATCH = 64
RATE = 2**-6
PLAIN_SGD = {"name": "sgd", "momentum": 0.0, "clip": 0.0}


class SignSteps(Algorithm):
    """Miners send the signs of their gradient, times the rate. The validator takes half of that step."""

    name = "sign steps"
    strategy = "sign_steps"
    is_gradient = False

    def fits(self, config, plan):
        return True

    def fits_order(self, order):
        return "sign_step" in (order.ext or {})

    def instructions(self, config, plan, rate):
        return Instructions(self.strategy, ext={"sign_step": rate})

    def compute(self, order, work):
        result = work.strategy(work.model, work.windows, out=work.out, stop=work.stop)
        work.out.flat.sign_().mul_(order.ext["sign_step"])
        return result.loss

    def server_rate(self, rate):
        return 0.5


@pytest.fixture
def register(monkeypatch):
    monkeypatch.setattr(ALGORITHMS, "_items", dict(ALGORITHMS._items))
    return lambda: ALGORITHMS.register("sign_steps", SignSteps())


def two_rounds(config):
    """Return the order, the weights and the answer of the only miner in each round."""
    seen = []

    def watched(task):
        answer = as_asked(task)
        seen.append((task.order, task.weights.clone(), answer.clone()))
        return answer

    simulate(config, behaviours={0: watched})
    return seen


@pytest.mark.slow
def test_order_simulated_miner_and_step_ask_it(small, register):  # noqa: F811
    config = small(
        miners=1,
        data={"windows": 0},
        emulate={"speed": 1000.0},
        codec={"gradient": "fp32"},
        optimizer=PLAIN_SGD | {"lr": RATE, "warmup": 0, "min_lr_factor": 1.0, "batch": BATCH, "first_batch": BATCH},
        aggregation={"rule": "mean", "gate": False},
        ranking={"audits": 0},  # a watched miner sends no log, so audits would limit its orders
    )
    register()
    (order, before, answer), (_, after, _) = two_rounds(config)

    assert order.n_windows == BATCH // config.data.seq_len
    assert (order.strategy, order.ext["sign_step"]) == ("sign_steps", RATE)
    assert answer.abs().unique().tolist() == [0.0, RATE]
    torch.testing.assert_close(after, before - answer / 2)


async def test_a_real_miner_offers_it_and_computes_in_it(rig, register):  # noqa: F811
    async with rig() as miner:
        validator = miner.validator()
        order = validator.order(strategy="sign_steps", ext={"sign_step": RATE})
        with pytest.raises(PeerError) as refusal:
            await validator.ask(order)
        assert refusal.value.reason is Reason.UNSUPPORTED_STRATEGY
    register()
    async with rig() as miner:
        validator = miner.validator()
        assert "sign_steps" in (await validator.client.introduce()).strategies
        order = validator.order(strategy="sign_steps", ext={"sign_step": RATE})
        answer = await validator.fetch(await validator.answer(await validator.ask(order)))
    assert answer.abs().max() == RATE
    assert torch.equal(answer, answer.sign() * RATE)
