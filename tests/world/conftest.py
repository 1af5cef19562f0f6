import pytest

from tests.world.groups import Library
from tests.world.machines import play


@pytest.fixture(scope="session")
def library(tmp_path_factory):
    return Library(tmp_path_factory.mktemp("library"))


@pytest.fixture
def flags(library):
    """A long run of a small model. A step has 128 tokens, and its weights take a home link two seconds."""
    model = {"model.preset": "1x1x32x16x300", "optimizer.name": "adamw", "optimizer.lr": 1e-3}
    batch = {"optimizer.batch": 128, "optimizer.first_batch": 128, "tokens": 10**7}
    return model | batch | {"data.source": library.text(), "data.share": True, "run.patience": 0, "run.eval_windows": 2}


@pytest.fixture
def streaming(flags):
    """The flags of a validator whose two listed miners stream, with exact checks."""
    del flags["data.share"]
    return flags | {"round.streaming": "on", "round.min_miners": 2}


@pytest.fixture
def run(tmp_path, short_samples):
    """Plays a scene; the programs' output shows if the test fails."""

    def played(scene):
        async def checked(world):
            result = await scene(world)
            assert not world.errors
            return result

        return play(checked, tmp_path, log=print)

    return played
