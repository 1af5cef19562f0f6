import random
import secrets
from contextlib import closing

import pytest

from fedgpt2.miner.site import corpus
from fedgpt2.training.privacy import clock, pace
from tests.training.privacy.home import FakeTime, Home
from tests.training.privacy.site import adapted, clipper_for, save_bases


@pytest.fixture(scope="session")
def bases(tmp_path_factory):
    """The folders of a tiny GPT-2 and a tiny Llama, by name."""
    return save_bases(tmp_path_factory.mktemp("bases"))


@pytest.fixture(autouse=True)
def _own_account(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


@pytest.fixture
def fake_time(monkeypatch):
    """The time by which sites in this process answer."""
    fake = FakeTime()
    for module in (clock, pace):
        monkeypatch.setattr(module, "time", fake)
    return fake


@pytest.fixture
def seed_keys(monkeypatch):
    """Sites in this process draw their keys and their noise from a seed. A call begins these draws anew."""
    draw = random.Random(0)  # noqa: S311
    monkeypatch.setattr(secrets, "token_bytes", draw.randbytes)
    return lambda: draw.seed(0)


@pytest.fixture
def _quick_sites(monkeypatch, fake_time, seed_keys):
    """Sites in this process neither wait, nor try their kernels and their speed again and again."""
    monkeypatch.setattr(pace.Pace, "seconds", lambda *_, **__: 0.1)
    monkeypatch.setattr(corpus, "Clipper", clipper_for)


@pytest.fixture
def home(bases, tmp_path, _quick_sites):
    with closing(Home(tmp_path, adapted(bases["gpt2"], 0.05))) as home:
        yield home
