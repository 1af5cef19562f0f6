"""More miners than slots: who gets work, by the records of the rounds and the real ranking."""

from collections import Counter

import pytest
from msgspec.structs import replace

from fedgpt2.config import Chain, Data, Ranking, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.round_record import Evidence, Trace
from fedgpt2.validator.aggregation.registry import terms
from fedgpt2.validator.plan.membership import Membership
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.ranking.table import Table, advance, ranks
from tests.support.records import membership_after, miner_record, round_record

RULE = Ranking(rule="verified", audits=32)


class Subnet:
    """Rounds without tensors. The name of a miner says what it does: honest, fast, lazy or silent."""

    def __init__(self, slots, **miners):
        self.config = ValidatorConfig(data=Data(max_slots=slots, trial_share=0.25))
        self.membership, self.table, self.records, self.miners = Membership(), Table(), [], []
        self.join(**miners)

    def join(self, **miners):
        self.miners += [ConnectedMiner(f"{kind} {i}", f"{kind}:{i}") for kind in miners for i in range(miners[kind])]

    def choose(self, planned=(), **how):
        known = Known(self.membership, self.table, planned=planned)
        return select(self.config, [miner.hotkey for miner in self.miners], len(self.records) + 1, known, **how)

    def run(self, rounds):
        """Return how many orders each miner got."""
        for _ in range(rounds):
            roster = self.choose()
            chosen, unsteady = roster.slots, roster.not_relied_on
            miners = [self._answer(hotkey, slot) for hotkey, slot in chosen.items()]
            admitted = {miner.hotkey for miner in miners if miner.admitted}
            asked = {miner.hotkey for miner in miners}
            assert len({*chosen.values()}) == len(chosen) <= self.config.data.max_slots
            applied = len(admitted) >= terms("default", len(asked | unsteady), 0, len(unsteady - admitted)).least
            evidence = Evidence(rule=RULE, traces=tuple(map(self._trace, sorted(admitted))))
            record = round_record(len(self.records) + 1, miners, applied=applied, evidence=evidence)
            record = replace(record, reason=None if applied else "too_few")
            self.membership.add(record, 1.0)
            self.table, record = advance(self.table, record)
            self.records.append(record)
        return Counter(miner.hotkey for record in self.records[-rounds:] for miner in record.miners)

    def _answer(self, hotkey, slot):
        failure = {"status": "failed", "fault": "NETWORK", "reason": "late"} if "silent" in hotkey else {}
        return miner_record(hotkey, slot=slot, tokens=2048 if "fast" in hotkey else 1024, **failure)

    def _trace(self, hotkey):
        worked = float("lazy" not in hotkey)
        return Trace(hotkey=hotkey, layer=0, spans=32, span=1, share=worked, trials=30.0, sigmas=12 * worked)


@pytest.mark.slow
def test_each_of_256_miners_on_32_slots_has_work_within_50_rounds():
    subnet = Subnet(32, honest=256)
    assert len(subnet.run(29)) == 256
    assert all(record.applied and len(record.miners) == 32 for record in subnet.records)


@pytest.mark.slow
def test_equal_miners_get_about_equal_work():
    orders = Subnet(4, honest=12).run(400)
    assert min(orders.values()) > 0.7 * 400 * 4 / 12


@pytest.mark.slow
def test_a_faster_newcomer_wins_a_seat_and_keeps_it_and_its_slot():
    subnet = Subnet(8, honest=16)
    subnet.run(30)
    subnet.join(fast=1)
    assert subnet.run(13)["fast 0"]
    subnet.run(80)
    assert subnet.run(40)["fast 0"] == 40
    assert len({each.slot for record in subnet.records[-40:] for each in record.miners if "fast" in each.hotkey}) == 1


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["lazy", "silent", "fast"])
def test_a_flood_of_new_hotkeys_gets_only_the_trial_slots_and_stops_no_step(kind):
    subnet = Subnet(8, honest=8)
    subnet.run(15)
    subnet.join(**{kind: 60})
    subnet.run(25)
    for record in subnet.records[15:]:
        assert record.applied
        assert sum("honest" in miner.hotkey for miner in record.miners) >= 6


def test_miners_that_do_not_work_lose_the_seats_that_they_had_first():
    subnet = Subnet(8, lazy=4, silent=4)
    subnet.run(3)
    subnet.join(honest=6)
    subnet.run(15)
    assert [count for hotkey, count in subnet.run(10).items() if "honest" in hotkey] == [10] * 6


def test_a_miner_that_restarts_gets_its_seat_back():
    subnet = Subnet(4, honest=20, fast=1)
    subnet.run(20)
    away = subnet.miners.pop()
    subnet.run(3)
    subnet.miners.append(away)
    assert subnet.run(5)[away.hotkey] == 5


def test_a_miner_that_waits_earns_only_for_its_orders():
    subnet = Subnet(4, honest=40)
    given = subnet.run(45)
    pay = {line.hotkey: line.weight for line in ranks(subnet.table) if line.weight}
    assert pay == pytest.approx({hotkey: orders / given.total() for hotkey, orders in given.items()})


def test_a_restarted_validator_chooses_as_before():
    subnet = Subnet(8, honest=20, lazy=5)
    subnet.run(25)
    chosen = subnet.choose()
    subnet.membership, subnet.miners = membership_after(subnet.records), subnet.miners[::-1]
    assert subnet.choose() == chosen
    subnet.join(fast=3)  # the ranking may be a round further, too
    subnet.table, _ = advance(subnet.table, replace(subnet.records[3], round=60))
    assert subnet.choose(planned={*chosen.slots}).slots == chosen.slots


def test_a_round_that_fails_is_tried_with_other_miners():
    subnet = Subnet(4, silent=6)
    asked = {hotkey for _ in range(200) for hotkey in subnet.choose(everyone=True).slots}
    assert len(asked) == 6


def test_only_runs_on_a_subnet_rotate_by_default():
    config = ValidatorConfig(chain=Chain(netuid=7, network="test"))
    assert resolve(config).data.trial_share == 0.25
    assert not resolve(ValidatorConfig()).data.trial_share
