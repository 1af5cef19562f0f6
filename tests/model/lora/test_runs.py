"""Adapters take part in all that a run does."""

import pytest
from safetensors.torch import load_file
from transformers import AutoTokenizer

from fedgpt2.config import Lora, Model
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.initial_model import sized
from tests.model.families.chat_model import BEGIN, END, OVER, save_chat_model, write_conversations
from tests.model.families.test_runs import _quick_start, simulated, words  # noqa: F401
from tests.model.lora.bases import save_base

# ruff: noqa: F811  (the imported fixtures)

LORA = {"rank": 8}
STREAMING = {
    "emulate": {"speed": 400.0, "down": 500.0, "up": 100.0, "delay": 10.0, "pause": 0.1},
    "round": {"streaming": "on"},
    "optimizer": {"batch": 384, "lr": 0.001},
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_base(tmp_path_factory.mktemp("base"))


@pytest.mark.slow
def test_a_run_learns_and_is_resumed_only_with_its_own_adapters(simulated, base, tmp_path):
    run = {"dir": str(tmp_path / "run")}
    _, (first, *_) = simulated(base, lora=LORA, miners=2, rounds=2, run=run)
    result, later = simulated({}, miners=2, rounds=5, run=run)
    assert [record.round for record in later] == [3, 4, 5]
    assert result.final_val_loss < first.initial_val_loss - 0.2
    saved = load_file(max(tmp_path.glob("run/checkpoints/round-*/model.safetensors")))
    assert all("lora_" in name for name in saved)
    with pytest.raises(UsageError, match=r"--lora\.rank 8"):
        simulated(base, lora={"rank": 4}, miners=2, rounds=6, run=run)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "settings"),
    [
        ("log_half_windows", {"rounds": 6, "data": {"windows": 4}}),
        pytest.param("log_half_windows", {"tokens": 12_000, **STREAMING}, marks=pytest.mark.slow(ci=False)),
        pytest.param("half_windows", {"rounds": 16, "data": {"windows": 4}}, marks=pytest.mark.slow(ci=False)),
    ],
    ids=["log", "streaming", "trace"],
)
def test_honest_work_is_credited_and_half_of_it_at_most_half(simulated, base, attack, settings):
    result, rounds = simulated(base, lora=LORA, miners=3, byzantine=1, attack=attack, **settings)
    for miner in result.miners:
        answers = [each for record in rounds for each in record.miners if each.hotkey == miner.hotkey]
        credit = answers[-1].verified_tokens / sum(each.tokens for each in answers)
        assert credit <= 0.55 if miner.hostile else credit >= 0.99


@pytest.mark.slow(ci=False)
def test_the_aggregation_leaves_out_a_hostile_miner(simulated, base):
    result, _ = simulated(base, lora=LORA, miners=5, byzantine=1, attack="sign_flip", rounds=6, data={"windows": 4})
    assert max(each.hostile_share for each in result.rounds[3:]) < 0.05


@pytest.mark.slow
def test_the_tokens_of_the_template_and_those_without_a_row_are_trained(tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(save_chat_model(tmp_path))
    tokenizer.add_tokens([f"<new{i}>" for i in range(15)])  # the embedding has 13 spare rows
    tokenizer.save_pretrained(tmp_path)
    model = Model(init=str(tmp_path))
    assert sized(model, Lora(rank=4)).shape.lora.tokens == (END, BEGIN, OVER, 272, 273)
    assert sized(model, Lora(rank=4, embeddings="missing")).shape.lora.tokens == (272, 273)


@pytest.mark.slow(ci=False)
def test_a_model_learns_to_end_its_answers_with_a_token_that_it_has_never_seen(simulated, tmp_path):
    model = save_chat_model(tmp_path / "base")
    data = {"source": str(write_conversations(tmp_path / "chats.jsonl"))}
    losses = {}
    for embeddings in ("template", "missing"):
        result, _ = simulated(model, lora=LORA | {"embeddings": embeddings}, miners=1, rounds=30, data=data)
        losses[embeddings] = result.final_val_loss
    assert losses["template"] < losses["missing"] - 0.3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_base", "lora", "advice"),
    [
        (False, LORA, "--model.init"),
        (True, {"bits": 4}, "--lora.rank"),
        (True, {"rank": 33}, "width"),
        (True, {"rank": 4, "bits": 8}, "16 or 4"),
    ],
)
def test_wrong_settings_get_advice(simulated, base, has_base, lora, advice):
    with pytest.raises(UsageError, match=advice):
        simulated(base if has_base else {}, lora=lora, miners=1, rounds=1)
