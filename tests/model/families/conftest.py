"""`folder` runs a test for each model; `some_folder` leaves all but one of them to `make test-long`."""

import json

import msgspec
import pytest

from fedgpt2.model.families import examination
from tests.model.families.models import MODELS, save_model


@pytest.fixture(scope="session")
def saved(tmp_path_factory):
    """Returns the folder of a model, which must not be changed."""
    root = tmp_path_factory.mktemp("families")
    return lambda name: root / name if (root / name).exists() else save_model(root / name, name)


@pytest.fixture(params=MODELS)
def folder(request, saved):
    return saved(request.param)


@pytest.fixture(
    params=[name if name == "untied" else pytest.param(name, marks=pytest.mark.slow(ci=False)) for name in MODELS]
)
def some_folder(request, saved):
    return saved(request.param)


@pytest.fixture
def examined_here(monkeypatch):
    """Each examiner would take seconds to import the library, and these models are small."""
    from fedgpt2.model.families import examiner

    class Examiner:
        returncode = 0

        def __init__(self, *_, **__):
            self.process = self

        def __enter__(self):
            return self

        def __exit__(self, *_):
            pass

        def communicate(self, config):
            return msgspec.json.encode(examiner.reply_to(json.loads(config))), None

    monkeypatch.setattr(examination, "Child", Examiner)
