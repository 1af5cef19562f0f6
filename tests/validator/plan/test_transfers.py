"""The planner's codecs for miners of known speeds and links, on a clock of the test's own."""

import random
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import fmean

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fedgpt2.compat.planner.transfers import Offer, Transfers, plan_transfers, with_finer_codecs
from fedgpt2.config import Axons, Codec, Data, Model, Optimizer, ValidatorConfig
from fedgpt2.config.defaults import DEFAULTS, resolve
from fedgpt2.config.training import PLANNED, PLANNED_ANSWERS, PLANNED_UPDATES
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.round_record import PhaseSeconds
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.plan.gradient_orders import plan_round
from fedgpt2.validator.plan.link import Link
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.plan.round_plan import fair_orders, offers_of
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.workload import Workload
from tests.support.records import miner_record, round_record
from tests.validator.plan.test_planner import full_batch

SEQ_LEN, PAUSE = 1024, 0.25
REMOTE = Axons(addresses=("KEY@192.0.2.1:8091",))


@dataclass(frozen=True)
class Machine:
    down: float = 100.0  # Mbit/s
    up: float = 20.0
    round_trip: float = 0.04
    speed: float = 110_000.0
    released: bool = False
    encoding: float = 0.08  # seconds


HOME, SLOW, FAST = Machine(), Machine(10, 2), Machine(1000, 1000, 0.001)


@dataclass(frozen=True)
class Round:
    chosen: object
    tokens: dict
    seconds: float
    shares: dict  # of the round in which each miner computes


class Federation:
    """Miners that compute ahead until their next order has arrived; the rounds wait for all."""

    def __init__(self, noise=0.0, **settings):
        config = ValidatorConfig(axons=REMOTE, **{"codec": Codec(gradient=PLANNED, update=PLANNED)} | settings)
        self.config, self.workload = full_batch(resolve(config)), Workload()
        self.noise, self.draw, self.ahead, self.update = noise, random.Random(0), {}, "int4"  # noqa: S311
        self.bounds = {}
        self.membership = Membership(Rules(planned=True))

    def run(self, machines, rounds):
        return [self.round(machines) for _ in range(rounds)]

    def round(self, machines):
        present = {i: each for i, each in enumerate(machines) if self.membership.member(str(i)).status != "left_out"}
        offers = offers_of(self.config, [connected(str(i), each) for i, each in present.items()])
        robust = rule_of(self.config.aggregation.rule).robust
        plan = plan_round(
            self.config, self.workload, [*offers], SEQ_LEN, {}, robust=robust, offers=offers, bounds=self.bounds
        )
        tokens, chosen = {int(key): n * SEQ_LEN for key, n in plan.windows.items() if n}, plan.record.transfers
        rows = [self.answer(str(i), present[i], count, offers[str(i)], chosen) for i, count in tokens.items()]
        self.workload.add(rows, PhaseSeconds(step=PAUSE), plan.record)
        seconds, self.update = max(row.seconds for row in rows) + PAUSE, chosen.update
        self.membership.add(round_record(self.membership.round + 1, rows, plan=plan.record), seconds)
        self.ahead = {row.hotkey: (chosen.ahead.get(row.hotkey, 0), seconds - row.committed) for row in rows}
        return Round(chosen, tokens, seconds, {i: count / present[i].speed / seconds for i, count in tokens.items()})

    def answer(self, key, machine, tokens, offer, chosen):
        down, up = offer.updates[self.update], offer.answers[chosen.gradients[key]]
        sent = 3 * machine.round_trip + self.varied(8e-6 * down / machine.down)
        most, waited = self.ahead.get(key, (0, 0.0))
        fresh = tokens - min(most, tokens, (waited + sent) * machine.speed)
        committed = sent + fresh / machine.speed + machine.encoding
        seconds = committed + machine.round_trip + self.varied(8e-6 * up / machine.up)
        times = {"round_trip": machine.round_trip, "sent": sent, "committed": committed, "seconds": seconds}
        return miner_record(key, tokens=tokens, bytes_down=down, bytes_up=up, **times)

    def varied(self, seconds):
        return seconds * (1 + self.noise * self.draw.uniform(-1, 1))


def connected(key, machine):
    lacks = frozenset(PLANNED_ANSWERS[1:] + PLANNED_UPDATES[1:] if machine.released else ())
    return ConnectedMiner(key, key, computes_ahead=not machine.released, lacks=lacks)


def codecs(one):
    return one.chosen.update, *one.chosen.gradients.values()


def ratio(name):
    return 0 if name == "int4" else int(name.removeprefix("sparse").removeprefix("signs")).bit_length() - 4


def test_miners_on_home_links_compute_nine_tenths_of_the_time():
    for one in Federation().run([HOME] * 4, 30)[15:]:
        assert min(one.shares.values()) > 0.9
        assert sum(one.tokens.values()) <= 1 << 20
        assert max(map(ratio, codecs(one))) <= ratio("sparse256")
        assert (one.chosen.down, one.chosen.up) == pytest.approx((100, 20), rel=0.01)


def test_miners_that_were_slow_for_a_while_do_not_go_on_waiting():
    federation, machine = Federation(), replace(HOME, encoding=0.2)
    federation.run([replace(machine, speed=speed) for speed in (15_000, 20_000, 25_000, 30_000)], 10)
    rounds = federation.run([machine] * 4, 26)[10:]
    assert all(fmean(one.shares[miner] for one in rounds) > 0.9 for miner in range(4))


def test_fast_links_keep_the_codecs_and_the_batch_of_lan():
    rounds = Federation().run([FAST] * 4, 12)
    assert {name for one in rounds[1:] for name in codecs(one)} == {"int4"}
    assert not any(one.chosen.ahead for one in rounds)
    assert sum(rounds[-1].tokens.values()) < 600_000


def test_slow_miners_need_no_sparse_codecs_and_no_larger_batch():
    one = Federation().run([replace(HOME, speed=1500)] * 4, 12)[-1]
    assert set(codecs(one)) == {"int4"}
    assert sum(one.tokens.values()) < 600_000
    assert min(one.shares.values()) > 0.9


def test_a_first_batch_that_was_given_is_not_raised():
    one = Federation(optimizer=Optimizer(first_batch=200_000)).run([HOME] * 4, 12)[-1]
    assert sum(one.tokens.values()) < 230_000


@pytest.mark.slow
def test_a_link_that_cannot_keep_up_is_left_out_with_the_reason_and_tried_again():
    rounds = Federation().run([HOME] * 3 + [SLOW], 250)
    (why,) = rounds[2].chosen.left_out.values()
    assert float(why.partition(" Mbit/s down")[0].split()[-1]) == pytest.approx(10, rel=0.01)
    *first, again, _ = [number for number, one in enumerate(rounds) if 3 in one.tokens]
    assert first == [0, 1]
    assert sum(one.seconds for one in rounds[2:again]) == pytest.approx(600, abs=10)
    assert all(min(one.shares.values()) > 0.9 for one in rounds[15:35])
    assert ratio(rounds[34].chosen.update) <= ratio("sparse256")


def test_a_slower_link_gets_a_sparser_codec_and_delays_nobody():
    usual, mixed = (Federation().run([HOME] * 3 + [last], 25)[-1] for last in (HOME, Machine(50, 4)))
    assert codecs(mixed)[:4] == codecs(usual)[:4]
    assert ratio(codecs(mixed)[4]) > ratio(codecs(mixed)[3])
    assert min(mixed.shares.values()) > 0.9


def test_a_faster_link_gets_a_finer_codec():
    *_, usual, fast = codecs(Federation().run([HOME] * 3 + [FAST], 20)[-1])
    assert (fast, ratio(usual) > 0) == ("int4", True)


def test_a_run_stays_with_updates_that_a_released_miner_reads_unless_it_is_an_exception():
    released = replace(HOME, released=True)
    assert Federation().run([HOME, released], 12)[-1].chosen.update == "int4"
    one = Federation().run([HOME] * 3 + [released], 20)[-1]
    assert (ratio(one.chosen.update) > 0, 3 in one.tokens) == (True, False)


@pytest.mark.slow
@pytest.mark.parametrize("up", [12, 17, 24, 34])
def test_noise_does_not_make_the_codecs_flap(up):
    rounds = Federation(noise=0.15).run([replace(HOME, up=up)] * 4, 120)[30:]
    for place in range(5):
        assert sum(codecs(one)[place] != codecs(other)[place] for one, other in pairwise(rounds)) <= 2
    assert fmean(share for one in rounds for share in one.shares.values()) > 0.9


def test_the_codecs_follow_links_that_change():
    federation, links = Federation(), (HOME, Machine(30, 8), HOME)
    first, slower, again = (federation.run([replace(each, speed=12_000)] * 4, 25)[-1] for each in links)
    assert sum(map(ratio, codecs(slower))) > max(sum(map(ratio, codecs(one))) for one in (first, again))
    assert min(slower.shares.values()) > 0.9


@pytest.mark.parametrize("machines", [[Machine(30, 8)] * 4, [HOME] * 16])
def test_miners_wait_rather_than_send_less_than_is_tolerable(machines):
    one = Federation().run(machines, 25)[-1]
    assert set(codecs(one)) == {"signs256", "sparse256"}
    assert sum(one.tokens.values()) > 1_000_000


def test_nothing_is_computed_ahead_if_that_would_gain_no_time():
    federation = Federation(optimizer=Optimizer(batch=8 * SEQ_LEN))
    rounds = federation.run([HOME] * 4, 6)
    assert ratio(rounds[-1].chosen.update) > 0
    assert not any(one.chosen.ahead for one in rounds)


@pytest.mark.parametrize("encoding", [0.03, 0.25, 0.45])
def test_miners_with_slow_hosts_and_a_slow_start_wait_for_nothing_else(encoding):
    federation = Federation(noise=0.05)
    federation.run([Machine(speed=40_000, encoding=6)] * 4, 5)
    rounds = federation.run([Machine(encoding=encoding)] * 4, 26)[12:]
    least = min(sum(one.tokens[i] for one in rounds) for i in range(4))
    assert (sum(one.seconds for one in rounds) - least / HOME.speed) / len(rounds) < encoding + 0.05


def test_the_first_round_is_short_on_a_slow_link():
    (first,) = Federation().run([Machine(up=2)] * 4, 1)
    assert first.seconds < 25


def test_a_small_model_computes_nothing_ahead():
    federation = Federation(model=Model(preset="nano"))
    rounds = federation.run([Machine(5.8, 1.16, speed=860)] * 4, 6)
    assert ratio(rounds[-1].chosen.update) > 0
    assert not any(one.chosen.ahead for one in rounds)


@pytest.mark.slow
@settings(max_examples=25, derandomize=True, deadline=None)
@given(down=st.floats(5, 100), up=st.floats(1, 20), round_trip=st.floats(0.04, 0.5))
def test_a_miner_gains_no_tokens_by_slowing_its_link(down, up, round_trip):
    rounds = Federation().run([HOME] * 3 + [Machine(down, up, round_trip)], 25)[10:]
    own, other = (sum(one.tokens.get(i, 0) for one in rounds) for i in (3, 0))
    assert own <= 1.01 * other
    assert max(ratio(name) for name in codecs(rounds[-1])[:4]) <= ratio("sparse256")


def test_a_miner_that_answers_at_once_makes_nobodys_codec_much_sparser():
    usual, junk = (Federation().run([HOME] * 3 + [last], 25)[-1] for last in (HOME, replace(FAST, speed=1e12)))
    assert sum(map(ratio, codecs(junk)[:2])) <= sum(map(ratio, codecs(usual)[:2])) + 1
    assert junk.tokens[3] <= sum(junk.tokens.values()) / 3


@pytest.mark.parametrize(
    ("settings", "version", "expected"),
    [
        ({}, DEFAULTS, ("int4", "int4")),
        ({"rounds": 100}, DEFAULTS, ("int4", "int4")),
        ({"codec": Codec(gradient="planned")}, DEFAULTS, ("planned", "int4")),
        ({}, 6, ("planned", "planned")),
        ({}, 3, ("planned", "planned")),
        ({}, 2, ("int4", "int4")),
        ({"codec": Codec(profile="lan")}, 3, ("int4", "int4")),
        ({"codec": Codec(gradient="int8")}, 3, ("int8", "int4")),
        ({"codec": Codec(gradient="planned")}, 3, ("planned", "int4")),
        ({"codec": Codec(state="bf16")}, 3, ("int4", "none")),
        ({"data": Data(windows=8)}, 3, ("int4", "int4")),
        ({"optimizer": Optimizer(local_steps=4)}, 3, ("int4", "int4")),
    ],
)
def test_codecs_are_planned_only_by_a_flag_or_in_a_run_that_began_with_them(settings, version, expected):
    config = resolve(ValidatorConfig(axons=REMOTE, **settings), version)
    assert (config.codec.gradient, config.codec.update) == expected
    assert resolve(config) == config


def test_a_miner_without_a_log_gets_an_order_that_audits_can_verify_and_delays_nobody():
    federation = Federation()
    federation.bounds = fair_orders(federation.config, [connected("0", HOME)])
    last = federation.run([HOME] * 4, 30)[-1]
    assert last.tokens[0] <= federation.bounds["0"][last.chosen.gradients["0"]] < last.tokens[1]
    assert min(last.shares[i] for i in (1, 2, 3)) >= 0.9


@pytest.mark.parametrize(("seconds", "wanted"), [(2.0, "coarse"), (4.0, "middle"), (20.0, "fine")])
def test_the_time_that_a_bound_leaves_goes_into_a_finer_codec(seconds, wanted):
    offer = Offer({"fine": 800, "middle": 200, "coarse": 100}, {}, 0, ahead=False)
    chosen = Transfers("int4", {"a": "coarse"}, seconds, times={"a": (0.5, 1.0)})
    workload = Workload(speeds={"a": Speed(paces=(0.001,))})
    bound = {"fine": 900, "middle": 300, "coarse": 100}
    assert with_finer_codecs(chosen, workload, {"a": offer}, {"a": bound}).gradients == {"a": wanted}


def test_codecs_are_planned_while_the_only_measured_download_is_unfinished():
    config = Federation().config
    offers = offers_of(config, [connected("near", FAST), connected("new", SLOW)])
    speeds = {"near": Speed(link=Link(ups=(8e-9,))), "new": Speed(link=Link(min_down=8e-7))}
    chosen = plan_transfers(config, Workload(speeds=speeds), offers, (10.0, 20.0))
    assert chosen.gradients.keys() == offers.keys()
