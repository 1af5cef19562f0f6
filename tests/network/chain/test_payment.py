"""The weights of a validator reach the chain, keep counting there, and are reported only when the chain shows them."""

import dataclasses

import pytest
from msgspec.structs import replace

from fedgpt2.config import Ranking
from fedgpt2.errors import ChainError
from fedgpt2.validator.miner_knowledge import RankingState
from fedgpt2.validator.ranking.rank import lines_by_score
from fedgpt2.validator.ranking.rule import RankingRule
from fedgpt2.validator.ranking.table import advance
from fedgpt2.validator.subnet.polling import PayWeights
from tests.support.records import miner_record, round_record


class LastRound(RankingRule[float]):
    """Pays for all tokens of the last round."""

    account = float

    def advance(self, accounts, record):
        return {miner.hotkey: miner.tokens for miner in record.miners}, record

    def lines(self, accounts, settings, number):
        return lines_by_score(accounts)


class Validator:
    """Sets the weights of a ranking that pays for all tokens of the last round."""

    def __init__(self, subnet, signers):
        self.said, self.miners = [], [signer.hotkey for signer in signers[1:]]
        self._subnet, self._ranking = subnet, RankingState()
        self._hotkey = signers[0].hotkey
        self._weights = PayWeights(subnet, signers[0], self._ranking, self.said.append)

    def round(self, *tokens):
        miners = [miner_record(hotkey, tokens=count) for hotkey, count in zip(self.miners, tokens, strict=False)]
        record = round_record(self._ranking.table.round + 1, miners)
        evidence = replace(record.evidence, rule=Ranking(rule=f"{__name__}:LastRound"))
        self._ranking.table, _ = advance(self._ranking.table, replace(record, evidence=evidence))

    async def poll(self):
        """Return what it says, as one text."""
        self.said.clear()
        await self._weights.update(await self._subnet.standing(self._hotkey))
        return "\n".join(self.said)


@pytest.fixture
def validator(subnet, signers):
    validator = Validator(subnet, signers)
    validator.round(300, 100)
    return validator


async def test_weights_carry_the_version_key_of_the_subnet(validator, subnet, chain, signers):
    chain.version_key = 1200
    with pytest.raises(ChainError, match="IncorrectWeightVersionKey"):
        await subnet.set_weights(signers[0], {1: 1.0})
    assert "set the weights of 2 miners after round 1" in await validator.poll()
    assert list(chain.pay().values()) == pytest.approx([0.75, 0.25])


async def test_committed_weights_are_reported_as_set_only_after_their_reveal(validator, chain):
    chain.commit_reveal, chain.version_key, chain.block = True, 1200, 3 * chain.tempo
    said = await validator.poll()
    assert "committed the weights after round 1" in said
    assert "set the weights" not in said
    chain.block += chain.weights_rate_limit
    validator.round(100, 100)
    assert "set the weights" not in await validator.poll()
    assert not chain.pay()
    chain.block += chain.tempo
    assert "set the weights of 2 miners after round 2" in await validator.poll()
    assert list(chain.pay().values()) == pytest.approx([0.5, 0.5])
    chain.block += 2 * chain.tempo
    assert not await validator.poll()  # those of round 1 were replaced, not lost


async def test_weights_that_are_dropped_at_their_reveal_are_reported_and_sent_again(validator, chain):
    chain.commit_reveal = True
    await validator.poll()
    chain.version_key = 1
    chain.block += 2 * chain.tempo
    assert not chain.pay()
    assert not chain.refused
    said = await validator.poll()
    assert "dropped the weights after round 1" in said
    assert "set the weights" not in said
    chain.block += chain.tempo
    assert "set the weights of 2 miners after round 1" in await validator.poll()


async def test_weights_are_recognised_after_a_cut_and_after_a_miner_has_left(validator, chain):
    chain.commit_reveal, chain.max_weight = True, 0.4
    validator.round(900, 200, 100, 100)
    await validator.poll()
    chain.block += 2 * chain.tempo
    assert max(chain.pay().values()) == pytest.approx(0.4, abs=1e-3)
    chain.deregister(validator.miners[0])
    said = await validator.poll()
    assert "set the weights" in said
    assert "dropped" not in said


async def test_weights_that_the_stored_limit_cuts_are_not_taken_for_dropped(validator, chain):
    chain.max_weight = 0.5
    validator.round(900, 200, 100)
    assert await validator.poll() == "subnet 7 of test: set the weights of 3 miners after round 2"


async def test_a_poll_reads_one_metagraph_and_connects_again_only_to_send(validator, subnet, chain):
    await validator.poll()
    assert (chain.connections, chain.metagraphs) == (2, 1)
    validator.round(100, 100)  # within the rate limit
    await validator.poll()
    subnet.config = dataclasses.replace(subnet.config, poll_seconds=3600.0)
    assert len(await subnet.recent_neurons()) == 5  # as the port for followers asks
    assert (chain.connections, chain.metagraphs) == (3, 2)


async def test_unchanged_weights_are_sent_again_before_they_stop_counting(validator, chain):
    for _ in range(24):
        await validator.poll()
        chain.block += 500
        assert len(chain.pay()) == 2
    assert len(chain.weights) == 5  # not at each poll: a transaction has a fee
    chain.block += chain.activity_cutoff  # the validator has ended
    assert not chain.pay()


async def test_a_permit_comes_only_with_the_epoch_after_the_stake(validator, chain, signers):
    own = chain.neuron(signers[0].hotkey)
    own.permit, own.stake, chain.least_stake, chain.max_validators = False, 5.0, 10.0, 1
    with pytest.raises(ChainError, match="add stake, then wait for the next epoch"):
        await validator.poll()
    own.stake, chain.neuron(signers[4].hotkey).stake = 20.0, 30.0
    with pytest.raises(ChainError, match="add stake"):
        await validator.poll()
    own.stake = 40.0
    with pytest.raises(ChainError, match=r"stake is enough: wait for the next epoch, at about block \d+$") as waiting:
        await validator.poll()
    chain.block = int(str(waiting.value).rpartition(" ")[2])
    assert "set the weights" in await validator.poll()


async def test_the_hotkey_of_the_owner_needs_no_permit(validator, chain, signers):
    chain.owner_hotkey, chain.neuron(signers[0].hotkey).permit = signers[0].hotkey, False
    assert "set the weights" in await validator.poll()
