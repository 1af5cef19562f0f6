"""Shapes and types in signatures are checked while testing: jaxtyping shapes by beartype; same examples every time."""

import gc
import hashlib
import json
import os
import random
import signal
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import torch
from hypothesis import settings
from hypothesis.internal.conjecture import providers

from tests.support.guarded import GuardedCode
from tests.support.precision import in_fp32  # noqa: F401  (a fixture)
from tests.support.signatures import check_signatures, forget_calls
from tests.support.sources import PACKAGE
from tests.support.waiting import TIMEOUT

TESTS = Path(__file__).parent
GOLDEN = TESTS / "golden"
CHECKED = [
    *(f"fedgpt2.model.{path.stem}" for path in (PACKAGE / "model").glob("[a-z]*.py")),
    "fedgpt2.model.device",
    "fedgpt2.model.families",
    "fedgpt2.model.lora",
    "fedgpt2.model.tokenizer",
    "fedgpt2.training.gradient",
    "fedgpt2.training.optim",
    "fedgpt2.validator.aggregation",
    "fedgpt2.tools.simulate.attacks.formulas",
    "fedgpt2.tools.simulate.attacks.gradient_moments",
]

check_signatures(CHECKED)

SLOWEST = [TESTS / name for name in ("cli", "federation", "tools/simulate", "world", "api")]  # minutes each
WORKER_BYTES = 4 << 30  # with the programs that its tests start
MAX_WORKERS = 8  # each imports all tests, and the run cannot end before its slowest file

os.environ.setdefault("FEDGPT2_DASHBOARD__PORT", "0")  # validators of several tests run at the same time

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # in the background of a script; children would inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--guarded", action="store_true", help="require full coverage of the code that guards the wire")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("guarded"):
        config.pluginmanager.register(GuardedCode(config))


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Start a worker for each core, and one more because some tests wait; fewer if the memory is short."""
    from fedgpt2.model.device.host_limits import physical_memory, usable_cores  # after the import hook is installed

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
    gc.set_threshold(20_000)  # the usual 700 allocations cost several percent of the time
    gc.enable()


def pytest_unconfigure() -> None:
    """Spare the process a last garbage collection, which takes seconds."""
    gc.freeze()


@pytest.fixture(autouse=True, scope="module")
def _signatures_anew() -> None:
    """What is checked in a file must not depend on the files that ran before it."""
    forget_calls()


@pytest.fixture(autouse=True, scope="module")
def _leaks_show_at_once() -> Iterator[None]:
    """An unclosed resource warns when it is collected. That must fail its own file, and not a later one by chance."""
    yield
    gc.collect()
    gc.freeze()  # so that the next collection is quick


settings.register_profile("suite", deadline=None, derandomize=True)  # a busy machine must not fail a property
settings.load_profile("suite")
# Hypothesis also draws the constants of the modules that are imported by then, which depends on the tests before.
pytest.MonkeyPatch().setattr(providers, "is_local_module_file", lambda _path: False)


@pytest.fixture(autouse=True, scope="session")
def _arithmetic() -> None:
    """Compute as our programs do, but in one thread: the suite shares its machine, and sums then keep one order."""
    from fedgpt2.model.device.memory import keep_freed_memory  # after the import hook is installed
    from fedgpt2.model.device.precision import route_fp32  # after the import hook is installed

    keep_freed_memory()
    route_fp32()
    torch.set_num_threads(1)


@pytest.fixture(autouse=True, scope="session")
def _prepared_process() -> None:
    from tests.support.ports import use_own_ports  # after the import hook is installed
    from tests.support.seeded import seed_secrets
    from tests.support.shortcuts import take_shortcuts

    take_shortcuts()
    use_own_ports()
    seed_secrets()


@pytest.fixture(autouse=True)
def _seeded_generators() -> None:
    from tests.support.seeded import seed_generators

    seed_generators()


@pytest.fixture(autouse=True, scope="session")
def _own_home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """No test may find the user's wallets, or the caches of an earlier run of the tests."""
    with pytest.MonkeyPatch.context() as patch:
        own = tmp_path_factory.getbasetemp()
        home = (own.parent if "PYTEST_XDIST_WORKER" in os.environ else own) / "home"  # the workers share its caches
        home.mkdir(exist_ok=True)
        patch.setenv("HOME", str(home))
        patch.setenv("TORCHINDUCTOR_CACHE_DIR", str(home / "torchinductor"))  # it has the trials that have passed
        patch.delenv("XDG_STATE_HOME", raising=False)
        patch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(home / ".cache" / "huggingface" / "assets"))
        yield


@pytest.fixture
def tmp_path(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An empty folder whose name depends on the test alone, because the keys in it follow from it (seeded.py)."""
    digest = hashlib.sha256(request.node.nodeid.encode()).hexdigest()
    return tmp_path_factory.mktemp(f"{request.node.originalname[:20]}-{digest[:10]}", numbered=False)


@pytest.fixture
def preset(request: pytest.FixtureRequest) -> str:
    """The model `tiny`, but with 300 tokens: with GPT-2's, its embedding has 99 % of its parameters.

    Tests marked `gpt2_vocabulary` get `tiny` itself, and so do those of `make test-long`.
    """
    is_long = any(mark.kwargs.get("ci") is False for mark in request.node.iter_markers("slow"))
    return "tiny" if is_long or request.node.get_closest_marker("gpt2_vocabulary") else "2x2x16x64x300"


@pytest.fixture(scope="session")
def thread_counts() -> list[int]:
    """The arguments of `torch.set_num_threads`. Each thread keeps its own number, so asking torch would miss some."""
    counts = []
    set_num_threads = torch.set_num_threads

    def noting(count: int) -> None:
        counts.append(count)
        set_num_threads(count)

    torch.set_num_threads = noting
    return counts


@pytest.fixture(autouse=True)
def _one_thread_again(thread_counts: list[int]) -> Iterator[None]:
    """A test that runs a program in this process must not leave that program's number of threads to later tests."""
    from fedgpt2.model.device.selection import set_threads

    yield
    if any(count != 1 for count in thread_counts):
        set_threads(1)
    thread_counts.clear()


@pytest.fixture
def virtual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    """Only waiting takes time, for `time.monotonic` and the event loop; see virtual_clock.py."""
    from tests.support.virtual_clock import use_virtual_clock

    use_virtual_clock(monkeypatch)


@pytest.fixture(params=["eventually", pytest.param("in time", marks=pytest.mark.slow(ci=False))])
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
