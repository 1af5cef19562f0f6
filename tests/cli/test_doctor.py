"""`fedgpt2 doctor`: each fault of a machine, its settings or its disk is named with what to do about it."""

import errno
import fcntl
import json
import socket
from collections.abc import Callable, Mapping
from pathlib import Path

import pytest

from fedgpt2.cli.main import main
from fedgpt2.system.storage import files
from tests.protocol.identity.keyfiles import write_encrypted_key

Findings = Callable[..., Mapping[str, str]]
ALICE = "5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY"


@pytest.fixture
def findings(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Findings:
    """Run the doctor of a miner or validator; return the texts of its notes and faults by check."""

    def run(role: str, *flags: str, ready: bool = False) -> Mapping[str, str]:
        common = ["--device", "cpu", "--data.source", "sample", "--model.preset", "tiny", "--run.threads", "1"]
        common += ["--run.dir", str(tmp_path / "run"), "--wallet.path", str(tmp_path / "wallets")]
        own = ["--axon.port", "0"] if role == "miner" else ["--trial", "false", "--axons", str(closed_port())]
        assert main(["doctor", role, "--json", *common, *own, *flags]) == (0 if ready else 1)
        printed = json.loads(capsys.readouterr().out)
        assert printed["ready"] is ready
        return {each["check"]: each["text"] for each in printed["findings"] if each["severity"] != "ok"}

    return run


def closed_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        port: int = probe.getsockname()[1]
        return port


@pytest.mark.slow
def test_a_miner_that_can_start(findings: Findings) -> None:
    assert list(findings("miner", ready=True)) == ["hotkey"]  # a note that it was created
    assert findings("miner", ready=True) == {}


def test_a_closed_port(findings: Findings) -> None:
    (text,) = [text for check, text in findings("validator").items() if check.startswith("miner ")]
    assert "check that the miner runs, and that its port is open" in text


@pytest.mark.slow
def test_a_port_in_use(findings: Findings) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        assert (
            "choose another with --axon.port" in findings("miner", "--axon.port", str(other.getsockname()[1]))["port"]
        )


@pytest.mark.slow
def test_a_missing_and_a_locked_hotkey(findings: Findings, tmp_path: Path) -> None:
    remote = ("--axon.host", "0.0.0.0", "--axon.validators", ALICE)
    assert "create it with: fedgpt2 key" in findings("miner", *remote)["hotkey"]
    write_encrypted_key(tmp_path / "wallets/default/hotkeys/default")
    assert "it must be a plain keyfile" in findings("miner")["hotkey"]


@pytest.mark.slow
def test_a_hotkey_that_others_can_read(findings: Findings, tmp_path: Path) -> None:
    findings("miner", ready=True)
    (file,) = (tmp_path / "wallets").glob("*/hotkeys/default")
    file.chmod(0o644)
    assert f"chmod 600 {file}" in findings("miner", ready=True)["hotkey"]


def test_too_little_memory(findings: Findings) -> None:
    huge = ("--model.preset", "96x64x16384x1024")
    assert "choose a smaller --model.preset" in findings("validator", *huge)["memory and disk"]
    assert "choose a smaller --model.preset" in findings("miner", *huge)["speed"]


@pytest.mark.slow(ci=False)
def test_an_unreachable_hub(findings: Findings, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", f"http://127.0.0.1:{closed_port()}")
    hub = ("--data.source", "refinedweb", "--data.cache", str(tmp_path / "cache"))
    assert "use --data.source sample" in findings("miner", *hub)["text"]
    unnamed = ("--data.source", "auto", "--axon.validators", ALICE, *hub[2:])
    assert "--data.share" in findings("miner", *unnamed, ready=True)["text"]


def test_a_full_disk(findings: Findings, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(files.os, "fsync", full)
    assert "free some space" in findings("validator")["folder"]


@pytest.mark.slow
def test_a_disk_without_locks(findings: Findings, monkeypatch: pytest.MonkeyPatch) -> None:
    def without(*_arguments: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", without)
    monkeypatch.setattr(fcntl, "lockf", without)
    assert "start no second program that uses it" in findings("miner", ready=True)["folder"]


def test_a_missing_device(findings: Findings) -> None:
    assert "use --device cpu" in findings("validator", "--device", "cuda:99")["device"]
