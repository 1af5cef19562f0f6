"""Simulations small enough for tests: a tiny model over a short text of its own."""

from dataclasses import replace
from functools import partial

import pytest
import torch

from fedgpt2.config import Data, Gradient, Model, Ranking, SimulationConfig
from fedgpt2.config import Run as RunConfig
from fedgpt2.data.manifest import Manifest
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.tools.simulate import program


@pytest.fixture(scope="session")
def text(words):
    """Settings of a small text, tokenised once."""
    return Data(source=f"text:{words}", cache=str(words.parent), windows=2, seq_len=16, max_slots=8, max_pages=1)


@pytest.fixture
def small(text, preset, monkeypatch, short_samples):
    """`small(miners=4, run={"seed": 2}, ...)`: a simulation's settings, groups changed field by field."""
    monkeypatch.setattr(program, "prepare", lambda device, threads: torch.device(device))
    base = SimulationConfig(
        miners=4,
        rounds=2,
        model=Model(preset=preset),
        data=text,
        gradient=Gradient(precision="fp32"),
        ranking=Ranking(tokens=64),
        run=RunConfig(dir="", eval_every=1, eval_windows=4, score_windows=2),
    )

    def changed(**changes):
        groups = {
            name: replace(getattr(base, name), **value) if isinstance(value, dict) else value
            for name, value in changes.items()
        }
        return replace(base, **groups)

    return changed


@pytest.fixture
def by_slots(monkeypatch):
    """Simulated miners get their data by slots, as minimal miners do.

    Those read only parquet files with GPT-2's tokens, which would make these tests many times slower.
    """
    monkeypatch.setattr(Manifest, "by_slots", Manifest._in_slots)
    monkeypatch.setattr("fedgpt2.tools.simulate.miners.ConnectedMiner", partial(ConnectedMiner, knows_epochs=False))
