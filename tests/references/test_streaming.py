"""Streaming local steps on a fixed plan, with the real validator and two unequal miners."""

from dataclasses import replace

import pytest
import torch
from transformers import AutoModelForCausalLM

import fedgpt2
from fedgpt2.protocol.round_record import PlanRecord, StreamRecord
from fedgpt2.validator.plan.gradient_orders import Plan
from tests.references import diloco, plain
from tests.support.platforms import needs_world
from tests.world.machines import play

pytestmark = needs_world

ROUNDS = 9
SEQ_LEN = 16
ORDERS = (2, 4)  # sequences
TOKENS = sum(ORDERS) * SEQ_LEN  # of a round
WARMUP = 2 * TOKENS


class FixedPlanner:
    """Replaces `plan_for`, and keeps the corpus."""

    def __init__(self, settings, *, works_ahead):
        self._settings = settings
        self._works_ahead = works_ahead

    def __call__(self, _config, _workload, supply, request):
        self.corpus = supply.corpus
        number = request.number
        settings = self._settings
        windows = dict(zip(supply.slots, ORDERS, strict=True))
        fragments = settings.fragments if number < ROUNDS else 1
        stream = StreamRecord(
            fragment=(number - 1) % fragments,
            fragments=fragments,
            answer_bits=settings.bits,
            update_bits=settings.bits,
            steps=settings.steps,
            next_steps=settings.steps,
            next_tokens={hotkey: count * SEQ_LEN for hotkey, count in windows.items() if self._works_ahead},
            momentum=settings.outer_momentum,
            seconds=60.0,
        )
        return Plan(windows, PlanRecord(limit="fixed", streaming=stream))


@pytest.mark.parametrize(
    ("bits", "works_ahead", "proof"),
    [
        (1, False, "cheap"),
        (2, False, "cheap"),
        (4, False, "cheap"),
        (4, True, "cheap"),
        (2, False, "exact"),
        (4, True, "exact"),
    ],
)
def test_it_is_streaming_diloco(flags, base, words, tmp_path, monkeypatch, bits, works_ahead, proof):
    settings = diloco.Settings(bits, proof=proof)
    planner = FixedPlanner(settings, works_ahead=works_ahead)
    monkeypatch.setattr("fedgpt2.validator.round_planner.plan_for", planner)
    data = {"data.source": str(words), "data.seq_len": SEQ_LEN, "tokens": ROUNDS * TOKENS}
    group = {"validator.invite": True, "round.min_miners": 2, "aggregation.rule": "mean", "aggregation.gate": False}
    group |= {"ranking.proof": proof}

    async def scene(world):
        validator = world.machine("validator", 1e6)
        validator.validate(flags | data | group | {"optimizer.warmup_tokens": WARMUP})
        for number in range(2):  # they are fast enough to finish the next order while a transfer goes on
            world.machine(f"miner{number}", 1e6).join(validator, {"gradient.precision": "fp32"})
        assert await validator.until(lambda: len(validator.records) == ROUNDS)
        orders = [[record.deal.orders[miner.slot] for miner in record.miners] for record in validator.records]
        texts = [[planner.corpus.sequences(ranges).tokens for ranges in each] for each in orders]
        await validator.wait()
        return validator.folder, texts

    run, texts = play(scene, tmp_path, log=print)
    rounds = []
    for index, orders in enumerate(texts):
        lr = diloco.scheduled_rate(index * TOKENS, TOKENS // settings.steps, warmup=WARMUP, total=ROUNDS * TOKENS)
        rounds.append((lr, [torch.tensor(order).long() for order in orders]))
    model = AutoModelForCausalLM.from_pretrained(base)
    expected = diloco.train(model, settings, rounds, works_ahead=works_ahead)
    found = AutoModelForCausalLM.from_pretrained(fedgpt2.export(run, tmp_path / "out"))
    start = plain.vector_of(model)
    deviation = plain.deviation(plain.vector_of(found), expected, start)
    assert deviation < 0.05  # some values lie at the edge between two levels
    if proof == "exact":  # the bound above alone would not tell the two apart
        unrounded = diloco.train(model, replace(settings, proof="cheap"), rounds, works_ahead=works_ahead)
        assert deviation < 0.7 * plain.deviation(plain.vector_of(found), unrounded, start)
