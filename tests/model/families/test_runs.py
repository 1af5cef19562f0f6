"""Each family takes part in all that a run does."""

import shutil

import numpy as np
import pytest
import torch
from transformers import AutoTokenizer, pipeline

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.config.flags import replace_values
from fedgpt2.model.pretrained.initial_model import sized
from tests.model.families.models import copy_of, in_transformers, save_model, save_tokenizer
from tests.validator.followers.stage import SMALL, VALIDATORS, follower, leader, models_of, settings


class Records(fedgpt2.Observer):
    def __init__(self):
        self.rounds = []

    def round_done(self, record):
        self.rounds.append(record)


@pytest.fixture(autouse=True)
def _quick_start(monkeypatch, short_samples):
    monkeypatch.setattr("fedgpt2.validator.run_summary._SMALL_PAGES", 0)  # no simple models of the text


@pytest.fixture(scope="module")
def words(words, tmp_path_factory):
    """A sixth of the usual text, since each byte is a token here."""
    file = tmp_path_factory.mktemp("text") / "words.txt"
    file.write_text(words.read_text()[:100_000])
    return file


@pytest.fixture
def simulated(words):
    def run(model, *, data=(), run=(), optimizer=(), **more):
        records = Records()
        result = fedgpt2.run_simulation(
            observer=records,
            model=model if isinstance(model, dict) else {"init": str(model)},
            data={"source": str(words), "cache": str(words.parent), "max_slots": 5, **dict(data)},
            gradient={"precision": "fp32"},
            optimizer={"lr": 0.01, **dict(optimizer)},
            run={"threads": 1, "eval_windows": 4, **dict(run)},
            **more,
        )
        return result, records.rounds

    return run


@pytest.mark.slow
def test_a_run_learns_is_resumed_and_its_export_works_in_transformers(simulated, some_folder, words, tmp_path):
    run, export = str(tmp_path / "run"), tmp_path / "export"
    _, (first, *_) = simulated(some_folder, miners=2, rounds=3, run={"dir": run})
    result, later = simulated(some_folder, miners=2, rounds=6, run={"dir": run})
    assert [record.round for record in later] == [4, 5, 6]
    assert result.final_val_loss < first.initial_val_loss - 0.5
    fedgpt2.export(run, export)
    ours, theirs = open_any(run), in_transformers(export)
    tokens = torch.tensor([AutoTokenizer.from_pretrained(export).encode("tan kela 12")])
    assert tokens[0].tolist() == ours.tokenizer.encode("tan kela 12").tolist()
    torch.testing.assert_close(ours.network.logits(ours.network(tokens)), theirs(tokens).logits)
    assert type(theirs).__name__ in (export / "README.md").read_text()
    assert len(pipeline("text-generation", str(export))("tan", do_sample=False)[0]["generated_text"]) > len("tan")
    assert fedgpt2.sample(run, "tan", tokens=40) == fedgpt2.sample(export, "tan", tokens=40)
    before, after = (fedgpt2.evaluate(model, str(words), windows=4).loss for model in (some_folder, run))
    assert after < before - 0.5


@pytest.mark.slow(ci=False)
def test_streaming_learns_from_random_weights(simulated, some_folder):
    result, rounds = simulated(
        {"config": str(some_folder / "config.json")},
        miners=2,
        tokens=2000,
        emulate={"speed": 400.0, "down": 500.0, "up": 100.0, "delay": 10.0, "pause": 0.1},
        round={"streaming": "on"},
        optimizer={"batch": 256, "lr": 0.03},
    )
    assert rounds[0].initial_val_loss == pytest.approx(np.log(open_any(some_folder).network.shape.vocab_size), abs=0.1)
    assert rounds[-1].plan.streaming
    assert result.final_val_loss < rounds[0].initial_val_loss - 0.5


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "rounds"),
    [
        ("log_half_windows", 6),
        pytest.param("half_windows", 16, marks=pytest.mark.slow(ci=False)),
    ],  # traces need more evidence
)
def test_half_of_the_work_earns_at_most_half(simulated, some_folder, attack, rounds):
    result, _ = simulated(some_folder, miners=3, byzantine=1, attack=attack, rounds=rounds, data={"windows": 4})
    (lazy,) = (miner.pay for miner in result.miners if miner.hostile)
    honest = [miner.pay for miner in result.miners if not miner.hostile]
    assert honest[0] == pytest.approx(honest[1], rel=0.05)
    assert lazy <= 0.55 * min(honest)


@pytest.mark.slow(ci=False)
def test_the_aggregation_leaves_out_a_hostile_miner(simulated, some_folder):
    result, rounds = simulated(some_folder, miners=5, byzantine=1, attack="sign_flip", rounds=6, data={"windows": 4})
    assert np.mean([each.hostile_share for each in result.rounds[2:]]) < 0.05
    assert result.final_val_loss < rounds[0].initial_val_loss - 0.5


@pytest.mark.slow
@pytest.mark.parametrize("origin", [pytest.param("init", marks=pytest.mark.slow(ci=False)), "config"])
async def test_a_follower_without_the_models_files_follows_and_leads_on(some_folder, origin, words, tmp_path):
    files = copy_of(some_folder, tmp_path)
    text = {"data.source": str(words), "data.cache": str(words.parent)}
    config = replace_values(settings(tmp_path / "a", **SMALL | text), {"model": sized(Model(**{origin: str(files)}))})
    async with leader(config) as first:
        shutil.rmtree(files)
        async with follower(settings(tmp_path / "b", **text), first.address) as second:
            last = await first.rounds(2, second)
            followed = await second.end()
    assert (followed.round, followed.reports) == (2, [])
    assert models_of(tmp_path / "b") == models_of(tmp_path / "a")
    assert sized(followed.config.model).shape == config.model.shape
    async with leader(followed.config, signer=VALIDATORS[1], term=1) as successor:
        record = await successor.rounds(1)
    assert (record.parent, record.applied) == (last.model, True)


@pytest.mark.slow
def test_a_configuration_alone_trains_with_a_vocabulary_of_the_text(simulated, saved, tmp_path):
    model = {"config": str(shutil.copy(saved("llama") / "config.json", tmp_path / "mine.json"))}
    simulated(model, miners=1, rounds=1, run={"dir": str(tmp_path / "run")})
    found = open_any(tmp_path / "run")
    assert (found.network.shape.architecture, found.tokenizer.size) == ("llama", 272)


@pytest.mark.slow(ci=False)
def test_a_long_context_is_used_only_if_asked_for(simulated, words, tmp_path):
    folder = save_model(tmp_path, "untied", max_position_embeddings=131_072)
    for data, tokens in [({}, 1024), ({"seq_len": 1100}, 1100)]:
        _, (record,) = simulated(folder, miners=1, rounds=1, data={"windows": 1, **data}, run={"eval_windows": 1})
        assert record.tokens == tokens
    assert fedgpt2.evaluate(folder, str(words), windows=1).seq_len == 1024


@pytest.mark.slow
def test_a_sample_begins_with_the_models_own_first_token(saved, tmp_path):
    folder = copy_of(saved("untied"), tmp_path)
    save_tokenizer(folder, bos_token="<s>")  # noqa: S106
    tokenizer = AutoTokenizer.from_pretrained(folder)
    tokens = in_transformers(folder).generate(torch.tensor([[tokenizer.bos_token_id]]), max_new_tokens=8)
    expected = open_any(folder).tokenizer.decode(tokens[0, 1:].tolist()).decode(errors="replace")
    assert fedgpt2.sample(folder, tokens=8, temperature=0.0) == expected
