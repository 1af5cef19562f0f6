"""Learning rate, evaluations and the end of a run, and the defaults from which they follow."""

import copy
from dataclasses import asdict, replace
from itertools import pairwise

import msgspec
import pytest

from fedgpt2.cli.parsing import parse
from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import UsageError
from fedgpt2.validator.plan.schedule import (
    Position,
    affordable_sequences,
    evaluation_due,
    is_over,
    learning_rate,
    round_tokens,
    streaming_rate,
)

BATCH = 1 << 19


def flags(line):
    return resolve(parse(ValidatorConfig(), line.split(), prog="validator"))


def positions(batch, rounds):
    return [Position(number, (number - 1) * batch, batch) for number in range(1, rounds + 1)]


@pytest.mark.parametrize(("text", "tokens"), [("2.5B", 2_500_000_000), ("500k", 500_000), ("10m", 10**7), ("7", 7)])
def test_tokens_may_have_a_suffix(text, tokens, tmp_path):
    (tmp_path / "run.toml").write_text(f'tokens = "{text}"')
    assert flags(f"--tokens {text}").tokens == flags(f"--config {tmp_path / 'run.toml'}").tokens == tokens


@pytest.mark.parametrize("text", ["2.5", "2,5B", "B", "1.0001k", "2.5GB", "1e9"])
def test_other_numbers_of_tokens_are_refused_with_an_example(text):
    with pytest.raises(UsageError, match=r"2\.5B"):
        flags(f"--tokens {text}")


def test_small_follows_the_published_recipes():
    muon, adamw = flags(""), flags("--optimizer.name adamw")
    assert (muon.optimizer.momentum, muon.optimizer.beta2, muon.optimizer.batch) == (0.95, 0.95, 2 * BATCH)
    assert (adamw.optimizer.momentum, adamw.optimizer.warmup_tokens) == (0.9, 700 * BATCH)
    late = Position(5000, 10**9, BATCH)
    assert [learning_rate(each, late) for each in (muon, adamw)] == pytest.approx([3.6e-3, 6e-4])
    assert learning_rate(muon, replace(late, tokens=BATCH // 4)) == pytest.approx(1.8e-3)
    assert learning_rate(muon, replace(late, tokens=2 * BATCH)) == pytest.approx(3.6e-3)


@pytest.mark.parametrize(
    ("line", "state", "gradient"),
    [
        ("", "bf16", "bf16"),
        ("--model.init gpt2", "fp32", "bf16"),
        ("--codec.profile lan", "fp32", "int4"),
        ("--model.preset nano", "fp32", "fp32"),
        ("--codec.state fp32 --codec.gradient fp32", "fp32", "fp32"),
    ],
)
def test_sixteen_bits_are_sent_where_that_loses_nothing(line, state, gradient):
    assert (flags(line).codec.state, flags(line).codec.gradient) == (state, gradient)


def test_a_given_value_stays_even_if_it_equals_the_plain_default():
    config = flags("--data.windows 8 --optimizer.momentum 0.8 --optimizer.warmup 10 --checkpoint.every 1 --tokens 1B")
    assert (config.data.windows, config.optimizer.momentum, config.checkpoint.every) == (8, 0.8, 1)
    assert (config.optimizer.warmup, config.optimizer.warmup_tokens) == (10, 0)
    assert resolve(ValidatorConfig(optimizer=Optimizer(momentum=0.8))).optimizer.momentum == 0.8


def test_the_word_auto_leaves_a_setting_to_the_run(tmp_path):
    (tmp_path / "run.toml").write_text('[data]\nwindows = "auto"')
    assert flags("--data.windows auto --codec.state auto") == flags(f"--config {tmp_path / 'run.toml'}") == flags("")


def test_copies_of_settings_keep_their_meaning_and_encode_like_plain_values():
    assert resolve(copy.deepcopy(ValidatorConfig())) == resolve(ValidatorConfig())
    assert msgspec.json.decode(msgspec.json.encode(asdict(ValidatorConfig())))["data"]["windows"] == 8


def test_small_models_get_the_whitened_optimizer_with_planned_orders():
    names = [flags(f"--model.preset nano {more}").optimizer.name for more in ("", "--data.windows 8", "--model.init x")]
    assert names == ["muon_whitened", "muon", "adamw"]


def test_the_rate_follows_tokens_however_many_rounds_they_take():
    config = flags("--tokens 2.5B --optimizer.decay cosine")
    for before in (2 * 10**6, 10**8, 2 * 10**9):
        at = Position(3, before, BATCH)
        assert learning_rate(config, at) == learning_rate(config, replace(at, round=5))
    rates = [learning_rate(config, at) for at in positions(BATCH, 4769)]
    assert rates[:10] == pytest.approx([3.6e-4 * step for step in range(1, 11)])
    assert all(later <= earlier for earlier, later in pairwise(rates[9:]))
    assert rates[-1] == pytest.approx(3.6e-4, rel=1e-3)


@pytest.mark.parametrize("given", ["", "--model.init x", "--model.preset nano"])
def test_one_machine_has_the_rates_of_a_group(given):
    config = flags(f"--tokens 2.5B {given}")
    rounds = [Position(100, before, BATCH) for before in range(10**8, 25 * 10**8, 10**8)]
    rates = [learning_rate(config, at) for at in rounds]
    assert rates == [streaming_rate(config, at, steps=1, miners=1) for at in rounds]
    assert rates[0] == rates[10] > rates[-1]


@pytest.mark.parametrize("given", ["--optimizer.lr 0.001", "--followers.port 9000", "--data.windows 4"])
def test_a_typed_rate_followers_and_fixed_orders_keep_the_cosine(given):
    assert flags(given).optimizer.decay == "cosine"


def test_with_small_batches_the_warm_up_ends_after_twenty_rounds():
    rates = [learning_rate(flags(""), at) for at in positions(8192, 21)]
    assert rates[18] < rates[19] == rates[20]


def test_settings_in_rounds_count_rounds_whatever_the_tokens():
    config = flags("--optimizer.lr 1 --optimizer.warmup 4 --optimizer.horizon 20 --tokens 1B")
    rates = [learning_rate(config, Position(number, 10**12, 5)) for number in (1, 4, 13, 21)]
    assert rates == pytest.approx([0.25, 1.0, 0.55, 0.1])


def test_evaluations_follow_tokens():
    config = flags("")

    def evaluated(batch):
        return [at.after for at in positions(batch, 2**26 // batch) if evaluation_due(config, at)]

    assert evaluated(BATCH) == [BATCH, 1 << 20, 1 << 22] + [i << 24 for i in range(1, 5)]
    assert evaluated(BATCH // 8)[2:] == evaluated(BATCH)[1:]


def test_the_first_limit_ends_a_run_with_an_evaluation():
    config = flags("--tokens 10M --rounds 50 --run.eval_every 1000")
    for batch, last in ((BATCH, 20), (8192, 50)):
        assert next(at.round for at in positions(batch, 100) if is_over(config, at)) == last
        assert next(at.round for at in positions(batch, 100) if evaluation_due(config, at)) == last


def test_fine_tuning_begins_with_small_steps_of_adamw():
    config = flags("--model.init x")
    assert (config.optimizer.name, config.data.seq_len) == ("adamw", 0)
    assert [round_tokens(config, before) for before in (0, 102_400, 10**8)] == [1024, 2048, 32768]
    assert flags("--model.init x --device cpu").data.seq_len == 128
    assert resolve(config) == config


def test_what_is_given_for_fine_tuning_keeps_its_meaning():
    config = flags("--model.init x --device cpu --optimizer.batch 8192 --optimizer.lr 1e-5 --data.seq_len 0")
    assert (round_tokens(config, 0), config.data.seq_len) == (4096, 0)
    assert learning_rate(config, Position(50, 10**6, 8192)) == 1e-5
    assert flags("--model.init x --device cpu --data.windows 8").data.seq_len == 0


@pytest.mark.parametrize("machines", [2, 3, 4])
def test_a_group_is_evaluated_at_the_times_of_one_machine_until_the_text_repeats(machines):
    config = flags("--model.init x --run.patience 3")
    rounds = [*positions(machines * 1000, 2000)]
    epoch = rounds[999].after + 1
    alone = [at.round for at in positions(1000, 1000) if evaluation_due(config, at, epoch)]
    later = [at.round for at in rounds[1000:] if evaluation_due(config, at, epoch)]
    assert alone
    assert later
    first, *further = [at.round for at in rounds if evaluation_due(config, at, epoch, machines)]
    assert first <= alone[0]
    assert further == alone[1:] + later


def test_costly_evaluations_come_once_early_and_then_once_an_epoch():
    config = flags("--model.init x --run.patience 3")
    evaluated = [at.after // 1024 for at in positions(1024, 200) if evaluation_due(config, at, first_pass=100_000)]
    assert evaluated == [25, 98, 196]  # sixteen long sequences are worth no more


@pytest.mark.parametrize("epoch", [200_000, 1_000_000])
@pytest.mark.parametrize("epochs", [3, 10])
def test_validation_costs_about_a_twentieth_of_the_training(epoch, epochs):
    line = f"--model.init x --run.patience 3 --data.seq_len 128 --tokens {epochs * epoch}"
    sequences = affordable_sequences(flags(line), epoch)
    config = flags(f"{line} --run.eval_windows {sequences}")
    evaluations = 1 + sum(evaluation_due(config, at, epoch) for at in positions(10_000, epochs * epoch // 10_000))
    assert 0.02 < evaluations * sequences * 128 / 3 / config.tokens < 0.06


@pytest.mark.slow
def test_with_patience_a_small_text_is_evaluated_in_every_pass():
    config = flags("--model.init x --run.patience 3")
    evaluated = [at.after // 1024 for at in positions(1024, 8192) if evaluation_due(config, at)]
    assert evaluated[:13] == [1, 4, 8, 12, 16, 20, 24, 28, 32, 40, 48, 56, 64]
    assert evaluated[-2:] == [8192 - 512, 8192]
