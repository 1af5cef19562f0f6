"""A run on a private file shows nothing of it to other users of the machine, to the network, or to miners."""

import json
import os
import shutil
import socket
import stat
import subprocess
import sys

import psutil
import pytest

import fedgpt2
from fedgpt2.system.storage.files import make_private
from tests.api.test_join import party, until  # noqa: F401
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("short_samples")

SETTINGS = {"device": "cpu", "observer": fedgpt2.Observer(), "validator": {"invite": False}, "dashboard": {"port": 0}}


def is_private(folder):
    return not folder.stat().st_mode & (stat.S_IRWXG | stat.S_IRWXO)


def train(folder, **settings):
    data = {"source": folder / "rows.jsonl", "cache": folder / "cache"}
    run = {"dir": folder / "run", "threads": 1}
    return fedgpt2.train(data=data, run=run, wallet={"path": folder / "wallets"}, **SETTINGS | settings)


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    folder = tmp_path_factory.mktemp("home")
    rows = [{"question": f"Has Okonkwo {number}?", "answer": "Yes."} for number in range(40)]
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (folder / "cache" / "text" / "locks").mkdir(parents=True)  # as an earlier release has left it
    return train(folder, model={"preset": "1x2x8x32"}, rounds=1)


def test_the_run_its_backup_and_the_cache_are_their_owners(run, tmp_path):
    fedgpt2.backup(run, tmp_path / "copy")
    assert all(map(is_private, (run.path, tmp_path / "copy", run.path.parent / "cache" / "text")))


def test_only_a_new_or_empty_folder_is_closed_to_others(tmp_path):
    for name in ("empty", "project"):
        (tmp_path / name).mkdir()
        (tmp_path / name).chmod(0o755)
    (tmp_path / "project" / "notes").touch()
    for name in ("new", "empty", "project"):
        make_private(tmp_path / name)
    assert [is_private(tmp_path / name) for name in ("new", "empty", "project")] == [True, True, False]


def test_the_run_and_its_backup_have_the_samples_but_not_the_files_that_a_miner_gets(run, tmp_path):
    fedgpt2.backup(run, tmp_path / "copy")
    (tmp_path / "theirs").mkdir()
    for name in ("config.json", "ledger.sqlite"):
        shutil.copy(tmp_path / "copy" / name, tmp_path / "theirs")
    (sample,) = (record.sample for record in run.records())
    assert "Okonkwo" in sample
    assert json.loads((run.path / "rounds.jsonl").read_text())["sample"] == sample
    assert [record.sample for record in fedgpt2.open_run(tmp_path / "copy").records()] == [sample]
    assert [record.sample for record in fedgpt2.open_run(tmp_path / "theirs").records()] == [None]


@pytest.mark.slow
def test_an_adapter_without_its_run_merges_into_the_same_model(run, tmp_path):
    shutil.copy(run.path.parent / "rows.jsonl", tmp_path)
    adapted = train(tmp_path, model={"init": run.path / "export"}, lora={"rank": 2}, rounds=1)
    merged = fedgpt2.export(adapted.path / "export", tmp_path / "merged")
    of_run = fedgpt2.export(adapted, tmp_path / "of-run")
    assert (merged.path / "model.safetensors").read_bytes() == (of_run.path / "model.safetensors").read_bytes()
    assert (merged.path / "Modelfile").read_text() == (of_run.path / "Modelfile").read_text()


@pytest.mark.slow
def test_the_port_is_open_to_other_machines_only_once_there_is_a_link(party):  # noqa: F811
    def addresses():
        sockets = psutil.Process().net_connections()
        return {
            each.laddr.ip for each in sockets if each.status == psutil.CONN_LISTEN and each.laddr.port == party.port
        }

    party.host(host="0.0.0.0", address=f"127.0.0.1:{party.port}")
    until(lambda: addresses() == {"127.0.0.1"})
    assert "fedgpt2://" not in party.invite("--list")
    command = party.invite("--text")
    until(lambda: addresses() == {"0.0.0.0"})
    party.trains_with(party.join("Ada", command))


@pytest.mark.slow
def test_the_list_of_processes_lacks_the_secret_of_a_link(tmp_path):
    secret = "5e" * 16
    with socket.create_server(("127.0.0.1", 0)) as host:
        host.settimeout(TIMEOUT)
        link = f"fedgpt2://5GrwvaEF5zXb26Fz9rcQpDWS57CtERHpNehXCPcNoHGKutQY@127.0.0.1:{host.getsockname()[1]}/{secret}"
        command = [sys.executable, "-m", "fedgpt2", "join", f"<{link}>", "--device", "cpu"]
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"HOME": str(tmp_path)}) as friend:
            try:
                host.accept()[0].close()
                shown = " ".join(psutil.Process(friend.pid).cmdline())
            finally:
                friend.kill()
    assert "join" in shown
    assert secret not in shown
