"""The attacks meet the event loop that the programs use."""

import time
from functools import partial
from itertools import count
from types import SimpleNamespace

import pytest
import uvloop

from fedgpt2.protocol.identity import signing

from .load import serve_during


def pytest_asyncio_loop_factories(config, item):
    return {"uvloop": uvloop.new_event_loop}


@pytest.fixture(autouse=True)
def _signatures_do_not_age(monkeypatch):
    """An attack's requests are signed before it begins. On a busy machine, the last ones would arrive stale (401)."""
    nonces = count(time.time_ns())
    monkeypatch.setattr(signing, "time", SimpleNamespace(time_ns=lambda: next(nonces), monotonic=lambda: 0.0))


@pytest.fixture
def while_serving(promised):
    """`serve_during`, with the promised times."""
    return partial(serve_during, promised=promised)
