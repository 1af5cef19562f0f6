"""The files in deploy/: the programs that they start train together, and systemd and Kubernetes accept the files."""

import json
import os
import re
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

import kubernetes_validate
import yaml
from tests.federation.program import wait_until
from tests.support.documents import ROOT

DEPLOY = ROOT / "deploy"
SMALL = {
    "FEDGPT2_DATA__SOURCE": "sample",
    "FEDGPT2_DATA__WINDOWS": "1",
    "FEDGPT2_DEVICE": "cpu",
    "FEDGPT2_ROUNDS": "2",
    "FEDGPT2_RUN__EVAL_WINDOWS": "1",
    "FEDGPT2_RUN__THREADS": "1",
}

Program = tuple[Path, Sequence[str]]  # its home directory, and the words after `fedgpt2`


def start(program: Program, settings: Mapping[str, str], **options: int) -> subprocess.Popen[str]:
    home, words = program
    home.mkdir(exist_ok=True)
    environment = {**os.environ, **SMALL, **settings, "HOME": str(home)}
    return subprocess.Popen([sys.executable, "-m", "fedgpt2", *words], cwd=home, env=environment, text=True, **options)


def create_hotkey(home: Path) -> str:
    """Create a hotkey; returns its address."""
    return start((home, ["key"]), {}, stdout=subprocess.PIPE).communicate()[0].strip()


def train(validator: Program, miners: Sequence[Program], settings: Mapping[str, str]) -> None:
    """Train for two rounds; each must use the gradients of all miners."""
    settings = {**settings, "FEDGPT2_ROUND__MIN_MINERS": str(len(miners))}
    with ExitStack() as stack:
        for miner in miners:
            process = stack.enter_context(start(miner, settings))
            stack.callback(process.terminate)
        assert stack.enter_context(start(validator, settings)).wait(300) == 0
    lines = (validator[0] / "runs" / "default" / "rounds.jsonl").read_text().splitlines()
    statuses = [[miner["status"] for miner in json.loads(line)["miners"]] for line in lines]
    assert statuses == [["admitted"] * len(miners)] * 2


def test_compose(tmp_path: Path) -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]
    commands = [each["command"].split() for each in services.values() if each["image"] == "fedgpt2"]
    validator, *miners = [(tmp_path, words) for words in commands]
    train(validator, miners, services["validator"]["environment"])


def test_compose_with_a_follower(tmp_path: Path) -> None:
    """The second validator goes on after the first is killed."""
    services = yaml.safe_load((DEPLOY / "compose-follower.yaml").read_text())["services"]
    etcd, writer = services.pop("etcd"), services.pop("settings")
    environment = {**os.environ, "HOME": str(tmp_path), "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}"}
    script = writer["command"][0].replace("$$", "$")
    subprocess.run([*writer["entrypoint"], script], cwd=tmp_path, env=environment, check=True)
    settings = {**services["first"]["environment"], "FEDGPT2_ROUNDS": "0", "FEDGPT2_MODEL__PRESET": "tiny"}
    settings |= {"FEDGPT2_DASHBOARD__HOST": "127.0.0.1", "FEDGPT2_FOLLOWERS__HOST": "127.0.0.1"}
    lines = tmp_path / "runs" / "second" / "rounds.jsonl"

    def has_term(term: int) -> bool:
        return lines.exists() and any(json.loads(line)["term"] == term for line in lines.read_text().split("\n")[:-1])

    with ExitStack() as stack:
        programs = {"etcd": subprocess.Popen(etcd["command"].replace("/data", str(tmp_path)).split())}
        programs |= {name: start((tmp_path, each["command"].split()), settings) for name, each in services.items()}
        for process in programs.values():
            stack.callback(stack.enter_context(process).kill)
        wait_until(lambda: has_term(1), "followed round", seconds=200)
        programs["first"].kill()
        wait_until(lambda: has_term(2), "round of the second validator", seconds=200)


def test_kubernetes(tmp_path: Path) -> None:
    pods = []
    for document in yaml.safe_load_all((DEPLOY / "kubernetes.yaml").read_text()):
        kubernetes_validate.validate(document, kubernetes_validate.latest_version(), strict=True)
        if document["kind"] == "StatefulSet":
            name, spec = document["metadata"]["name"], document["spec"]
            command = spec["template"]["spec"]["containers"][0]["args"]
            pods += [(tmp_path / f"{name}-{number}", command) for number in range(spec["replicas"])]
    validator, *miners = [create_hotkey(home) for home, _ in pods]
    settings = {"FEDGPT2_VALIDATOR": f"{validator}@127.0.0.1:8089", "FEDGPT2_AXONS": " ".join(miners)}
    train(pods[0], pods[1:], settings)


def test_systemd(tmp_path: Path) -> None:
    """The services train with the settings files of the documentation."""
    miner, validator = tmp_path / "miner", tmp_path / "validator"
    words = {"VALIDATOR": create_hotkey(validator), "MINER": create_hotkey(miner), "192.168.0.7": "127.0.0.1"}
    files = re.findall(r"```toml\n(.*?)```", (ROOT / "docs" / "deploy.md").read_text(), re.DOTALL)
    programs = []
    for home, settings in zip((miner, validator), files, strict=True):
        for word, value in words.items():
            settings = settings.replace(word, value)
        (home / "fedgpt2.toml").write_text(settings)
        unit = tmp_path / f"fedgpt2-{home.name}.service"
        unit.write_text((DEPLOY / unit.name).read_text().replace("/opt/fedgpt2", sys.prefix))
        checked = subprocess.run(["systemd-analyze", "verify", str(unit)], capture_output=True, text=True)
        assert (checked.returncode, checked.stderr) == (0, "")
        command = re.findall(r"^ExecStart=\S+ (.+)$", unit.read_text(), re.MULTILINE)[0]
        programs.append((home, command.replace("/etc", str(home)).split()))
    train(programs[1], programs[:1], {"FEDGPT2_MODEL__PRESET": "tiny"})
