"""`train` while it works alone: a plain loop that still has records and receipts, and lets a friend in."""

import json
import os
import signal
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import groupby

import psutil
import pytest
import torch

import fedgpt2
from fedgpt2.api.language_model import open_any
from fedgpt2.api.settings import from_python
from fedgpt2.api.train import programs_of
from fedgpt2.cli.main import main
from fedgpt2.config import Codec, Run, TrainConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.direct_rounds import one_step_flags, why_checked
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.system.free_ports import free_ports
from fedgpt2.validator.step.training_state import Training


class Seen(Observer):
    """Keeps the lines, and calls `after` with each record."""

    def __init__(self, after=lambda _record: None):
        self.lines = []
        self.notice = self.announce = self.lines.append
        self.round_done = after


@pytest.fixture
def train(tmp_path, words, short_samples):
    def run(name="run", observer=None, **changes):
        settings = {
            "device": "cpu",
            "tokens": 6000,
            "model": {"preset": "1x2x16x16", "vocabulary": 300},
            "data": {"source": str(words), "cache": str(words.parent / "cache")},
            "optimizer": {"name": "adamw", "lr": 0.01, "batch": 256, "warmup": 2},
            "run": {"dir": str(tmp_path / name), "threads": 1, "patience": 10**6},
            "wallet": {"path": str(tmp_path / "wallets")},
            "validator": {"port": 0},
        }
        for key, value in changes.items():
            settings[key] = settings.get(key, {}) | value if isinstance(value, dict) else value
        return fedgpt2.train(observer=observer or Seen(), **settings)

    return run


def last_weights(run):
    return run.load_model(max(run.checkpoints))[0].weights.flat


def is_direct(record):
    return record.bytes.up == record.bytes.down == 0 and record.gate is None


@pytest.mark.slow
@pytest.mark.usefixtures("in_fp32")
def test_it_trains_as_a_loop_with_torchs_adamw_does(train, monkeypatch):
    batches = []
    take_steps = Training.take_steps

    def noted(batch):
        batches.append(batch)
        return batch

    monkeypatch.setattr(Training, "take_steps", lambda self, given, *rest: take_steps(self, map(noted, given), *rest))
    run = train()

    model = build_network(run.shape, random_weights(run.shape, Run().seed)).requires_grad_()
    groups = [{"params": [each], "weight_decay": 0.1 * (each.ndim > 1)} for each in model.parameters()]
    optimizer = torch.optim.AdamW(groups, betas=(0.8, 0.99))
    for windows, lr in batches:
        tokens = torch.tensor(windows.tokens).long()
        torch.nn.functional.cross_entropy(model.logits(model(tokens[:, :-1])).mT, tokens[:, 1:]).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        for group in optimizer.param_groups:
            group["lr"] = lr
        optimizer.step()
        optimizer.zero_grad()
    assert torch.dist(last_weights(run), model.weights.flat) < 1e-3 * model.weights.flat.norm()

    records = list(run.records())
    assert all(map(is_direct, records))
    assert len(records) < len(batches) / 2
    assert sum(record.tokens for record in records) == 6000
    assert [record.parent for record in records[1:]] == [record.model for record in records[:-1]]
    (receipts,) = run.path.glob("miners/*/receipts.jsonl")
    kept = [json.loads(json.loads(line)["payload"]) for line in receipts.read_text().splitlines()]
    assert [each["model"] for each in kept] == [record.model for record in records]
    assert main(["ranking", "--run.dir", str(run.path), "--replay"]) == 0


@pytest.mark.slow
def test_the_length_of_the_rounds_does_not_change_the_weights(train, monkeypatch):
    fast = train("fast")
    monkeypatch.setattr("fedgpt2.validator.direct_rounds._SECONDS", 0.0)
    slow = train("slow")
    assert max(slow.checkpoints) > max(fast.checkpoints)
    assert torch.equal(last_weights(slow), last_weights(fast))


@pytest.mark.slow
def test_the_screens_know_direct_rounds_and_the_hosts_machine(train):
    run = train(rounds=1)
    assert [record.is_direct for record in run.records()] == [True]
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        assert list(ledger.names().values()) == ["host"]


@pytest.mark.slow
def test_a_run_that_goes_on_renews_its_export(train):
    weights = [(train(rounds=rounds).path / "export" / "model.safetensors").read_bytes() for rounds in (1, 3)]
    assert weights[0] != weights[1]


@pytest.mark.slow
def test_typed_rounds_are_steps(train):
    run = train(rounds=12, tokens=0)
    state = json.loads((run.path / "checkpoints" / run.checkpoints[12] / "state.json").read_text())
    assert state["optimizer_steps"] == 12


@pytest.mark.slow(ci=False)
@pytest.mark.federation
def test_two_processes_train_as_one_does(train):
    before = set(psutil.Process().children())
    precise = {"precision": "fp32"}  # some CPUs prefer bf16
    one = last_weights(train("one", gradient=precise))
    two = last_weights(train("two", device="cpu,cpu", gradient=precise | {"micro_batch": 8}))
    assert 0 < torch.dist(one, two) < 1e-4 * one.norm()
    assert not [each for each in set(psutil.Process().children()) - before if "miner" in each.cmdline()]


@pytest.mark.slow
@pytest.mark.parametrize("direct", ["on", pytest.param("off", marks=pytest.mark.slow(ci=False))])
def test_ctrl_c_exports_the_latest_weights_if_they_are_the_best(train, direct):
    seen = Seen(lambda record: record.round == 25 and os.kill(os.getpid(), signal.SIGTERM))
    run = train(
        observer=seen, direct=direct, tokens=0, optimizer={"lr": 1e-3}, run={"eval_every": 20}, handle_signals=True
    )
    assert list(run.val_loss()) == [20]
    assert json.loads((run.path / "export" / "run.json").read_text())["rounds"] == max(run.checkpoints) >= 25
    assert from_python(TrainConfig(), None, {"run": {"dir": run.path}}).direct == direct


@pytest.mark.slow
def test_a_run_that_diverges_names_the_learning_rate(train):
    with pytest.raises(SetupError, match=r"diverged.*--optimizer\.lr"):
        train(optimizer={"lr": 1e30})


def with_a_friend(train, tmp_path, leaves_after, ends_after, seen=None, **changes):
    """Train; a friend joins after round 3. The two conditions get each record, and `seen` the host's lines."""

    def after(record):
        if record.round == 3:
            link = next(line for line in seen.lines if "fedgpt2 join" in line).partition("join ")[2].split()[0]
            home = {"wallet": {"path": tmp_path / "friend"}, "run": {"dir": tmp_path / "friend", "threads": 1}}
            home["data"] = {"cache": tmp_path / "friend"}
            miner = fedgpt2.start_miner(observer=told, validator=link.strip("'"), device="cpu", **home)
            friend.enter_context(miner)
        if leaves_after(record):
            leaving.submit(friend.close)  # it takes leave of the validator, whose event loop calls this function
        if ends_after(record):
            os.kill(os.getpid(), signal.SIGTERM)

    seen = seen or Seen()
    seen.round_done = after
    told = Seen()
    (port,) = free_ports(1)
    place = {"port": port, "host": "127.0.0.1"}
    endless = {"tokens": 0, "handle_signals": True}
    shared = {"share": True} | changes.pop("data", {})
    with ExitStack() as friend, ThreadPoolExecutor(1) as leaving:
        return train(observer=seen, validator=place, data=shared, **endless, **changes)


@pytest.mark.slow
@pytest.mark.federation
@pytest.mark.parametrize("device", ["cpu", pytest.param("cpu,cpu", marks=pytest.mark.slow(ci=False))])
def test_rounds_are_checked_for_as_long_as_a_friend_takes_part(train, tmp_path, monkeypatch, device):
    monkeypatch.setattr("fedgpt2.validator.direct_rounds._RETURN_SECONDS", 0.0)
    monkeypatch.setattr("fedgpt2.validator.plan.lineup.TRIAL_SECONDS", 1e9)  # the friend stays, however slow
    shared = []
    states = []

    def leaves_after(record):
        if sum(miner.admitted for miner in record.miners) == 2:
            shared.append(record)
        return len(shared) >= 4

    def ends_after(record):
        return len(shared) >= 4 and is_direct(record)

    def noted(self, *args, **kwargs):
        assert not any(each() for each in states), "the buffers of the rounds before are not free"
        build(self, *args, **kwargs)
        states.extend(map(weakref.ref, (self.weights.flat, self.aggregate.flat)))

    build = Training.__init__
    monkeypatch.setattr(Training, "__init__", noted)
    streaming = {"direct": "on", "round": {"streaming": "on"}}
    records = list(with_a_friend(train, tmp_path, leaves_after, ends_after, device=device, **streaming).records())
    assert [kind for kind, _ in groupby(map(is_direct, records))] == [True, False, True]
    assert [record.parent for record in records[1:]] == [record.model for record in records[:-1]]
    assert all(record.evidence.agreements for record in shared)
    assert len({miner.hotkey for record in records for miner in record.miners}) == 2


@pytest.mark.slow
@pytest.mark.federation
def test_a_machine_without_room_for_checks_goes_on_alone(train, tmp_path, monkeypatch):
    refused = []

    def too_small(*_arguments):
        refused.append(True)
        raise SetupError("this run needs more memory")

    monkeypatch.setattr("fedgpt2.api.own_miner.check_machine", too_small)
    run = with_a_friend(train, tmp_path, lambda _record: False, lambda _record: bool(refused))
    assert all(map(is_direct, run.records()))
    assert refused == [True]


@pytest.mark.slow
@pytest.mark.federation
def test_a_host_whose_miner_cannot_start_goes_on_alone(train, tmp_path, words):
    text = tmp_path / "text.txt"
    text.write_bytes(words.read_bytes())
    seen = Seen()

    def ends_after(record):
        if record.round == 2:
            text.rename(tmp_path / "renamed.txt")
            (tmp_path / "run" / "kept-rows").rename(tmp_path / "renamed")
        return any("its own miner cannot start" in line for line in seen.lines)

    run = with_a_friend(train, tmp_path, lambda _record: False, ends_after, seen, data={"source": str(text)})
    assert all(map(is_direct, run.records()))


@pytest.mark.parametrize(
    ("typed", "budget"),
    [
        ({}, 0.1),
        ({"codec": {"gradient": "fp32"}}, 0.1),
        ({"direct": "off"}, 1),
        ({"direct": "on", "ranking": {"audits": 2}}, 1),
    ],
)
def test_a_typed_setting_of_the_checks_lifts_their_budget(tmp_path, typed, budget):
    config = from_python(TrainConfig(), None, typed | {"run": {"dir": tmp_path}, "device": "cpu"})
    validator, _ = programs_of(config, ["cpu"])
    assert resolve(validator).run.check_budget == budget


@pytest.mark.slow
@pytest.mark.federation
def test_without_direct_rounds_its_own_miner_sends_gradients_and_each_step_is_tested(train):
    run = train(rounds=2, direct="off")
    assert [bool(record.gate and record.miners[0].admitted) for record in run.records()] == [True, True]
    assert json.loads((run.path / "config.json").read_text())["settings"]["run"]["check_budget"] == 1


@pytest.mark.parametrize(
    ("config", "typed", "direct"),
    [
        (None, {"rounds": 5, "optimizer": {"clip": 0.5}, "data": {"share": True}}, "on"),
        (TrainConfig(), {}, "on"),
        (None, {"direct": "on", "aggregation": {"tolerance": 0.1}}, "on"),
        (None, {"aggregation": {"gate": True}}, "off"),
        (TrainConfig(codec=Codec(gradient="fp32")), {}, "off"),
        (None, {"ranking": {"audits": 2}}, "off"),
        (None, {"miners": 1}, "off"),
        (None, {"followers": {"port": 9000}}, "off"),
    ],
)
def test_a_setting_of_the_checks_selects_them(tmp_path, config, typed, direct):
    assert from_python(TrainConfig(), config, typed | {"run": Run(str(tmp_path))}).direct == direct


@pytest.mark.parametrize("typed", [{"direct": "yes"}, {"direct": "on", "miners": 2}])
def test_an_impossible_choice_is_refused(train, typed):
    with pytest.raises(UsageError, match="--direct"):
        train(**typed)


@pytest.mark.parametrize(
    ("typed", "cause"),
    [
        ({"aggregation": {"gate": True}}, "--aggregation.gate"),
        ({"round": {"streaming": "on"}}, "--round.streaming on"),
        ({"miners": 1, "ranking": {"audits": 2}}, "--miners"),
        ({"direct": "off"}, "--direct is off"),
    ],
)
def test_the_cause_of_checked_rounds_is_known(tmp_path, typed, cause):
    parsed = from_python(TrainConfig(), None, typed | {"run": Run(str(tmp_path))})
    passed_on = from_python(TrainConfig(), parsed, {})  # as the command passes its settings to `train`
    assert why_checked(passed_on).startswith(cause)


@pytest.mark.slow
def test_settings_that_shorten_the_rounds_are_named_once(train):
    lines = []
    train(observer=Lines(lines.append), rounds=3, checkpoint={"every": 2})
    (line,) = (line for line in lines if "only one step" in line)
    assert "--rounds and --checkpoint.every" in line
    assert one_step_flags(TrainConfig(tokens=1000)) == []


@pytest.mark.slow
def test_an_export_of_an_earlier_round_has_the_weights_of_that_round(train, tmp_path):
    run = train(rounds=3, checkpoint={"every": 1, "keep": 3})
    exported = fedgpt2.export(run.path, tmp_path / "out", round=2)
    weights = open_any(exported.path).network.weights.flat
    assert exported.round == 2
    assert torch.equal(weights, run.load_model(2)[0].weights.flat)
    assert not torch.equal(weights, last_weights(run))
