"""Shapes and types in signatures are checked while testing: jaxtyping shapes by beartype; same examples every time."""

import gc
import json
import os
import random
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from hypothesis import settings

from tests.signatures import check_signatures, forget_calls
from tests.steady_clock import use_steady_clock
from tests.waiting import TIMEOUT

TESTS = Path(__file__).parent
GOLDEN = TESTS / "golden"
CHECKED = [
    "fedgpt2.model",
    "fedgpt2.gradient",
    "fedgpt2.optim",
    "fedgpt2.aggregation",
    "fedgpt2.compat.places.outcomes",
    "fedgpt2.simulate.attacks.formulas",
]

check_signatures(CHECKED)

SLOWEST = [TESTS / name for name in ("cli", "federation", "simulate", "world", "api")]  # minutes each
WORKER_BYTES = 4 << 30  # with the programs that its tests start
MAX_WORKERS = 8  # each imports all tests, and the run cannot end before its slowest file

os.environ.setdefault("FEDGPT2_DASHBOARD__PORT", "0")  # validators of several tests run at the same time

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # in the background of a script; children would inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Start a worker for each core, and one more because some tests wait; fewer if the memory is short."""
    from fedgpt2.model.hardware import physical_memory, usable_cores  # after the import hook is installed

    return max(1, min(usable_cores() + 1, physical_memory() // WORKER_BYTES, MAX_WORKERS))


def pytest_collection() -> None:
    """Collect no garbage while the tests are imported, as our programs do."""
    gc.disable()


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Begin with the SLOWEST tests, so that none is left for the end."""
    items.sort(key=lambda item: item.path.parent not in SLOWEST)


def pytest_collection_finish() -> None:
    """Exempt what is imported by now from garbage collection, as our programs do."""
    gc.freeze()
    gc.enable()


@pytest.fixture(autouse=True, scope="module")
def _signatures_anew() -> None:
    """What is checked in a file must not depend on the files that ran before it."""
    forget_calls()


settings.register_profile("suite", deadline=None, derandomize=True)  # a busy machine must not fail a property
settings.load_profile("suite")


@pytest.fixture(autouse=True, scope="session")
def _arithmetic() -> None:
    """Compute as our programs do, but in one thread: the suite shares its machine, and sums then keep one order."""
    from fedgpt2.model.hardware import route_fp32  # after the import hook is installed

    route_fp32()
    torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="session")
def _sample_tokenised_once() -> None:
    from tests.sample_text import remember_tokens  # after the import hook is installed

    remember_tokens()


@pytest.fixture(autouse=True, scope="session")
def _seeded_secrets() -> None:
    from tests.seeded import seed_secrets  # after the import hook is installed

    seed_secrets()


@pytest.fixture
def preset(request: pytest.FixtureRequest) -> str:
    """The model `tiny`, but with 300 tokens: with GPT-2's, its embedding has 99 % of its parameters.

    Tests marked `gpt2_vocabulary` get `tiny` itself, and so do the long ones.
    """
    marks = {mark.name for mark in request.node.iter_markers()}
    return "tiny" if marks & {"gpt2_vocabulary", "long"} else "2x2x16x64x300"


@pytest.fixture(autouse=True)
def _one_thread_again() -> Iterator[None]:
    """A test that runs a program in this process must not leave that program's number of threads to later tests."""
    from fedgpt2.model.hardware import set_threads

    yield
    # Each thread keeps its own number, so only a new one shows what a program in the background has set.
    with ThreadPoolExecutor(1) as new:
        inherited = new.submit(torch.get_num_threads).result()
    if {inherited, torch.get_num_threads()} != {1}:
        set_threads(1)


@pytest.fixture
def steady_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pauses of the machine do not count for `time.monotonic` and the event loop; see steady_clock.py."""
    use_steady_clock(monkeypatch)


@pytest.fixture(params=["eventually", pytest.param("in time", marks=pytest.mark.long)])
def promised(request: pytest.FixtureRequest) -> Callable[[float], float]:
    """Gives the limit for a promised time. `make test-long` holds the program to it; `make test` only to `TIMEOUT`."""
    return lambda seconds: seconds if request.param == "in time" else TIMEOUT


@pytest.fixture
def short_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """After an evaluation, the model writes 2 tokens; 40 would take longer than a round of these tests."""
    monkeypatch.setattr("fedgpt2.validator.step.evaluation._SAMPLE_TOKENS", 2)


_WORDS = [f"{a}{b}" for a in ("ta", "ke", "mi", "no", "ru", "sel", "v") for b in ("", "n", "la", "dit", "mos")]


@pytest.fixture(scope="session")
def words(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A text file of some 24 pages: tokenised in an instant, which the embedded corpus is not."""
    rng = random.Random(5)  # noqa: S311
    file = tmp_path_factory.mktemp("text") / "words.txt"
    lines = (" ".join(rng.choices(_WORDS, k=60)) + "." for _ in range(2000))
    file.write_text("\n\n".join(lines), encoding="utf-8")
    return file


@pytest.fixture(scope="session")
def golden() -> Callable[[str, object], None]:
    """Compare a value with a golden file; FEDGPT2_WRITE_GOLDEN=1 rewrites the file first."""

    def compare(name: str, value: object) -> None:
        path = GOLDEN / name
        if os.environ.get("FEDGPT2_WRITE_GOLDEN") == "1":
            path.write_text(json.dumps(value, indent=1, ensure_ascii=True) + "\n", encoding="utf-8")
        assert json.loads(json.dumps(value)) == json.loads(path.read_text(encoding="utf-8"))

    return compare
