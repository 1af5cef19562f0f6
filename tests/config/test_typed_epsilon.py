"""Whoever names an ε gets a protected run, or a refusal."""

import pytest

import fedgpt2
from fedgpt2.api.settings import from_python
from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig, Privacy, TrainConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.errors import UsageError
from tests.released.archives import unpack


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("epsilon", [3, 8, "off"])
@pytest.mark.parametrize("way", ["flag", "environment", "file", "keyword", "complete"])
def test_an_epsilon_implies_one_site_and_off_nothing(way, epsilon, tmp_path, monkeypatch):
    (file := tmp_path / "run.toml").write_text(f"privacy.epsilon = {epsilon!r}")
    if way == "environment":
        monkeypatch.setenv("FEDGPT2_PRIVACY__EPSILON", str(epsilon))
    config = {
        "flag": lambda: parse(TrainConfig(), ["--privacy.epsilon", str(epsilon)], prog=""),
        "environment": lambda: parse(TrainConfig(), [], prog=""),
        "file": lambda: from_python(TrainConfig(), file, {}),
        "keyword": lambda: from_python(TrainConfig(), None, {"privacy": {"epsilon": epsilon}}),
        "complete": lambda: from_python(TrainConfig(), TrainConfig(privacy=Privacy(str(epsilon))), {}),
    }[way]()
    is_on = isinstance(epsilon, int)
    for each in (config, from_python(TrainConfig(), config, {})):  # as the command hands it to `train`
        assert (each.data.sites, is_protected(each)) == (int(is_on), is_on)


def test_the_default_implies_nothing():
    for config in (parse(TrainConfig(), [], prog=""), from_python(TrainConfig(), TrainConfig(), {})):
        assert not from_python(TrainConfig(), config, {}).data.sites


def test_a_typed_number_of_sites_stays_and_none_is_refused():
    assert parse(TrainConfig(), ["--privacy.epsilon", "3", "--data.sites", "4"], prog="").data.sites == 4
    with pytest.raises(UsageError, match=r"--data\.sites 1"):
        parse(TrainConfig(), ["--privacy.epsilon", "3", "--data.sites", "0"], prog="")


def test_at_a_site_it_is_only_the_budget():
    assert parse(MinerConfig(), ["--privacy.epsilon", "3", "--data.own", "a.csv"], prog="").privacy.limit == 3


def test_a_run_of_an_earlier_release_without_sites_stays_without_them(tmp_path):
    unpack("alone", tmp_path)
    config = parse(TrainConfig(), ["--run.dir", "alone"], prog="")
    assert not from_python(TrainConfig(), config, {}).data.sites


@pytest.mark.slow
def test_a_run_without_sites_goes_on_without_them_and_takes_no_epsilon(words):
    machine = {"device": "cpu", "observer": fedgpt2.Observer(), "run": {"dir": "run"}, "validator": {"port": 0}}
    small = {"model": {"preset": "1x1x8x16x300"}, "data": {"source": words}, "optimizer": {"batch": 128}}
    fedgpt2.train(tokens=256, **small, **machine)
    run = fedgpt2.train(tokens=512, **machine)
    records = list(run.records())
    assert not any(record.sites for record in records)

    with pytest.raises(UsageError):
        fedgpt2.train(privacy={"epsilon": 3}, **machine)
    assert list(fedgpt2.open_run("run").records()) == records
