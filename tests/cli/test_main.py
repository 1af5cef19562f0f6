"""Commands, their help, and how failures leave."""

import importlib
import resource
import shlex
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from fedgpt2 import __version__
from fedgpt2.cli import main as entry
from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.protocol.identity.signing import parse_hotkey
from fedgpt2.system.launch.start_and_exit import importing
from tests.support.waiting import TIMEOUT

HEAVY = {"torch", "bittensor", "aiohttp", "numpy", "rich", "tiktoken"}
SRC = Path(__file__).parents[2] / "src"


def python(*argv: str, cwd: Path = SRC) -> subprocess.CompletedProcess[str]:
    """A fresh interpreter; it finds the package by itself only where a script lies beside it."""
    path = {} if argv[0].endswith(".py") else {"PYTHONPATH": str(SRC)}
    return subprocess.run(
        [sys.executable, *argv], capture_output=True, text=True, timeout=TIMEOUT, cwd=cwd, env=path, check=False
    )


@pytest.fixture
def command(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The miner's command replaced by one that does what the test says."""
    behaviour = SimpleNamespace(failure=None, code=0)

    def run(settings: MinerConfig) -> int:
        if behaviour.failure is not None:
            raise behaviour.failure
        behaviour.settings = settings
        return behaviour.code

    module = SimpleNamespace(run=run)
    monkeypatch.setattr(entry.importlib, "import_module", lambda name: module)
    return behaviour


def test_a_command_gets_its_settings_and_gives_its_code(command: SimpleNamespace) -> None:
    command.code = 7
    assert entry.main(["miner", "--device", "cpu"]) == 7
    assert command.settings == MinerConfig(device="cpu")


@pytest.mark.parametrize(
    ("failure", "code", "line"),
    [
        (UsageError("no such flag"), 2, "fedgpt2 miner: no such flag\n"),
        (CorpusError("two\n  lines"), 1, "fedgpt2 miner: two lines\n"),
        (PermissionError(13, "Permission denied", "x"), 1, "fedgpt2 miner: [Errno 13] Permission denied: 'x'\n"),
        (KeyboardInterrupt(), 130, ""),
        (SystemExit(0), 0, ""),
        (SystemExit(None), 0, ""),
    ],
)
def test_every_failure_is_one_line_and_a_code(
    failure: BaseException, code: int, line: str, command: SimpleNamespace, capsys: pytest.CaptureFixture[str]
) -> None:
    command.failure = failure
    assert entry.main(["miner"]) == code
    assert capsys.readouterr().err == line


@pytest.mark.parametrize(
    ("words", "line"),
    [
        (["mine"], "fedgpt2: unknown command mine; did you mean miner?"),
        (["--foo"], "fedgpt2: unknown flag --foo"),
        (["data", "nothing"], "fedgpt2 data: unknown command nothing; one of verify, budgets, prefetch, show"),
        (["miner", "--foo"], "fedgpt2 miner: unknown flag --foo"),
    ],
)
def test_unknown_words_exit_2(words: list[str], line: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert entry.main(words) == 2
    assert capsys.readouterr().err.startswith(line)


@pytest.mark.parametrize(
    ("command", "flag"), [("sample", "--run.dir"), ("export", "--run.dir"), ("ranking", "--run.dir")]
)
def test_a_path_that_is_empty_is_one_line(command: str, flag: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert entry.main([command, flag, "", *(["--out", "x"] if command == "export" else [])]) == 2
    assert capsys.readouterr().err == f"fedgpt2 {command}: {flag} is empty: name a path, or leave it out\n"


@pytest.mark.parametrize(
    "words",
    [
        ["sample", "--run.dir", "~nosuch/x"],
        ["validator", "--config", "~nosuch/x"],
        ["demo", "--run.dir", "~nosuch/x"],
    ],
)
def test_a_home_that_is_none_is_one_line(words: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert entry.main(words) == 2
    command, flag, value = words
    assert capsys.readouterr().err == f"fedgpt2 {command}: {flag} {value}: no such home directory\n"


@pytest.mark.slow(ci=False)
def test_an_attack_that_is_none_is_one_line() -> None:
    answer = python("-m", "fedgpt2.cli.hostile", "--attack", "nosuch", "--device", "cpu")
    assert answer.returncode == 2
    assert answer.stderr.startswith("fedgpt2.cli.hostile: --attack nosuch: no attack of a miner alone; one of ")
    assert answer.stderr.count("\n") == 1


_SAY = "from fedgpt2.cli.main import reported; reported('x', lambda: print('5Grw\u2026 \u2713') or 0)"


@pytest.mark.slow
@pytest.mark.parametrize(("encoding", "said"), [("ascii", rb"5Grw\u2026 \u2713"), ("utf-8", "5Grw… ✓".encode())])
def test_an_encoding_without_a_character_gets_its_number(encoding: str, said: bytes) -> None:
    path = {"PYTHONPATH": str(SRC), "PYTHONIOENCODING": encoding}
    done = subprocess.run([sys.executable, "-c", _SAY], capture_output=True, env=path, check=False)
    assert (done.stdout.strip(), done.stderr) == (said, b"")


@pytest.mark.slow(ci=False)
def test_a_program_started_without_output_runs_all_the_same() -> None:
    line = f'"{sys.executable}" -m fedgpt2 sample --run.dir /nosuch >&- 2>&-'
    done = subprocess.run(line, shell=True, env={"PYTHONPATH": str(SRC)}, check=False)  # noqa: S602
    assert done.returncode == 1


def test_a_failure_that_nobody_hears_of_keeps_its_code() -> None:
    command = [sys.executable, "-m", "fedgpt2", "--nonsense"]
    with subprocess.Popen(command, stderr=subprocess.PIPE, env={"PYTHONPATH": str(SRC)}) as child:
        assert child.stderr is not None
        child.stderr.close()
        assert child.wait(TIMEOUT) == 2


def test_version_and_help(capsys: pytest.CaptureFixture[str]) -> None:
    assert entry.main(["--version"]) == 0
    assert capsys.readouterr().out == f"fedgpt2 {__version__}\n"
    assert entry.main(["--help"]) == 0
    text = capsys.readouterr().out
    assert all(name in text for name in ("demo", "miner", "validator"))
    assert entry.main([]) == 2


@pytest.mark.slow
@pytest.mark.parametrize("word", ["-h", "--help", "--help-all"])
@pytest.mark.parametrize("name", [*COMMANDS, "data", "doctor"])
def test_every_listed_command_exists_and_has_help(name: str, word: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert entry.main([*name.split(), word]) == 0
    assert f"usage: fedgpt2 {name}" in capsys.readouterr().out


@pytest.mark.parametrize("name", COMMANDS)
def test_the_example_of_a_command_is_a_valid_command_line(name: str) -> None:
    command = COMMANDS[name]
    words = shlex.split(command.example)[len(command.arguments.split()) :]
    assert parse(command.settings, words, prog="") != command.settings


@pytest.mark.parametrize("name", COMMANDS)
def test_every_command_has_its_function(name: str) -> None:
    module, _, function = COMMANDS[name].function.partition(":")
    assert callable(getattr(importlib.import_module(f"fedgpt2.{module}"), function))


@pytest.mark.slow
@pytest.mark.parametrize(
    "line", ["-m fedgpt2 --help", "-m fedgpt2 miner --help", "-m fedgpt2 simulate --help-all", "validator.py --help"]
)
def test_help_answers_in_half_a_second(line: str, promised) -> None:
    """Counted in seconds of the processor, for other tests run beside this one. On any CPU, nothing heavy may load."""
    imports = python("-X", "importtime", *line.split()).stderr
    assert "fedgpt2.cli.main" in imports
    assert not {each.rpartition(" ")[2] for each in imports.splitlines()} & HEAVY
    seconds = []
    for _ in range(3):
        before = spent()
        assert python(*line.split()).returncode == 0
        seconds.append(spent() - before)
        if seconds[-1] < promised(0.5):
            break
    assert min(seconds) < promised(0.5)


def spent() -> float:
    """Seconds of the processor that ended children of this process took."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@pytest.mark.slow
@pytest.mark.parametrize("name", ["miner", "validator"])
def test_the_scripts_run_from_anywhere_without_an_install(name: str, tmp_path: Path) -> None:
    answer = python(str(SRC / f"{name}.py"), "--nonsense", cwd=tmp_path)
    assert answer.returncode == 2
    assert answer.stderr == f"fedgpt2 {name}: unknown flag --nonsense\n"


@pytest.mark.slow
def test_a_bad_flag_imports_nothing_heavy() -> None:
    code = "import sys; from fedgpt2.cli.main import main; main(['validator', '--nonsense']); print(*sys.modules)"
    loaded = {name.partition(".")[0] for name in python("-c", code).stdout.split()}
    assert "argparse" in loaded
    assert not loaded & HEAVY


@pytest.mark.slow
def test_a_reader_that_leaves_early_is_no_traceback() -> None:
    command = [sys.executable, "-m", "fedgpt2", "validator", "--help"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env={"PYTHONPATH": str(SRC)}
    ) as child:
        assert child.stdout is not None
        assert child.stderr is not None
        child.stdout.close()
        assert "Traceback" not in child.stderr.read()


@pytest.mark.slow
@pytest.mark.skipif(not Path("/dev/full").exists(), reason="this system has no /dev/full")
def test_a_full_disk_under_the_output_is_no_traceback() -> None:
    with Path("/dev/full").open("w") as full:
        command = [sys.executable, "-m", "fedgpt2", "--version"]
        done = subprocess.run(
            command, stdout=full, stderr=subprocess.PIPE, text=True, env={"PYTHONPATH": str(SRC)}, check=False
        )
    assert (done.returncode, done.stderr) == (1, "")


@pytest.mark.slow
def test_a_thread_at_work_does_not_hold_the_exit_nor_break_it() -> None:
    work = "a = torch.randn(3000, 3000)\nwhile True: a = (a @ a).tanh()"
    code = (
        "import sys, threading, time, torch\n"
        "from fedgpt2.system.launch.start_and_exit import exit_process\n"
        f"threading.Thread(target=exec, args=({work!r}, {{'torch': torch}}), daemon=True).start()\n"
        "time.sleep(0.3); print('done', end=''); exit_process(3)"
    )
    answer = python("-c", code)
    assert (answer.returncode, answer.stdout, answer.stderr) == (3, "done", "")


def test_a_process_without_other_threads_ends_the_usual_way() -> None:
    code = "import atexit; from fedgpt2.system.launch.start_and_exit import exit_process\n"
    code += "atexit.register(print, 'bye'); exit_process(0)"
    assert python("-c", code).stdout == "bye\n"


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(
    ("command", "module"), [("miner", "cli.parsing"), ("miner", "miner.program"), ("validator", "validator.program")]
)
def test_an_interrupt_in_the_midst_of_an_import_is_not_lost(command: str, module: str) -> None:
    """A weak reference's callback, such as each import runs, forgets what is raised in it."""
    code = (
        "import signal, sys, weakref\n"
        "class Finder:\n"
        "    def find_spec(self, name, path, target=None):\n"
        f"        if name == 'fedgpt2.{module}':\n"
        "            gone = set()\n"
        "            kept = weakref.ref(gone, lambda _: signal.raise_signal(signal.SIGINT))\n"
        "            del gone\n"
        "            print('went on', flush=True)\n"
        "sys.meta_path.insert(0, Finder())\n"
        "from fedgpt2.cli.main import console\n"
        f"sys.argv[1:] = ['{command}', '--device', 'cpu', '--data.source', 'text:none']\n"
        "console()"
    )
    ended = python("-c", code)
    assert (ended.returncode, ended.stdout, ended.stderr) == (130, "", "")


def test_an_interrupt_that_is_ignored_stays_so() -> None:
    for before in (signal.SIG_IGN, signal.default_int_handler):
        kept = signal.signal(signal.SIGINT, before)
        try:
            with importing():
                assert (signal.getsignal(signal.SIGINT) is before) == (before is signal.SIG_IGN)
            assert signal.getsignal(signal.SIGINT) is before
        finally:
            signal.signal(signal.SIGINT, kept)


def test_a_thread_may_run_a_command(capsys: pytest.CaptureFixture[str]) -> None:
    with ThreadPoolExecutor(1) as pool:
        assert pool.submit(entry.main, ["sample", "--run.dir", ""]).result() == 2
    assert "--run.dir is empty" in capsys.readouterr().err


def test_the_key_is_created_once_and_printed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    argv = ["key", "--wallet.name", "miners", "--wallet.hotkey", "M1", "--wallet.path", str(tmp_path)]
    assert (entry.main(argv), entry.main(argv)) == (0, 0)
    first, second = capsys.readouterr().out.split()
    assert first == second
    assert parse_hotkey(first) == first
