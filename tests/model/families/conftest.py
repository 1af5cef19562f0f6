"""`folder` runs a test for each model; `some_folder` leaves all but one of them to `make test-long`."""

import pytest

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
