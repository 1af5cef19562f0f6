"""Links last as long as their run, and host and friends agree on who is there."""

import shutil
import socket
from types import SimpleNamespace

import pytest

from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.device import memory
from tests.api.test_join import party, until  # noqa: F401  (a fixture)
from tests.federation.federation import free_port

pytestmark = pytest.mark.usefixtures("short_samples")


@pytest.fixture
def run(party):  # noqa: F811
    return party


@pytest.mark.slow
def test_a_resumed_run_keeps_its_port_or_says_which_links_are_dead(run):
    command = run.host(share=True, default_port=True)
    port = run.port
    run.running.stop()
    run.port = free_port()
    assert run.host(share=True, default_port=True) == command
    run.running.stop()
    with socket.create_server(("127.0.0.1", port)):
        line = run.host(share=True, default_port=True)
    assert "link 1 no longer works" in line
    assert f":{port}/" not in run.invite("--list")


@pytest.mark.slow
def test_both_sides_learn_that_the_host_has_lost_its_key(run):
    command = run.host(share=True)
    run.running.stop()
    shutil.rmtree(run.folder / "wallets")
    assert "--wallet.path" in run.host(share=True)
    run.join("Ada", command)
    until(lambda: run.friends["Ada"].said("new link") and run.seen.said("was refused"))
    run.trains_with(run.join("Bob", run.invite("--list")))


@pytest.mark.slow
def test_a_friend_waits_while_the_host_runs_something_else(run):
    command = run.host(share=True)
    run.running.stop()
    (run.folder / "run").rename(run.folder / "first")
    run.host(share=True)
    ada = run.join("Ada", command)
    until(lambda: run.friends["Ada"].said("another run") and run.seen.said("another run"))
    run.running.stop()
    shutil.rmtree(run.folder / "run")
    (run.folder / "first").rename(run.folder / "run")
    run.host(share=True)
    run.trains_with(ada)


@pytest.mark.slow
def test_a_second_machine_with_the_same_key_takes_another_and_works(run):
    command = run.host(share=True)
    run.trains_with(run.join("Ada", command))
    shutil.copytree(run.folder / "homes/Ada/default", run.folder / "homes/clone/default")
    run.join("clone", command)
    until(lambda: any(sum(miner.admitted for miner in record.miners) == 2 for record in run.seen.rounds))
    assert run.friends["clone"].said("same key")
    assert not run.friends["Ada"].said("same key")


@pytest.mark.slow
def test_a_friend_with_too_little_memory_is_told_so_and_hears_of_the_end(run, monkeypatch):
    command = run.host(share=True, share_model=True)
    with monkeypatch.context() as patch:
        patch.setattr(memory, "usable_memory", lambda _device: 10**8)
        run.join("Ada", command)
    until(lambda: run.friends["Ada"].said("of memory"))
    run.trains_with(run.join("Bob", command))
    run.running.stop()
    assert run.friends["Ada"].said("the run was stopped")
    assert not run.friends["Ada"].said("sequences from")
    assert any((run.folder / "homes/Ada/models").glob("*/model.safetensors"))


@pytest.mark.slow
def test_a_friend_learns_at_the_start_that_the_model_cannot_be_kept(run, monkeypatch):
    command = run.host(share=True)
    (run.folder / "file").touch()
    with pytest.raises(UsageError, match="--keep"):
        run.join("Ada", command, keep=run.folder / "file" / "models")
    monkeypatch.setattr(
        "fedgpt2.miner.final_model.shutil", SimpleNamespace(disk_usage=lambda _: SimpleNamespace(free=1))
    )
    run.join("Bob", command)
    until(lambda: run.friends["Bob"].said("make room"))


@pytest.mark.slow
def test_both_sides_name_the_package_that_a_relay_needs(run, monkeypatch):
    monkeypatch.setattr("fedgpt2.network.link.relay.find_spec", lambda _name: None)
    command = run.host(share=True)
    assert "pip install" in run.invite("--relay", "public", code=SetupError.exit_code)
    before, _, secret = command.rpartition("/")
    relayed = f"{before}/via/{'ab' * 32}@https://relay.invalid/{secret}"
    with pytest.raises(SetupError, match="pip install"):
        run.join("Ada", relayed)
    run.trains_with(run.join("Ada", relayed, use_relay=False))
