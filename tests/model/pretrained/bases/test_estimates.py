"""`doctor` and `plan` give memory and hours without a model's weights."""

import json

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from tests.model.pretrained.bases.hub import NAME
from tests.model.pretrained.bases.test_joining import Group
from tests.model.pretrained.folders import change_json


@pytest.fixture
def doctor(tmp_path, words, capsys):
    def findings(program, *more, code=0):
        flags = ["--device", "cpu", "--run.threads", 1, "--run.dir", tmp_path / "run", "--wallet.path", tmp_path]
        flags += ["--data.source", words, "--data.cache", words.parent / "cache", "--model.init", NAME, *more]
        ended = main(["doctor", program, "--json", *map(str, flags)])
        found = {each["check"]: each["text"] for each in json.loads(capsys.readouterr().out)["findings"]}
        assert ended == code, found
        return found

    return findings


@pytest.mark.slow
def test_doctor_measures_a_miner_without_the_weights(hub, doctor):
    found = doctor("miner", "--axon.port", 0, "--lora.rank", 2, "--tokens", "3M")
    assert "needs" in found["memory"]
    assert "3.0M tokens" in found["speed"]
    assert hub.downloads == []


@pytest.mark.slow
def test_doctor_names_adapters_for_a_model_that_is_too_large(hub, doctor):
    change_json(hub.folder / "config.json", hidden_size=16384, intermediate_size=65536, num_hidden_layers=200)
    assert "--lora.rank" in doctor("miner", "--axon.port", 0, code=1)["memory"]


@pytest.mark.slow(ci=False)
def test_only_the_trial_of_a_validator_downloads_the_base(hub, doctor, tmp_path, words):
    with Group(tmp_path, words) as group:
        flags = ["--lora.rank", 2, "--axons", group.miner("friend").miner.address]
        assert "hours" in doctor("validator", *flags, "--trial", "false")["speed"]
        assert hub.downloads == []
        assert "tokens/s" in doctor("validator", *flags)["round"]


@pytest.mark.slow
def test_plan_shows_what_adapters_gain_for_a_billion_parameters(hub, capsys):
    sizes = {"hidden_size": 2048, "intermediate_size": 8192, "num_hidden_layers": 16, "vocab_size": 128_256}
    heads = {"num_attention_heads": 32, "num_key_value_heads": 8, "head_dim": 64, "max_position_embeddings": 8192}
    change_json(hub.folder / "config.json", **sizes, **heads)
    flags = ["plan", "--speeds", *["8000"] * 4, "--validator.down", "100", "--validator.up", "20", "--model.init", NAME]
    assert main(flags) == 2
    assert "--tokens" in capsys.readouterr().err
    assert main([*flags, "--tokens", "20M"]) == 0
    text = capsys.readouterr().out
    assert "--lora.rank" in text
    assert main([*flags, "--tokens", "20M", "--lora.rank", "16", "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert found["hours"] < found["hours_alone"]
    assert all(2.5e9 < size < 8e9 for size in found["gpu_bytes"].values())
    assert hub.downloads == []


def test_a_short_run_pays_for_its_start_and_its_evaluations(hub):
    def seconds(speed, tokens):
        found = fedgpt2.forecast(speeds=(speed,), model={"init": NAME}, lora={"rank": 4}, tokens=tokens)
        return 3600 * found.hours - tokens / float(speed)

    assert seconds("10", 50_000) > seconds("100", 50_000) > 10
    assert seconds("100", 500_000) == pytest.approx(seconds("100", 50_000))


def test_cpus_share_a_small_batch_because_their_sequences_are_short(hub):
    change_json(hub.folder / "config.json", hidden_size=768, max_position_embeddings=1024)
    short_run = {"model": {"init": NAME}, "lora": {"rank": 16}, "tokens": 50_000}
    found = fedgpt2.forecast(speeds=("100", "100"), down=("1000",), up=("1000",), **short_run)
    assert found.hours_alone / found.hours > 1.3
