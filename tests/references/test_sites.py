"""Three unequal sites against a plain loop on their pooled rows. The loop is told only which rows each step had."""

import re
from collections import defaultdict
from itertools import pairwise

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedgpt2
from fedgpt2.miner.site.answers import SiteCore
from tests.references import plain
from tests.support.platforms import needs_world
from tests.world.machines import play

pytestmark = needs_world

STEPS = 20
BATCH = 7 * plain.SEQ_LEN
WARMUP = 3 * BATCH
EXACT = {"codec.gradient": "fp32", "codec.state": "fp32", "codec.update": "none"}
PRECISE = {"gradient.precision": "fp32"}


def rows_of(site, count, answer):
    """Return questions that name their `site`, with the first half of the `answer`, or more of it."""
    half = len(answer) // 2
    return {f"{site}{number}": answer[: half + number % (half + 1)] for number in range(count)}


@pytest.fixture
def flags(flags):
    del flags["data.share"]
    batch = {"optimizer.batch": BATCH, "optimizer.first_batch": BATCH, "optimizer.warmup_tokens": WARMUP}
    return flags | batch | EXACT | PRECISE | {"data.sites": 3, "privacy.epsilon": "off", "data.seq_len": plain.SEQ_LEN}


@pytest.fixture
def steps(base, monkeypatch):
    """For each round, the questions of all rows on which any site has computed its gradient."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    questions = defaultdict(list)
    answer = SiteCore.answer

    def noted(core, order, work_id, weights, batch, *more, **named):
        if not order.is_question:
            questions[order.round] += re.findall(r"user\n(\w+)<", tokenizer.decode(batch.tokens.ravel().tolist()))
        return answer(core, order, work_id, weights, batch, *more, **named)

    monkeypatch.setattr(SiteCore, "answer", noted)
    return questions


def trained_by(sites, flags, folder):
    """Play a run in which each site trains on all of its rows, and the first is the host; return its directory."""
    files = [folder / f"{number}.jsonl" for number in range(len(sites))]
    for file, rows in zip(files, sites, strict=True):
        plain.save_conversations(file, rows)
    own = PRECISE | {"privacy.epsilon": "off", "data.held_out": "off", "data.cache": flags["data.cache"]}

    async def scene(world):
        host = world.machine("host", 1e4, link=100)
        host.train(flags | {"data.source": str(files[0]), "data.held_out": "off"})
        for file in files[1:]:
            world.machine(file.stem, 1e4, link=100).join(host, own | {"data.own": str(file)})
        await host.wait(300)
        assert not host.runs, "the run does not end"
        return host.folder

    return play(scene, folder, log=print)


# The last site has the fewest sequences, but most targets in each.
UNEQUAL = [rows_of("a", 100, "Yes!"), rows_of("b", 40, "No, it is not"), rows_of("c", 11, "0123456789" * 3 + "abcdef")]


def assert_equals_plain_loop(found, model, steps, base):
    """Train `model` in a plain loop, and compare it with the model `found`."""
    tokenizer = AutoTokenizer.from_pretrained(base)
    pooled = {asked: said for rows in UNEQUAL for asked, said in rows.items()}
    start = plain.vector_of(model)
    trainer = plain.Trainer(model)
    assert sorted(steps) == list(range(1, STEPS + 1))
    for step, questions in sorted(steps.items()):
        assert {asked[0] for asked in questions} >= {"a", "b"}
        lr = plain.scheduled_rate((step - 1) * BATCH, BATCH, warmup=WARMUP, total=STEPS * BATCH)
        # A step at the end of an epoch can have a row twice.
        parts = [plain.conversation_loss(model, tokenizer, {asked: pooled[asked]}) for asked in questions]
        targets = [len(tokenizer.encode(f"{pooled[asked]}<|im_end|>\n")) for asked in questions]
        trainer.step(sum(loss * count for loss, count in zip(parts, targets, strict=True)) / sum(targets), lr)
    expected = plain.vector_of(model)
    torch.testing.assert_close(plain.vector_of(found), expected, rtol=0, atol=1e-4)  # the weights move by up to 0.1
    assert plain.deviation(plain.vector_of(found), expected, start) < 1e-4


def test_sites_are_a_plain_loop_on_their_pooled_rows(flags, steps, base, tmp_path):
    run = trained_by(UNEQUAL, flags | {"tokens": STEPS * BATCH}, tmp_path)
    found = AutoModelForCausalLM.from_pretrained(fedgpt2.export(run, tmp_path / "out"))
    assert_equals_plain_loop(found, AutoModelForCausalLM.from_pretrained(base), steps, base)


@pytest.mark.usefixtures("in_fp32")
def test_sites_with_lora_are_a_plain_loop_with_peft(flags, steps, base, tmp_path):
    layers = LoraConfig(r=4, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), layers)
    model.save_pretrained(tmp_path / "adapter")

    lora = {"model.init": str(tmp_path / "adapter"), "lora.rank": 4, "lora.embeddings": "missing", "base.share": True}
    run = trained_by(UNEQUAL, flags | lora | {"tokens": STEPS * BATCH}, tmp_path)
    out = fedgpt2.export(run, tmp_path / "out", adapter=True)
    found = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), out.path, is_trainable=True)
    assert_equals_plain_loop(found, model, steps, base)


@pytest.mark.slow
def test_an_epoch_has_each_row_once_also_of_a_site_with_a_hundredth_of_them(flags, steps, tmp_path):
    answer = "0123456789" * 3  # so that each row needs a sequence of its own
    sites = [rows_of("a", 120, answer), rows_of("b", 177, answer), rows_of("c", 3, answer)]
    batch = 30 * plain.SEQ_LEN
    trained_by(sites, flags | {"epochs": 2, "optimizer.batch": batch, "optimizer.first_batch": batch}, tmp_path)

    for site, rows in zip("abc", sites, strict=True):
        used = [asked for step in sorted(steps) for asked in steps[step] if asked[0] == site]
        first, second = used[: len(rows)], used[len(rows) :]
        assert sorted(first) == sorted(second) == sorted(rows)
        assert first != second or site == "c"
    of_smallest = [step for step in sorted(steps) for asked in steps[step] if asked[0] == "c"]
    assert {later - earlier for earlier, later in pairwise(of_smallest)} <= {3, 4}  # each hundredth sequence
