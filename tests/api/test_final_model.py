"""How the model of a run reaches a friend, and what both sides are told."""

import shlex
from contextlib import closing

import msgspec
import pytest

import fedgpt2
from fedgpt2.api.background_loop import Background
from fedgpt2.api.settings import from_python
from fedgpt2.api.validator import serve_validator
from fedgpt2.cli.main import main
from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import SetupError
from fedgpt2.network.link.blobs import Blob
from fedgpt2.reporting.dashboard.show_run import read_rounds
from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.reporting.observe.observer import Both
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.stop_losses import read_stop_losses
from fedgpt2.validator.final_model import final_model
from tests.api.test_join import Seen, party, until  # noqa: F401
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("short_samples")


@pytest.fixture
def group(party, monkeypatch):  # noqa: F811
    monkeypatch.setattr("fedgpt2.validator.news._RETURN_SECONDS", TIMEOUT)
    return party


def host(group, rounds=0, **validator):
    """Start a run that keeps its best weights, as `train` does, and return the command that joins it."""
    settings = {
        "device": "cpu",
        "rounds": rounds,
        "validator": {"invite": True, "host": "127.0.0.1", "port": group.port, **validator},
        "wallet": {"path": group.folder / "wallets"},
        "model": {"preset": "1x1x4x16", "vocabulary": 300},
        "data": {"source": group.text, "cache": group.folder / "cache", "windows": 2, "share": True},
        "run": {"dir": group.folder / "run", "threads": 1, "eval_windows": 2, "eval_every": 10**6, "patience": 3},
        "ranking": {"rule": "off"},
        "dashboard": {"port": 0},
    }
    config = from_python(ValidatorConfig(), None, settings)
    group.seen = Seen()
    group.board = Board()
    group.running = Background(lambda stop: serve_validator(config, stop, Both(group.seen, group.board)))
    group.stack.callback(group.running.stop)
    return until(lambda: group.seen.announced or (group.running.ended.done() and group.running.ended.result()))[0]


def kept(group, name):
    return [file.read_bytes() for file in group.folder.glob(f"homes/{name}/models/*/model.safetensors")]


def exported(group):
    folder = fedgpt2.export(group.folder / "run", group.folder / "export", overwrite=True).path
    return (folder / "model.safetensors").read_bytes()


def announced(group, *words):
    return any(all(word in line for word in words) for line in group.seen.announced)


@pytest.mark.slow
def test_each_stop_gives_the_friend_the_export_and_the_charts_its_loss(group):
    ada = None
    exports = []
    for stops in (1, 2):
        command = host(group, share_model=True)
        ada = ada or group.join("Ada", command)
        until(lambda: len(group.seen.rounds) >= 3)
        group.running.stop()
        assert kept(group, "Ada") == [exported(group)]
        assert announced(group, "Ada", "got the model")
        earlier = group.folder.glob("homes/Ada/models/earlier/*/model.safetensors")
        assert [file.read_bytes() for file in earlier] == [each for each in exports if each != exported(group)]
        exports.append(exported(group))

        with closing(Ledger(group.folder / "run" / "ledger.sqlite", reading=True)) as ledger:
            losses = set(read_stop_losses(ledger).items())
        assert len(losses) == stops
        assert losses <= set(group.board.held_out)
        assert losses <= {(row.round, row.val_loss) for row in read_rounds(group.folder / "run").rounds}
    advice = next(line for line in group.friends["Ada"].lines if "fedgpt2 sample" in line)
    assert main([*shlex.split(advice.partition("fedgpt2 ")[2]), "--prompt", "a", "--tokens", "2"]) == 0


@pytest.mark.slow
def test_a_finished_run_sends_its_model_to_waiting_friends_without_orders(group):
    command = host(group, rounds=2)
    group.join("Ada", command).wait()
    group.running.wait()
    assert not kept(group, "Ada")
    assert announced(group, "--validator.share_model")
    assert group.friends["Ada"].said("--validator.share_model")

    ada = group.join("Ada", command)
    until(lambda: group.friends["Ada"].said("cannot connect"))
    host(group, rounds=2, share_model=True)
    group.running.wait()
    assert not group.seen.rounds
    assert kept(group, "Ada") == [exported(group)]
    ada.wait()


@pytest.mark.slow
def test_both_sides_learn_that_a_friend_cannot_write_the_model(group):
    group.join("Ada", host(group, share_model=True), keep=group.folder / "secret-name")
    until(lambda: group.seen.rounds)
    (group.folder / "secret-name").touch()  # at the start, `join` would have refused it
    group.running.stop()
    assert announced(group, "Ada", "did not get", "cannot keep", "again")
    assert not announced(group, "secret-name")
    assert sum("cannot be kept" in line for line in group.friends["Ada"].lines) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("shape", "why"),
    [
        ({"n_layer": 10**9}, "n_layer"),
        pytest.param({"n_embd": 8}, "shape", marks=pytest.mark.slow(ci=False)),
        pytest.param({"n_head": "many"}, "malformed", marks=pytest.mark.slow(ci=False)),
    ],
)
def test_a_friend_without_an_order_checks_the_shape_that_the_host_states(group, monkeypatch, shape, why):
    def misstated(trained, *parts):
        model, blobs = final_model(trained, *parts)
        stated = {"shape": msgspec.to_builtins(trained.shape) | shape}
        usage = Blob.of(model.usage.codec, b"", memoryview(msgspec.json.encode(stated)))
        return msgspec.structs.replace(model, usage=usage.ref), blobs | {usage.ref.digest: usage}

    monkeypatch.setattr("fedgpt2.validator.news.final_model", misstated)
    ada = group.join("Ada", host(group, rounds=1))
    group.running.wait()
    ada.stop()
    ada = group.join("Ada", host(group, rounds=1, share_model=True))
    group.running.wait()
    with pytest.raises(SetupError, match="not kept"):
        ada.wait()
    assert announced(group, "did not get", "cannot keep")
    assert group.friends["Ada"].said(why)
    assert not kept(group, "Ada")
