"""Each message that gives advice is provoked, and its advice is followed, with the words of the message.

The tests of text, models and `fedgpt2 train` follow the advice about these.
"""

import json
import re
import shlex
import shutil
import socket
import sqlite3
import subprocess
import sys
import urllib.error
import urllib.request
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.cli.parsing import parse
from fedgpt2.config import MinerConfig, ValidatorConfig, Wallet
from fedgpt2.errors import FedGPT2Error, Reason, UsageError
from fedgpt2.miner.program import check_network
from fedgpt2.network.link.mirror import open_store
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.failure_reasons import EXPLANATIONS
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.notices import rounds as notices
from fedgpt2.validator.settings_check import check_names
from tests.federation.federation import free_port
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("short_samples")

ALICE = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY"
MODEL = "--device cpu --model.preset 1x1x8x16 --run.threads 1"
TRAINING = f"{MODEL} --data.windows 2 --data.max_slots 1 --run.eval_windows 2 --ranking.tokens 32 --checkpoint.every 1"


def advice(pattern, said):
    """Return the first group of `pattern` in a message."""
    found = re.search(pattern, str(said))
    assert found, said
    return found[1]


def check_validator(line):
    config = parse(ValidatorConfig(), shlex.split(line), prog="")
    check_names(config)
    addresses_of(config)
    if config.mirror.store:
        open_store(config.mirror, config.round.deadline)


def check_miner(line):
    check_network(parse(MinerConfig(), shlex.split(line), prog=""))


# what checks, the mistake, where the message names the way out, and the corrected flags with `{}` for that
SETTINGS = [
    (check_validator, "", "e.g. (.*)", "{}"),
    (check_validator, "--axons 1 --round 5", r"did you mean (\S+)\?", "--axons 1 {} 5"),
    (check_validator, "--axons 1 --tokens many", r"such as .* or (\S+)", "--axons 1 --tokens {}"),
    (check_validator, "--axons 192.0.2.1:1", r"HOTKEY(@\S+)", f"--axons {ALICE}{{}}"),
    (check_validator, f"--axons {ALICE}", r"with (\S+)$", f"--axons {ALICE} {{}} 1"),
    (check_validator, "--axons 1 --codec.gradient x", r"one of ([^,]+)", "--axons 1 --codec.gradient {}"),
    (check_validator, "--axons 1 --aggregation.rule x", r"one of ([^,]+)", "--axons 1 --aggregation.rule {}"),
    (
        check_validator,
        "--axons 1 --codec.update int4 --codec.state bf16",
        "needs (.*)",
        "--axons 1 --codec.update int4 {}",
    ),
    (
        check_validator,
        "--axons 1 --mirror.store memory:///",
        r"needs (\S+),",
        "--axons 1 --mirror.store memory:/// {} http://127.0.0.1",
    ),
    (check_validator, "--chain.netuid 1", "for example (.*)", "--chain.netuid 1 {}"),
    (check_validator, "--chain.network test", r"with (\S+)", "--chain.network test {} 1"),
    (check_miner, "--axon.host 0.0.0.0", r"set (\S+)", f"--axon.host 0.0.0.0 {{}} {ALICE}"),
    (check_miner, "--chain.netuid 1 --chain.network test", "use (.*)", "--chain.netuid 1 --chain.network test {}"),
    (check_miner, "--validator 127.0.0.1:1", "not HOTKEY(@)HOST:PORT", f"--validator {ALICE}{{}}127.0.0.1:1"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("check", "mistake", "pattern", "corrected"), SETTINGS, ids=[case[1] for case in SETTINGS])
def test_settings(check, mistake, pattern, corrected):
    with pytest.raises(UsageError) as refusal:
        check(mistake)
    check(corrected.format(advice(pattern, refusal.value)))


def test_a_misspelt_variable(monkeypatch):
    with monkeypatch.context() as patch, pytest.raises(UsageError) as refusal:  # noqa: PT012
        patch.setenv("FEDGPT2_ROUND_DEADLINE", "7")
        parse(ValidatorConfig(), [], prog="")
    monkeypatch.setenv(advice(r"did you mean (\S+)\?", refusal.value), "7")
    assert parse(ValidatorConfig(), [], prog="").round.deadline == 7


def hotkey(wallet, *, create=False, notice=pytest.fail):
    return open_hotkey(wallet, create=create, notice=notice)


@pytest.fixture
def wallet(tmp_path):
    return Wallet("my wallet", "M1", str(tmp_path / "all wallets"))


def test_a_missing_hotkey(wallet, capsys):
    with pytest.raises(UsageError) as refusal:
        hotkey(wallet)
    assert main(shlex.split(advice("create it with: fedgpt2 (.*)", refusal.value))) == 0
    assert hotkey(wallet).ss58_address == capsys.readouterr().out.strip()


def test_a_hotkey_that_others_can_read(wallet, tmp_path):
    said, key = [], hotkey(wallet, create=True, notice=str)
    next(tmp_path.rglob("M1")).chmod(0o644)
    hotkey(wallet, notice=said.append)
    subprocess.run(shlex.split(advice("enter: (.*)", said[0])), check=True)
    assert hotkey(wallet).ss58_address == key.ss58_address


@pytest.fixture
def half(wallet, tmp_path):
    """The address and seed of a hotkey whose secret file is gone, and what a program says about it."""
    address, file = hotkey(wallet, create=True, notice=str).ss58_address, next(tmp_path.rglob("M1"))
    seed = json.loads(file.read_text())["secretSeed"]
    file.unlink()
    with pytest.raises(UsageError) as refusal:
        hotkey(wallet, create=True)
    return address, seed, refusal.value


def test_a_lost_hotkey_is_replaced(wallet, half):
    address, _, said = half
    Path(advice("or remove (.*) to get", said)).unlink()
    assert hotkey(wallet, create=True, notice=str).ss58_address != address


@pytest.mark.slow(ci=False)
def test_a_lost_hotkey_is_restored(wallet, half, tmp_path, monkeypatch):
    address, seed, said = half
    monkeypatch.setenv("HOME", str(tmp_path))
    program, *words = shlex.split(advice("restore it with: (.*?);", said))
    subprocess.run([Path(sys.executable).with_name(program), *words, "--seed", seed], input=b"", check=True)
    assert hotkey(wallet).ss58_address == address


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("advice")


@pytest.fixture(scope="module")
def common(home, words):
    return f"--data.source text:{words} --data.cache {home}/cache --wallet.path {home}/wallets"


@pytest.fixture(scope="module")
def miner(home, common):
    """`with miner(flags) as address`: a miner in this process."""

    @contextmanager
    def start(flags=""):
        line = f"{MODEL} {common} --wallet.name miner --run.dir {home}/miners --axon.port 0 {flags}"
        config = parse(MinerConfig(), line.split(), prog="")
        with fedgpt2.start_miner(config, observer=fedgpt2.Observer()) as running:
            yield running.address

    return start


@pytest.fixture
def taken():
    with socket.create_server(("127.0.0.1", 0)) as other:
        yield other.getsockname()[1]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mistake", "pattern", "corrected"),
    [
        ("--axon.port {taken}", r"another with (\S+)", "{} {free}"),
        ("--metrics.port {taken}", r"another with (\S+)", "{} {free}"),
        ("--device cuda:99", r"use .*(--device cpu)", "{}"),
        ("--wallet.hotkey busy", r"choose another (\S+)", "{} other"),
    ],
)
def test_a_miner_that_cannot_start(miner, taken, mistake, pattern, corrected):
    mistake = mistake.format(taken=taken)
    with miner("--wallet.hotkey busy"):
        with pytest.raises(FedGPT2Error) as refusal, miner(mistake):
            pass
        with miner(f"{mistake} {corrected.format(advice(pattern, refusal.value), free=free_port())}") as address:
            assert "@127.0.0.1:" in address


def test_a_miner_behind_a_proxy(miner):
    def status(address):
        url = f"http://{address.partition('@')[2]}/v1/info?challenge={'0' * 64}"
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with direct.open(urllib.request.Request(url, headers={"Via": "1.1 proxy"})) as response:
                return response.status
        except urllib.error.HTTPError as refusal:
            with refusal:
                return json.load(refusal)["reason"]

    with miner() as address:
        _, remedy = EXPLANATIONS[Reason(status(address))]
    with miner(advice(r"start the miner with ([\w.-]+)", remedy)) as address:
        assert status(address) == 200


@dataclass
class Run:
    """A run directory, and the commands that use it."""

    path: Path
    flags: str
    port: str  # of its miner
    capsys: object = None

    def command(self, line, code=0):
        """Run a command; returns its error, or its output if it succeeds."""
        ended = main(shlex.split(line))
        printed = self.capsys.readouterr()
        assert ended == code, printed
        return printed.err if code else printed.out

    def validator(self, flags="", code=0):
        axons = "" if "--axons " in flags else f"--axons {self.port}"
        return self.command(f"validator {self.flags} --run.dir {self.path} {axons} {flags}", code)

    def rounds(self, path=None):
        return len(list(fedgpt2.open_run(path or self.path).records()))


@pytest.fixture(scope="module")
def port(miner):
    with miner("--wallet.hotkey shared") as address:
        yield address.rpartition(":")[2]


@pytest.fixture(scope="module")
def trained(home, common, port):
    flags = f"{TRAINING} {common} --log.format lines --axons.wait_seconds {TIMEOUT} --rounds 3"
    run = Run(home / "trained", flags, port)
    assert main(f"validator {run.flags} --run.dir {run.path} --axons {port} --rounds 2".split()) == 0
    return run


@pytest.fixture
def run(trained, port, tmp_path, capsys):
    """A run that has two of three rounds; its miner waits."""
    copy = Run(shutil.copytree(trained.path, tmp_path / "run"), trained.flags, port, capsys)
    info = json.loads((copy.path / "config.json").read_text())
    (copy.path / "config.json").write_text(json.dumps({key: info[key] for key in info.keys() - {"evaluation_key"}}))
    return copy


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(
    ("mistake", "pattern", "corrected"),
    [
        ("--run.seed 1", r"choose another (\S+)", "{} {new}"),
        (f"--validator.host 127.0.0.1 --validator.port {{taken}} --axons {{port}} {ALICE}", r"with (\S+)", "{} {free}"),
        ("--limits.gradient_norm 1e-9", r"(--limits\.\w+)$", "{} 1000"),
        ("--device cuda:99", r"use .*(--device cpu)", "{}"),
    ],
)
def test_a_validator_that_cannot_train(run, taken, mistake, pattern, corrected):
    values = {"taken": taken, "port": run.port, "free": free_port(), "new": run.path.with_name("new")}
    mistake = f"--axons.wait_seconds 1 --run.give_up_seconds 0.1 {mistake.format(**values)}"
    corrected = corrected.format(advice(pattern, run.validator(mistake, 1).strip()), **values)
    run.validator(f"{mistake} --axons.wait_seconds 6 --run.give_up_seconds {TIMEOUT} {corrected}")
    assert run.rounds(values["new"] if "--run.dir" in corrected else None) == 3


@pytest.mark.slow(ci=False)
def test_a_run_directory_in_use(run):
    with exclusive(run.path, ""):
        flag = advice(r"choose another (\S+)", run.validator(code=1))
        run.validator(f"{flag} {run.path}-2")
    assert run.rounds(f"{run.path}-2") == 3


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("lost", ["ledger.sqlite", "config.json", "checkpoints"])
def test_a_lost_part_of_a_run(run, lost):
    aside = (run.path / lost).rename(run.path.with_name("aside"))
    said = run.validator(code=1)
    run.validator(f"{advice(r'choose another (--run.dir)', said)} {run.path}-2")
    assert re.search("restore it|put one back", said)
    shutil.rmtree(run.path / lost, ignore_errors=True)
    aside.rename(run.path / lost)
    run.validator()
    assert run.rounds() == run.rounds(f"{run.path}-2") == 3


@pytest.mark.slow(ci=False)
def test_damaged_checkpoints_are_removed_but_never_the_last_one(run, trained):
    for file in run.path.glob("checkpoints/*/model.safetensors"):
        file.write_bytes(file.read_bytes()[:-1])
    shutil.rmtree(advice(r"remove (\S+) to go on", run.validator(code=1)))
    said = run.validator(code=1)
    assert "remove" not in said
    last = Path(advice(r"restore (\S+) from a backup", said))
    shutil.copytree(trained.path / "checkpoints" / last.name, last, dirs_exist_ok=True)
    run.validator()
    assert run.rounds() == 3


@pytest.mark.slow(ci=False)
def test_a_damaged_evaluation_key(run):
    (run.path / "evaluation.key").write_text("short")
    Path(advice(r"(\S+) is damaged.*remove it", run.validator(code=1))).unlink()
    run.validator()
    assert run.rounds() == 3


@pytest.mark.slow(ci=False)
def test_a_ledger_of_a_later_version_names_where_its_version_stands(run):
    with closing(sqlite3.connect(run.path / "ledger.sqlite")) as ledger, ledger:
        ledger.execute("UPDATE meta SET value = '99' WHERE key = 'format'")
    file = advice(r"version of fedgpt2 that (\S+) names", run.validator(code=1))
    assert json.loads((run.path / file).read_text())["versions"]["fedgpt2"] == fedgpt2.__version__


@pytest.mark.slow(ci=False)
def test_no_miner_then_another_key_then_no_free_slot(run, miner):
    port, quick = free_port(), "--axons.wait_seconds 0.5 --run.give_up_seconds 0.1"
    assert "start miners first" in run.validator(f"--axons {port} {quick}", 1)
    with miner(f"--axon.port {port} --wallet.hotkey first"):
        said = run.validator(f"--axons {port} {quick}", 1)
        assert "start miners first" not in said
        slots = f"{advice(r'raise (--[a-z._]+)', said)} 3"
        run.validator(f"--axons {port} {slots}")
    with miner(f"--axon.port {port} --wallet.hotkey second"):
        flags = f"--axons {port} {slots} --rounds 4"
        run.validator(f"{flags} {advice(r'with (--[a-z._]+)', run.validator(f'{flags} {quick}', 1))}")
    assert run.rounds() == 4


@pytest.mark.slow(ci=False)
def test_a_miner_that_works_for_another_validator(run, miner):
    with miner(f"--axon.validators {ALICE}") as address:
        said = run.validator(f"--axons {address} --data.max_slots 2", 1)
    with miner(advice(r"start the miners with (\S+ \w+)", said)) as address:
        run.validator(f"--axons {address} --data.max_slots 2")
    assert run.rounds() == 3


@pytest.mark.slow(ci=False)
def test_slow_transfers(run, monkeypatch):
    monkeypatch.setattr(notices, "_SLOW_SECONDS", 0.0)
    monkeypatch.setattr(notices, "_SLOW_SHARE", 0.0)
    new = f"--run.dir {run.path}-2 --codec.state bf16"
    flags = advice(r"transfers took .*; (.*) sends at most 27 %", run.validator(f"{new} --rounds 1"))
    run.validator(f"{new} {flags}")
    first, _, last = fedgpt2.open_run(f"{run.path}-2").records()
    assert last.bytes.down + last.bytes.up < (first.bytes.down + first.bytes.up) / 4


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize(
    ("mistake", "code", "pattern", "corrected"),
    [
        ("ranking --run.dir {run}-2", 1, r"such as (\S+)", "ranking --run.dir {}"),
        ("rankng --run.dir {run}", 2, r"did you mean (\w+)", "{} --run.dir {run}"),
        ("ranking --run.dir {run} --set ranking.memory=1", 2, r"add (\S+)", "{mistake} {}"),
        ("ranking --run.dir {run} --replay --set ranking.memory", 2, r"as in \S+(=)VALUE", "{mistake}{}1"),
        ("{simulate} --attack sign_flip", 2, r"set (\S+),", "{mistake} {} 1"),
        ("{simulate} --optimizer.lr 1e30 --aggregation.gate false", 1, r"lower (\S+)", "{mistake} {} 1e-3"),
        ("{simulate} --data.windows 0", 2, r"(\S+) 0: .* give a number", "{mistake} {} 1"),
        ("{simulate} --run.dir {run}", 2, r"(--run.dir) .* choose a new folder", "{mistake} {} {run}-2"),
        ("{simulate} --run.scalars tensorboard", 2, r"with (\S+)", "{mistake} {} {run}-2"),
        ("{doctor} --axon.port {taken}", 1, r"another with (\S+)", "{mistake} {} 0"),
        (
            "{doctor} --model.preset 96x64x16384x1024",
            1,
            r"smaller (--\S+)",
            "{mistake} {} tiny",
        ),
    ],
)
def test_other_commands(run, common, taken, mistake, code, pattern, corrected):
    doctor = f"doctor miner {MODEL} {common} --run.dir {run.path}-miner --axon.port 0"
    values = {"run": run.path, "doctor": doctor, "taken": taken}
    values["simulate"] = (
        f"simulate {MODEL} {common.partition(' --wallet')[0]} --miners 2 --rounds 1 --run.eval_windows 2"
    )
    mistake = mistake.format(**values)
    assert main(mistake.split()) == code
    said = "".join(run.capsys.readouterr())
    run.command(corrected.format(advice(pattern, said), mistake=mistake, **values))
