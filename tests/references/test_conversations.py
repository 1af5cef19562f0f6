"""Fine-tuning on conversations. Each step has all of them, so the reference needs neither their order nor packing."""

import math

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer

import fedgpt2
from fedgpt2.data.corpus import Corpus
from tests.references import plain
from tests.support.platforms import needs_world
from tests.world.machines import play

pytestmark = needs_world

STEPS = 12
BATCH = len(plain.CONVERSATIONS) // 2 * plain.SEQ_LEN
WARMUP = 3 * BATCH


@pytest.fixture
def flags(flags, tmp_path):
    folder = tmp_path / "data"
    folder.mkdir()
    plain.save_conversations(folder / "train.jsonl", plain.CONVERSATIONS)
    plain.save_conversations(folder / "validation.jsonl", {"Well?": "Yes"})
    data = {"data.source": str(folder), "data.seq_len": plain.SEQ_LEN, "tokens": STEPS * BATCH}
    return flags | data | {"optimizer.batch": BATCH, "optimizer.first_batch": BATCH, "optimizer.warmup_tokens": WARMUP}


@pytest.fixture
def reference(base, monkeypatch):
    """Trains a model after the product's run, and returns its weights before and after, or their running average.

    The product keeps one conversation for the loss gate, so the reference looks at which ones it has read.
    """
    tokenizer = AutoTokenizer.from_pretrained(base)
    read = []
    sequences = Corpus.sequences

    def noted(*arguments):
        batch = sequences(*arguments)
        read.extend(tokenizer.decode(row) for row in batch.tokens.tolist())
        return batch

    def trained(model, *, decays=True):
        conversations = {key: said for key, said in plain.CONVERSATIONS.items() if f"user\n{key}<" in "".join(read)}
        assert len(conversations) == len(plain.CONVERSATIONS) - 1
        start = plain.vector_of(model)
        trainer = plain.Trainer(model)
        average = start
        for step in range(1, STEPS + 1):
            total = STEPS * BATCH if decays else math.inf
            lr = plain.scheduled_rate((step - 1) * BATCH, BATCH, warmup=WARMUP, total=total)
            trainer.step(plain.conversation_loss(model, tokenizer, conversations), lr)
            average = torch.lerp(plain.vector_of(model), average, (1 - 1 / step) ** 8)
        return start, plain.vector_of(model) if decays else average

    monkeypatch.setattr(Corpus, "sequences", noted)
    return trained


async def lead(host, start, *, is_interrupted):
    """Run the program that `start` starts to its end, with a Ctrl-C on the way if `is_interrupted`."""
    start()
    if is_interrupted:
        assert await host.until(lambda: len(host.records) >= 2)
        await host.end()
        assert sum(record.tokens for record in host.records) < STEPS * BATCH
        start()
    await host.wait(10 * STEPS)
    assert not host.runs, "the run does not end"
    return host.folder


def trained_alone(flags, folder, *, is_interrupted=False):
    async def scene(world):
        host = world.machine("host", BATCH / 2)
        given = flags | {"gradient.precision": "fp32"}
        return await lead(host, lambda: host.train(given), is_interrupted=is_interrupted)

    return play(scene, folder, log=print)


def deviation_of(run, reference, base, out, **options):
    start, expected = reference(AutoModelForCausalLM.from_pretrained(base), **options)
    found = AutoModelForCausalLM.from_pretrained(fedgpt2.export(run, out))
    return plain.deviation(plain.vector_of(found), expected, start)


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["whole", "resumed"])
def test_train_is_a_plain_loop(flags, reference, base, tmp_path, is_interrupted):
    run = trained_alone(flags, tmp_path, is_interrupted=is_interrupted)
    assert deviation_of(run, reference, base, tmp_path / "out") < 1e-3


def test_with_a_constant_rate_the_export_is_the_average_of_its_steps(flags, reference, base, tmp_path):
    run = trained_alone(flags | {"optimizer.min_lr_factor": 1.0}, tmp_path, is_interrupted=True)
    assert deviation_of(run, reference, base, tmp_path / "out", decays=False) < 1e-3


def test_train_with_lora_is_a_plain_loop_with_peft(flags, reference, base, tmp_path):
    layers = LoraConfig(r=4, lora_alpha=32, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    with torch.random.fork_rng():
        torch.manual_seed(0)
        model = get_peft_model(AutoModelForCausalLM.from_pretrained(base), layers)
    model.save_pretrained(tmp_path / "adapter")

    lora = {"model.init": str(tmp_path / "adapter"), "lora.rank": 4, "lora.embeddings": "missing"}
    out = fedgpt2.export(trained_alone(flags | lora, tmp_path), tmp_path / "out", adapter=True)
    found = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(base), out.path, is_trainable=True)
    start, expected = reference(model)
    assert plain.deviation(plain.vector_of(found), expected, start) < 0.1  # some CPUs compute a base in bf16


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["whole", "resumed"])
def test_rounds_with_gradients_are_one_big_batch(flags, reference, base, tmp_path, is_interrupted):
    """The three miners have one sequence each, with unequal numbers of targets."""
    rounds = {"validator.invite": True, "round.min_miners": 3, "data.windows": 1}
    exact = {"aggregation.rule": "mean", "aggregation.gate": False, "codec.gradient": "fp32", "codec.state": "fp32"}

    async def scene(world):
        validator = world.machine("validator", 1e4, link=100)
        for number in range(3):
            world.machine(f"miner{number}", plain.SEQ_LEN, link=100).join(validator, {"gradient.precision": "fp32"})
        return await lead(validator, lambda: validator.validate(flags | rounds | exact), is_interrupted=is_interrupted)

    run = play(scene, tmp_path, log=print)
    assert deviation_of(run, reference, base, tmp_path / "out") < 1e-3
