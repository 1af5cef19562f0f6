"""Old answers and old orders, by processes that were killed in between."""

import asyncio

import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Data, Limits, Model, Run, ValidatorConfig
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import Reason, Refused
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.step.training_state import Training

REPLAYING = "replaying_miner:main"
NO_STEP = ("--optimizer.lr", 1e-60)  # zero in fp32; as a setting, 0 means the default rate


def of(row, miner):
    """What became of a miner in a round."""
    (found,) = (each for each in row["miners"] if each["hotkey"] == miner.hotkey)
    return found["status"], found["reason"], found["fault"]


@pytest.mark.slow
def test_an_answer_is_refused_in_the_next_round_though_the_weights_did_not_move(federation, miners):
    replaying = federation.miner(program=REPLAYING)
    assert "learnt nothing" in federation.validator([miners[0], replaying], *NO_STEP, rounds=3).complaint()
    rows = federation.rows()
    assert {row["model"] for row in rows} == {rows[0]["parent"]}
    assert [of(row, replaying) for row in rows] == [("admitted", None, None)] + [
        ("failed", "wrong_order", "NETWORK")
    ] * 2
    replaying.wait_for("round 3: failed by")


@pytest.mark.slow(ci=False)
def test_an_answer_to_a_round_that_was_taken_back_is_refused_when_it_runs_again(federation, miners):
    replaying = federation.miner(program=REPLAYING)
    first = federation.validator([miners[0], replaying], "--checkpoint.every", 100, rounds=0)
    first.wait_for("round 2 ")
    first.kill()
    before = federation.rows()[0]
    assert of(before, replaying) == ("admitted", None, None)
    assert before["applied"]

    second = federation.validator([miners[0], replaying], "--checkpoint.every", 100, rounds=1)
    second.ended()
    (again,) = federation.rows()
    assert (again["round"], again["parent"]) == (before["round"], before["parent"])  # only the attempt differs
    assert of(again, replaying) == ("failed", "wrong_order", "NETWORK")


@pytest.fixture
def orders(shared, tmp_path):
    """Writes orders for a miner: `orders(hotkey, round, windows)` is a signed envelope."""
    data = Data(source=shared.source, max_slots=4, max_pages=2, span=4, windows=4)
    config = ValidatorConfig(data=data, model=Model(preset="tiny"), run=Run(dir=str(tmp_path / "none")))
    corpus = open_corpus(data, config.model.shape.block_size, config.run.seed)
    snapshot = Training(config, torch.device("cpu")).snapshot()
    book = OrderBook(config, corpus, Signer(Keypair.create_from_uri("//Validator")), "ab" * 32)

    def write(hotkey, number, attempt=0):
        chosen = [(ConnectedMiner(hotkey, "axon"), 0)]
        (issued,) = book.write(number, attempt, snapshot.model, snapshot.refs, chosen)
        return issued.envelope

    return book.signer, write


@pytest.mark.slow
async def test_an_older_order_is_refused_by_a_miner_that_was_killed_and_restarted(federation, orders):
    signer, write = orders
    first = federation.miner()
    hotkey, limits = first.hotkey, Limits()
    async with open_session(limits) as session:
        client = AxonClient(session, signer, Address("127.0.0.1", first.port), limits)
        await client.introduce()
        await client.post_order(write(hotkey, 4))
        accepted = await client.post_order(write(hotkey, 5))
        first.kill()
        await asyncio.sleep(0.1)  # the session sees that its connection is closed
        again = federation.miner(port=first.port)
        assert again.hotkey == hotkey
        for older in (write(hotkey, 4), write(hotkey, 1), write(hotkey, 0)):
            with pytest.raises(Refused) as caught:
                await client.post_order(older)
            assert caught.value.reason is Reason.STALE_ORDER
        assert (await client.post_order(write(hotkey, 5))).work_id == accepted.work_id
        await client.post_order(write(hotkey, 4, attempt=1))  # taken back by its validator: newer than all before
        with pytest.raises(Refused) as caught:
            await client.post_order(write(hotkey, 6))
        assert caught.value.reason is Reason.STALE_ORDER
