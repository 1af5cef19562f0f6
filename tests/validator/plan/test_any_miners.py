"""Whatever the miners of a run announce, and however fast they are, each round gets a plan."""

import random
from dataclasses import dataclass

import pytest

from fedgpt2.config import Axons, Codec, Data, Model, Optimizer, Ranking, Round, ValidatorConfig
from fedgpt2.config.conditions import downloads_outlast_rounds, may_stream
from fedgpt2.config.defaults import resolve
from fedgpt2.network.link.connected_miner import ConnectedMiner, Substitutes
from fedgpt2.validator.audit.trace_statistics import fair_orders
from fedgpt2.validator.plan.candidates import Group
from fedgpt2.validator.plan.cannot_stream import may_wait, reasons_to_wait, verified_work
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.lineup import time_outside
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.plan.roster import Known, select
from fedgpt2.validator.plan.round_plan import Request, plan_for
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.table import Table
from tests.support.records import miner_record, round_record

SEQ_LEN = 16
ROUNDS = 24
BODY = 50_000  # bytes of each transfer
CODECS = {
    "default": Codec(),
    "complete weights": Codec(state="bf16", gradient="bf16"),
}


@dataclass(frozen=True)
class Machine:
    miner: ConnectedMiner
    speed: float  # tokens a second
    link: float  # bytes a second
    rounds: range  # in which it is connected

    def answer(self, slot, tokens):
        transfer = BODY / self.link
        committed = transfer + tokens / self.speed
        times = {"round_trip": 0.01, "sent": transfer, "committed": committed, "seconds": committed + transfer}
        return miner_record(self.miner.hotkey, slot=slot, tokens=tokens, bytes_down=BODY, bytes_up=BODY, **times)


def machine(number, draw):
    """A miner with any mix of abilities. One that lacks the memory for streaming does not announce it."""

    def mostly():
        return draw.random() < 0.7

    is_local = draw.random() < 0.15
    miner = ConnectedMiner(
        f"miner{number}",
        f"axon{number}",
        substitutes=Substitutes() if mostly() else Substitutes(draw.choice([None, "fp32"]), "bf16"),
        computes_ahead=mostly(),
        writes_log=mostly(),
        streams=mostly(),
        duplex=mostly(),
        loopback=is_local,
        own=is_local and mostly(),
    )
    first = 1 if number == 0 or mostly() else draw.randrange(2, ROUNDS)
    last = ROUNDS if number == 0 or mostly() else draw.randrange(first, ROUNDS)
    link = 1e9 if is_local else 10 ** draw.uniform(3, 7)
    return Machine(miner, 10 ** draw.uniform(1, 4), link, range(first, last + 1))


def settings(preset, codec, draw):
    return resolve(
        ValidatorConfig(
            model=Model(preset=preset),
            data=Data(source="sample", max_slots=8, seq_len=SEQ_LEN),
            axons=Axons(addresses=("miner.invalid:8091",)),
            optimizer=Optimizer(batch=1024),
            codec=codec,
            round=draw.choice([Round(), Round(streaming="planned"), Round(streaming="on")]),
            tokens=draw.choice([10**5, 10**7]),
        )
    )


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("seed", range(25))
def test_any_mix_of_miners_gets_a_plan(corpus, preset, codec, seed):
    draw = random.Random(seed)  # noqa: S311
    config = settings(preset, CODECS[codec], draw)
    machines = {f"miner{number}": machine(number, draw) for number in range(draw.randint(1, 8))}
    adapts = may_stream(config)
    outlast = downloads_outlast_rounds(config)
    membership = Membership(
        Rules(config.round.deadline, config.codec.sends_updates, downloads_outlast=outlast, adapts=adapts)
    )
    workload = Workload()
    gain = GainMeter()
    outside = {}
    for number in range(1, ROUNDS + 1):
        connected = {hotkey: each.miner for hotkey, each in machines.items() if number in each.rounds}
        own = {hotkey for hotkey, miner in connected.items() if miner.own}
        roster = select(config, [*connected], number, Known(membership, own=own))
        miners = [connected[hotkey] for hotkey in roster.slots]
        unable = reasons_to_wait(miners, audited=True)
        work = verified_work(Ranking(rule="off"), Table(), membership)
        waiting = unable if may_wait(miners, unable, membership, work, min_miners=1) else ()
        request = Request(
            number,
            group=Group(miners, roster, membership, gain, may_wait=waiting, outside=outside) if adapts else None,
            bounds=fair_orders(config, miners),
            audited=True,
        )
        plan = plan_for(config, workload, Supply(corpus, roster.slots, dealt_to=connected), request)

        working = [miner for miner in miners if plan.windows[miner.hotkey]]
        assert plan.windows.keys() == roster.slots.keys()
        assert working
        assert not plan.record.left_out.keys() & {miner.hotkey for miner in working}
        assert not plan.record.streaming or all(miner.streams and miner.writes_log for miner in working)

        answers = [
            machines[miner.hotkey].answer(roster.slots[miner.hotkey], plan.windows[miner.hotkey] * SEQ_LEN)
            for miner in working
        ]
        record = round_record(number, answers, plan=plan.record)
        seconds = max(answer.seconds for answer in answers)
        membership.add(record, seconds)
        workload.add_round(record)
        gain.add(record, workload, has_newcomers=membership.has_newcomers)
        outside = time_outside(outside, plan.outside, seconds)
        if plan.record.limit == "end":
            break
