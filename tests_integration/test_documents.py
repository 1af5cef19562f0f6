"""Every command of the guides runs, on machines with a home directory of their own."""

import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from tests.model.families.models import save_model
from tests.model.pretrained.bases.hub import serving
from tests.support.documents import ROOT, Block, blocks
from tests.support.sites import code_in

import fedgpt2
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool

PAGES = ("../README", "run-a-validator", "run-a-miner", "simulation", "extend", "followers", "pay", "conversations")
COMPLETE = ("index", "write-a-miner")  # pages whose commands have all their settings
SMALL = {  # settings that the commands of the guides leave out
    "FEDGPT2_DEVICE": "cpu",
    "FEDGPT2_DATA__SOURCE": "sample",
    "FEDGPT2_MODEL__PRESET": "tiny",
    "FEDGPT2_ROUNDS": "3",
}
WORDS = {
    "make test": "",
    "--tokens 2.5B": "--rounds 3",
    "--nproc-per-node 8": "--nproc-per-node 2",
    "192.168.0.7": "127.0.0.1",
    "203.0.113.5": "127.0.0.1",
    "theirs": "../validator/copy",
}
LOOPBACK = {f"FEDGPT2_{group}__HOST": "127.0.0.1" for group in ("VALIDATOR", "FOLLOWERS")}  # not for other machines
OUTER_MAKE = ("ARGS", "MAKEFLAGS")  # `make test-long ARGS=-v` would hand these on to the README's `make demo`
READY = ("listening on", ": connected", "looking for", "joins with")  # printed by programs that have started
ENOUGH = 100_000  # characters of text, as the first page says


class Machines:
    """Runs the blocks of a page."""

    def __init__(self, folder: Path, settings: Mapping[str, str]) -> None:
        self._folder, self._settings = folder, settings
        self._words = {**WORDS, "VALIDATOR": self._run("fedgpt2 key", "validator").strip()}
        self._background: list[subprocess.Popen[str]] = []
        self._ports: set[str] = set()  # of the miners in the background

    def run(self, block: Block) -> None:
        """Run a block to its end, or start it if it runs in the background."""
        how, text, machine = block.how, block.text.strip(), block.how.get("on", "machine")
        for word, value in self._words.items():
            text = text.replace(word, value)
        if "background" in how:
            self.stop()
            printed = self._start(text, machine)
            if link := re.search(r"fedgpt2://\S+", printed):
                code = code_in(printed)  # in place of a site's answer at the terminal
                self._words["LINK"] = link[0] + f" --terms.code {code}" * bool(code)
        elif "also" in how:
            printed = self._start(text, machine)
        elif "beside" in how:
            printed = self._start(text, machine)
            assert self._background[0].wait(300) == 0
            self.stop()
        else:
            for port in set(filter(None, how.get("miners", "").split(","))) - self._ports:
                self._start(f"fedgpt2 miner --wallet.hotkey {port} --axon.port {port}", machine)
                self._ports.add(port)
            for each in machine.split(","):
                printed = self._run(text, each, ROOT if "make" in how else None)
        if "prints" in how:
            self._words[how["prints"]] = printed.split()[-1]

    def stop(self) -> None:
        """End the commands in the background, as Ctrl-C does."""
        self._ports.clear()
        while self._background:
            process = self._background.pop()
            process.send_signal(signal.SIGINT)
            process.wait(30)

    def _run(self, text: str, machine: str, folder: Path | None = None) -> str:
        home = self.home(machine)
        done = subprocess.run(
            ["bash", "-ec", text], cwd=folder or home, env=self._environment(home), stdout=subprocess.PIPE, text=True
        )
        assert done.returncode == 0, f"{text}\n{done.stdout}"
        return done.stdout

    def _start(self, text: str, machine: str) -> str:
        """Start a command in the background; returns what it has printed once it is ready."""
        home, output = self.home(machine), self._folder / f"output-{time.monotonic_ns()}"
        with output.open("w") as file:
            environment = self._environment(home)
            process = subprocess.Popen(["bash", "-ec", f"exec {text}"], cwd=home, env=environment, stdout=file)
        self._background.append(process)
        while not any(phrase in output.read_text() for phrase in READY):
            assert process.poll() is None, f"it ended: {text}\n{output.read_text()}"
            time.sleep(0.1)
        return output.read_text()

    def _environment(self, home: Path) -> dict[str, str]:
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        inherited = {name: value for name, value in os.environ.items() if name not in OUTER_MAKE}
        return {**inherited, **self._settings, "HOME": str(home), "PATH": path, "BROWSER": "true", **LOOPBACK}

    def home(self, name: str) -> Path:
        """Return the home directory of a machine."""
        home = self._folder / name
        if not home.exists():
            (home / "texts").mkdir(parents=True)
            source, text, page = SampleSource.load(), "", 0
            while len(text) < ENOUGH:
                text += "\n\n".join(source.documents(Pool.ASSIGN, page))
                page += 1
            (home / "texts" / "all.txt").write_text(text)
        return home


def run_all(name: str, machines: Machines) -> None:
    """Run all blocks of a page that need no GPU, hub, chain or many minutes."""
    wanted = [block for block in blocks(ROOT / "docs" / f"{name}.md") if "needs" not in block.how]
    assert wanted
    try:
        for block in wanted:
            machines.run(block)
    finally:
        machines.stop()


@pytest.mark.parametrize("name", COMPLETE)
def test_every_command_runs_as_it_is_written(name: str, tmp_path: Path) -> None:
    run_all(name, Machines(tmp_path, {}))


@pytest.mark.parametrize("name", PAGES)
def test_every_command_runs(name: str, tmp_path: Path) -> None:
    run_all(name, Machines(tmp_path, SMALL))


def test_the_guide_to_judging_runs(tmp_path: Path) -> None:
    machines = Machines(tmp_path, {"FEDGPT2_DEVICE": "cpu"})
    home = machines.home("machine")
    (home / "examples").symlink_to(ROOT / "examples")
    save_model(home / "distilbert" / "distilgpt2", max_position_embeddings=256)  # a folder goes before the hub
    run_all("judge", machines)
    assert len((home / "answers.csv").read_text().splitlines()) > 40

    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "judge.md").read_text(), re.DOTALL)
    (home / "example.py").write_text(example)
    machines.run(Block("python example.py > printed.txt", {}))
    assert "40 questions" in (home / "printed.txt").read_text()


def test_the_guide_to_sites_runs(tmp_path: Path) -> None:
    wide = {"hidden_size": 64, "head_dim": 32, "intermediate_size": 64}  # for adapters of rank 64
    base = save_model(tmp_path / "hub", max_position_embeddings=256, num_hidden_layers=1, **wide)
    with serving(base) as hub:  # it has this model under every name
        hub_settings = {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path / "cache"), "HF_HUB_OFFLINE": "0"}
        machines = Machines(tmp_path, {"FEDGPT2_DEVICE": "cpu", "XDG_STATE_HOME": "", **hub_settings})
        home = machines.home("machine")
        (home / "examples").symlink_to(ROOT / "examples")
        run_all("sites", machines)

    run = fedgpt2.open_run(home / "runs" / "sites")
    sites = list(run.records())[-1].sites
    assert run.finished
    assert len(sites) == 3
    assert all(340 < site.sequences < 420 and site.val_loss is None for site in sites)
    assert "ε = 8" in (home / "runs" / "sites" / "export" / "README.md").read_text()
    (received,) = home.glob("models/*/adapter_model.safetensors")
    exported = home / "runs" / "sites" / "export" / received.name
    torch.testing.assert_close(load_file(received), load_file(exported), rtol=0, atol=0)


def test_the_python_example_of_the_readme_runs(tmp_path: Path) -> None:
    (example,) = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)
    (tmp_path / "my.txt").write_text("\n\n".join(SampleSource.load().texts[Pool.ASSIGN])[:ENOUGH])
    environment = os.environ | LOOPBACK | {"FEDGPT2_WALLET__PATH": str(tmp_path / "wallets")}
    printed = subprocess.check_output([sys.executable, "-c", example], cwd=tmp_path, env=environment, text=True)
    assert "Once upon a time" in printed
    assert (tmp_path / "runs" / "default" / "export" / "model.safetensors").exists()
