"""Whole simulations: the same round as a validator's, deterministic, and as good as one big batch."""

import asyncio
import json
import textwrap
import threading
from dataclasses import asdict, replace
from pathlib import Path

import numpy as np
import pytest
import torch

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Data
from fedgpt2.data.sources import divide, open_source
from fedgpt2.errors import NoMinersError, Reason, Refused, SetupError, UsageError
from fedgpt2.event_loop import Stop
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.protocol.deal import Range
from fedgpt2.protocol.digests import model_digest
from fedgpt2.protocol.identity.signing import is_hotkey
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run import checkpoints
from fedgpt2.tools.simulate import honest_miners, program
from fedgpt2.tools.simulate.attacks.base import Submission, encode
from fedgpt2.tools.simulate.program import run_simulation, simulate
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator import checked_rounds, training_loop
from fedgpt2.validator import program as validator_program
from fedgpt2.validator import round as validator_round
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.rules import Mean, Median
from tests.support.waiting import FOREVER, TIMEOUT

SGD = {"name": "sgd", "lr": 0.3, "min_lr_factor": 1.0, "warmup": 0, "momentum": 0.0, "clip": 0.0}
MEAN = {"rule": "mean", "gate": False}
KEYS = {"settings", "val_loss", "final_val_loss", "final_bits_per_byte", "unigram_loss", "miners", "rounds"}
MINER = {"hotkey", "hostile", "rank", "rating", "weight", "pay", "unpaid"}
ROUND = {
    "round",
    "applied",
    "reason",
    "train_loss",
    "val_loss",
    "val_bits_per_byte",
    "hostile_share",
    "cosine",
    "seconds",
}


def timeless(result):
    """The document without its seconds, as JSON."""
    document = result.document()
    return json.dumps({**document, "rounds": [{**row, "seconds": 0} for row in document["rounds"]]}, allow_nan=False)


class ScriptedAttack:
    """An attack that sends what `reply(view, i)` returns, and keeps its views."""

    def __init__(self, reply):
        self.reply = reply
        self.views = []

    def __call__(self, view):
        self.views.append(view)
        return [self.reply(view, i) for i in range(view.f)]


def simulate_attack(small, reply, **changes):
    """A simulation of an attack by `reply`: its result, and the attack."""
    attack = ScriptedAttack(reply)
    return simulate(small(**{"byzantine": 1, **changes}), attack=lambda: attack), attack


def minus_the_mean(view, i):
    return encode(view.orders[i], -view.honest().mean(0) * (1 + 0.1 * i))


def test_the_round_is_the_validators_own():
    assert program.run_rounds is training_loop.run_rounds
    assert checked_rounds.lead_round is validator_round.lead_round
    assert checked_rounds.JudgedRound is validator_round.JudgedRound
    assert program.open_run is validator_program.open_run


@pytest.mark.slow
def test_the_document_has_the_names_of_the_design(small):
    config = small(byzantine=1, ranking={"rule": "verified", "audits": 8})  # the document states what `auto` became
    document = simulate(config).document()
    assert set(document) == KEYS
    expected = asdict(config)
    expected["optimizer"] |= {"warmup_exchanges": 9}
    expected["ranking"] |= {"period": 1000, "proof": "exact"}
    for name, given in expected.items():  # groups also have the values that follow from the settings
        stated = document["settings"][name]
        assert stated.items() >= given.items() if isinstance(given, dict) else stated == given
    assert [set(row) for row in document["rounds"]] == [ROUND] * 2
    assert [set(miner) for miner in document["miners"]] == [MINER] * 4
    assert sorted(miner["rank"] for miner in document["miners"]) == [1, 2, 3, 4]
    assert all(miner["rating"] is not None for miner in document["miners"])
    assert document["val_loss"] == [row["val_loss"] for row in document["rounds"]]
    assert document["final_val_loss"] == document["val_loss"][-1]
    assert all(is_hotkey(miner["hotkey"]) for miner in document["miners"])
    assert all(row["cosine"] > 0.9 and row["hostile_share"] == 0.0 for row in document["rounds"])


def test_settings_of_another_type_are_refused_at_once():
    with pytest.raises(
        UsageError,
        match=r"SimulationConfig\(model='tiny'\): not of type Model, such as Model\(preset='nano', init=''",
    ):
        program.SimulationConfig(model="tiny")
    with pytest.raises(UsageError, match=r"Data\(windows='2'\): not of type int"):
        Data(windows="2")


@pytest.mark.slow
@pytest.mark.parametrize("attack", [pytest.param("none", marks=pytest.mark.slow(ci=False)), "sign_flip"])
def test_a_seed_decides_everything(small, attack):
    config = small(attack=attack, byzantine=1)
    first, again = simulate(config), simulate(config)
    other = simulate(replace(config, run=replace(config.run, seed=2)))
    assert timeless(first) == timeless(again)
    assert first.val_loss != other.val_loss
    assert {m.hotkey for m in first.miners} != {m.hotkey for m in other.miners}


@pytest.mark.slow
def test_which_miners_are_hostile_is_drawn(small):
    drawn = [
        [m.hostile for m in simulate(small(attack="late", byzantine=2, rounds=1, run={"seed": seed})).miners]
        for seed in range(3)
    ]
    assert all(sum(hostile) == 2 for hostile in drawn)
    assert len(set(map(tuple, drawn))) > 1


@pytest.mark.slow
@pytest.mark.gpt2_vocabulary
def test_miners_at_one_step_are_one_big_batch(small, tmp_path):
    config = small(rounds=5, optimizer=SGD, aggregation=MEAN, run={"dir": str(tmp_path / "run"), "eval_every": 9})
    assert simulate(config).finished
    shape = config.model.shape
    name = checkpoints.checkpoint_name(5)
    kept = checkpoints.load(tmp_path / "run" / "checkpoints", name, shape.schema(), None).model
    weights = initialise(shape, config.run.seed)
    before = weights.clone()
    _big_batch(config, weights)
    apart = max(float((kept[name] - view).abs().max()) for name, view in weights.views.items())
    assert apart <= 1e-6
    assert float((weights.flat - before.flat).abs().max()) > 0.01


def _big_batch(config, weights):
    """Plain gradient descent over all miners' windows at once."""
    corpus = divide(open_source(config.data), config.data, 64, config.run.seed, shuffled=True)
    gradient = FlatState(weights.schema)
    size = config.miners * config.data.windows
    for step in range(config.rounds):
        batch = corpus.sequences([Range(0, step * size, (step + 1) * size)])
        Exact(64, "fp32")(GPT2(config.model.shape, weights), batch, out=gradient, stop=threading.Event())
        weights.flat.sub_(gradient.flat, alpha=0.3)
    corpus.close()


@pytest.mark.slow
@pytest.mark.parametrize("codec", [pytest.param("fp32", marks=pytest.mark.slow(ci=False)), "bf16"])
def test_both_codecs_learn(small, codec):
    result = simulate(small(rounds=6, codec={"state": codec, "gradient": codec}, optimizer={"warmup": 0, "lr": 1e-2}))
    assert result.val_loss[-1] < result.val_loss[0] - 0.05


@pytest.mark.slow
def test_honest_miners_have_the_same_text_whatever_admitted_answers_the_others_send(small):
    windows = {"none": {}, "sign_flip": {}}
    for attack, seen in windows.items():

        def note(task, seen=seen):
            seen[task.order.receiver] = task.windows
            return honest_miners.as_asked(task)

        simulate(small(attack=attack, byzantine=1, rounds=2), behaviours=dict.fromkeys(range(4), note))
    assert len(windows["sign_flip"]) == 3
    for hotkey, kept in windows["sign_flip"].items():
        assert np.array_equal(kept, windows["none"][hotkey])


@pytest.mark.slow
@pytest.mark.gpt2_vocabulary
def test_absent_miners_are_not_asked_and_none_are_honest(small):
    absent = simulate(small(attack="absent", byzantine=2))
    assert sorted(m.weight > 0 for m in absent.miners) == [False, False, True, True]
    assert sum(len(a.statuses) for a in absent.board.miners.values()) == 2
    honest = simulate(small(attack="none", byzantine=2))
    assert all(m.weight > 0 and not m.hostile for m in honest.miners)


@pytest.mark.slow
def test_the_view_is_the_round(small):
    result, attack = simulate_attack(small, minus_the_mean, byzantine=2, aggregation=MEAN, miners=5)
    first, second = attack.views
    assert (first.round, second.round, first.f) == (1, 2, 2)
    assert [o.receiver for o in first.orders] == [o.receiver for o in second.orders]
    assert {o.receiver for o in first.orders} == {m.hotkey for m in result.miners if m.hostile}
    assert first.before is None
    assert first.aggregate is None
    assert first.shares == (0.0, 0.0)
    assert second.shares == pytest.approx((0.2, 0.2))
    assert torch.equal(second.honest(), second.honest())
    assert second.honest().shape == (3, second.weights.numel())
    assert second.windows(1).shape == (2, 17)
    assert second.pipeline == Pipeline((), Mean())
    assert [row.hostile_share for row in result.rounds] == pytest.approx([0.4, 0.4])


@pytest.mark.slow
def test_attacks_see_the_previous_weights_and_the_unclipped_aggregate(small):
    kept = []

    def reply(view, i):
        before, formed = (None if t is None else t.clone() for t in (view.before, view.aggregate))
        kept.append((view.weights.clone(), before, formed))
        return encode(view.orders[i], view.honest()[0] * 0.5)

    simulate_attack(small, reply, optimizer={**SGD, "clip": 1e-3}, aggregation=MEAN)
    (start, _, _), (moved, before, formed) = kept
    assert torch.equal(before, start)
    step = (start - moved) / 0.3
    assert float(step.norm()) == pytest.approx(1e-3, rel=1e-3)
    assert float(formed.norm()) > 0.1
    assert float(torch.nn.functional.cosine_similarity(step, formed, dim=0)) == pytest.approx(1.0, abs=1e-4)


@pytest.mark.slow
def test_attacks_see_the_runs_own_rule(small):
    _, attack = simulate_attack(small, minus_the_mean, miners=5, rounds=1, aggregation={"rule": "median"})
    assert attack.views[0].pipeline == Pipeline((), Median())


@pytest.mark.slow
def test_attacks_compute_at_any_weights_on_any_windows(small):
    found = []

    def reply(view, i):
        found.append((view.gradient(view.weights, view.windows(i)), view.gradient(view.weights * 0.5, view.windows(i))))
        return encode(view.orders[i], found[-1][0])

    result, _ = simulate_attack(small, reply, rounds=1, aggregation=MEAN)
    assert not torch.equal(*found[0])
    assert result.rounds[0].hostile_share == pytest.approx(0.25)  # an honest answer as any other


@pytest.mark.slow
def test_the_honest_gradients_are_never_copied(small, monkeypatch):
    asked = []
    gradients = honest_miners.HonestMiners.gradients
    monkeypatch.setattr(honest_miners.HonestMiners, "gradients", lambda self: asked.append(1) or gradients(self))
    late = Refused(Reason.LATE, "no answer by the deadline")
    simulate_attack(small, lambda view, i: late, rounds=1, miners=5)
    assert len(asked) == 1  # for the cosine of the aggregate; the attack asked for none
    storages = []
    simulate_attack(small, lambda view, i: storages.append(view.honest().untyped_storage().data_ptr()) or late)
    assert len(set(storages)) == 1


REFUSALS = {
    "NaN": (lambda view, i: encode(view.orders[i], view.weights * float("nan")), "refused", "non_finite"),
    "stale": (lambda view, i: replace(minus_the_mean(view, i), parent="0" * 64), "refused", "wrong_parent"),
    "oversize": (
        lambda view, i: replace(minus_the_mean(view, i), data=memoryview(bytearray(1 << 23))),
        "refused",
        "too_large",
    ),
    "wrong shape": (
        lambda view, i: replace(
            minus_the_mean(view, i),
            header=minus_the_mean(view, i).header.replace(b"[300,16]", b"[16,300]"),
        ),
        "refused",
        "wrong_shape",
    ),
    "not offered": (lambda view, i: replace(minus_the_mean(view, i), codec="int8"), "refused", "unsupported_codec"),
    "a copy": (lambda view, i: encode(view.orders[i], view.honest()[0].clone()), "refused", "duplicate"),
    "late": (lambda view, i: Refused(Reason.LATE, "no answer by the deadline"), "failed", "late"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSALS)
def test_an_invalid_submission_is_refused_for_its_reason(small, case):
    reply, status, reason = REFUSALS[case]
    # four are enough for a step; without logs, equal values are equal bodies
    result, attack = simulate_attack(small, reply, rounds=1, miners=5, gradient={"log": "off"})
    (account,) = [a for a in result.board.miners.values() if a.hotkey == attack.views[0].orders[0].receiver]
    assert (dict(account.statuses), dict(account.reasons)) == ({status: 1}, {reason: 1})
    assert result.rounds[0].hostile_share == 0.0


@pytest.mark.slow
def test_a_submission_may_be_read_only_memory(small):
    def reply(view, i):
        sent = minus_the_mean(view, i)
        return Submission(sent.header, memoryview(bytes(sent.data)), sent.codec, sent.parent)

    result, _ = simulate_attack(small, reply, rounds=1, aggregation=MEAN)
    assert result.rounds[0].hostile_share == pytest.approx(0.25)


@pytest.mark.slow
def test_a_behaviour_takes_the_place_of_one_miners_gradient(small):
    tasks, plain = [], simulate(small(rounds=1))

    def half(task):
        tasks.append(task)
        return task.gradient(task.weights, task.windows[:1])

    result = simulate(small(rounds=1), behaviours={2: half})
    (task,) = tasks
    assert (task.round, task.windows.shape) == (1, (2, 17))
    assert result.final_val_loss != plain.final_val_loss
    assert simulate(small(rounds=1), behaviours={2: honest_miners.as_asked}).final_val_loss == plain.final_val_loss


@pytest.mark.slow
def test_a_behaviour_may_send_what_it_likes_or_nothing(small):
    def now_and_then(task):
        return None if task.round == 1 else torch.randn(task.weights.shape, generator=task.rng) * 1e-3

    result = simulate(small(miners=5), behaviours={0: now_and_then})
    account = result.board.miners["miner-0"]
    assert dict(account.statuses) == {"failed": 1, "admitted": 1}
    assert dict(account.reasons) == {"unreachable": 1}
    assert all(row.cosine is not None for row in result.rounds)


@pytest.mark.slow
def test_a_loss_that_is_no_number_is_no_answer(small):
    def broken(task):
        return task.gradient(task.weights * float("inf"), task.windows)

    result = simulate(small(rounds=1), behaviours={1: broken})
    assert dict(result.board.miners["miner-1"].reasons) == {"compute_failed": 1}


@pytest.mark.slow
def test_a_quorum_is_met_by_others_every_round(small):
    result = simulate(small(rounds=4, round={"quorum": 0.5}, aggregation={"rule": "mean"}))
    accounts = result.board.miners.values()
    assert sum(a.statuses["admitted"] for a in accounts) == 8
    assert sum(a.reasons["cancelled"] for a in accounts) == 8
    assert len([a for a in accounts if a.statuses["admitted"]]) > 2


@pytest.mark.slow(ci=False)
def test_what_a_quorum_leaves_out_depends_on_the_seed_only(small):
    config = small(miners=6, byzantine=2, attack="mimic", rounds=3, round={"quorum": 0.5}, aggregation={"rule": "mean"})
    first, again = simulate(config), simulate(config)
    assert timeless(first) == timeless(again)
    other = simulate(replace(config, run=replace(config.run, seed=2)))
    left_out = [[account.reasons["cancelled"] for account in run.board.miners.values()] for run in (first, other)]
    assert left_out[0] != left_out[1]


@pytest.mark.slow
def test_honest_bodies_are_received_where_they_were_computed(small, monkeypatch):
    def no_copy(pool, owner, size):
        raise AssertionError(owner)

    monkeypatch.setattr("fedgpt2.tools.simulate.miners.MemoryPool.lease", no_copy)
    assert simulate(small(rounds=1)).rounds[0].applied


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "line"),
    [
        ({"attack": "nonsense", "byzantine": 1}, "--attack nonsense: no such attack; one of none, absent, sign_flip, "),
        ({"byzantine": 4}, "--byzantine 4: at most 3, one miner must be honest"),
        ({"attack": "sign_flip"}, "--attack sign_flip: set --byzantine, the number of hostile miners, to at least 1"),
        ({"aggregation": {"rule": "vote"}}, "--aggregation.rule vote: no such rule"),
        ({"codec": {"gradient": "zip"}}, "--codec.gradient zip: no such codec"),
        ({"codec": {"update": "zip"}}, "--codec.update zip: no such codec; one of int8, int4"),
        ({"codec": {"update": "int4", "state": "bf16"}}, "--codec.update int4: needs --codec.state fp32"),
        ({"model": {"preset": "giant"}}, "--model.preset giant: no such preset"),
        ({"gradient": {"strategy": "guess"}}, "--gradient.strategy guess: no such strategy; one of"),
        ({"data": {"seq_len": 65}}, "--data.seq_len 65: the context length of 2x2x16x64x300 is 64 tokens"),
    ],
)
def test_settings_that_make_no_run_are_one_line(small, changes, line):
    with pytest.raises(UsageError) as caught:
        simulate(small(**changes))
    assert str(caught.value).startswith(line)
    assert "\n" not in str(caught.value)


def test_a_folder_that_holds_something_is_left_alone(small, tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(UsageError, match=r"not empty, and no simulation of --run\.seed 1337"):
        simulate(small(run={"dir": str(tmp_path)}))
    (tmp_path / "config.json").write_text('{"run_id": "0123"}')
    with pytest.raises(UsageError, match="choose a new folder"):
        simulate(small(run={"dir": str(tmp_path)}))
    assert (tmp_path / "notes.txt").read_text() == "mine"


@pytest.mark.slow
def test_a_simulation_goes_on_where_it_ended(small, tmp_path):
    """As if there had been no end: the schedule, the text, the windows it is scored on are those of the whole."""
    schedule = {"horizon": 4}
    whole = simulate(small(rounds=4, optimizer=schedule, run={"dir": str(tmp_path / "whole")}))
    parts = [
        simulate(small(rounds=rounds, optimizer=schedule, run={"dir": str(tmp_path / "parts")})) for rounds in (2, 4)
    ]
    assert [row.round for row in parts[1].rounds] == [1, 2, 3, 4]
    assert parts[1].val_loss == whole.val_loss
    assert parts[1].miners == whole.miners
    assert [row.cosine is None for row in parts[1].rounds] == [True, True, False, False]
    with pytest.raises(UsageError, match=r"no simulation of --run\.seed 7"):
        simulate(small(rounds=6, run={"dir": str(tmp_path / "parts"), "seed": 7}))


@pytest.mark.slow
def test_a_simulation_that_is_over_is_reported_whole_again(small, tmp_path):
    once, again = (simulate(small(run={"dir": str(tmp_path)})) for _ in range(2))
    assert again.final_val_loss == once.final_val_loss is not None
    assert (again.miners, again.board) == (once.miners, replace(once.board, start=again.board.start))
    assert again.rounds == tuple(replace(row, cosine=None) for row in once.rounds)


def test_more_miners_wanted_than_take_part(small):
    with pytest.raises(NoMinersError, match=r"4 miners take part, --round\.min_miners is 5"):
        simulate(small(round={"min_miners": 5}))


@pytest.mark.slow
def test_a_training_that_diverges_says_so(small):
    with pytest.raises(SetupError, match="training has diverged"):
        simulate(small(rounds=3, optimizer={**SGD, "lr": 1e9}, aggregation=MEAN))


@pytest.mark.slow
@pytest.mark.parametrize("attack", ["copy", "gaussian", "replay_aggregate", "time_coupled"])
def test_an_attack_on_honest_gradients_fails_where_there_are_none(small, attack):
    config = small(
        byzantine=1,
        attack=attack,
        optimizer={**SGD, "lr": 1e30},
        aggregation=MEAN,
        run={"eval_every": 9},
    )
    with pytest.raises(SetupError, match="training has diverged"):
        simulate(config)


@pytest.mark.slow(ci=False)
def test_fifty_miners_each_have_text_of_their_own(small):
    text = {"source": "sample", "windows": 1}
    result = simulate(small(miners=50, byzantine=12, attack="nan", rounds=1, data=text))
    fates = [status for account in result.board.miners.values() for status in account.statuses]
    assert (fates.count("admitted"), fates.count("refused")) == (38, 12)
    assert (result.rounds[0].hostile_share, result.rounds[0].cosine) == (0.0, pytest.approx(1.0, abs=0.1))


@pytest.mark.slow
async def test_told_to_stop_it_ends_soon_with_what_there_is(small):
    stop, began = Stop(), threading.Event()

    def slow(task):
        if task.round == 2:
            began.set()
            while True:
                task.gradient(task.weights, task.windows)  # until it is called off
        return task.gradient(task.weights, task.windows)

    running = asyncio.create_task(run_simulation(small(rounds=9), stop, Observer(), behaviours={1: slow}))
    assert await asyncio.to_thread(began.wait, TIMEOUT)
    stop.set()
    result = await asyncio.wait_for(running, TIMEOUT)
    assert not result.finished
    assert [row.round for row in result.rounds] == [1]


@pytest.mark.slow
async def test_told_to_stop_while_it_reads_what_was_before(small, monkeypatch):
    stop, began, release = Stop(), threading.Event(), threading.Event()

    def long(*parts, **options):
        began.set()
        release.wait(FOREVER)

    monkeypatch.setattr("fedgpt2.validator.startup.build_context", long)
    running = asyncio.create_task(run_simulation(small(), stop, Observer()))
    assert await asyncio.to_thread(began.wait, TIMEOUT)
    stop.set()
    result = await asyncio.wait_for(running, TIMEOUT)
    release.set()
    assert (result.finished, result.rounds) == (False, ())


async def test_told_to_stop_before_it_began(small):
    stop = Stop()
    stop.set()
    result = await run_simulation(small(), stop, Observer())
    assert (result.finished, result.rounds, result.final_val_loss) == (False, (), None)


@pytest.mark.slow
async def test_inside_an_event_loop_it_says_what_to_do_and_that_works(small):
    with pytest.raises(UsageError, match=r"inside an event loop.*await run_simulation"):
        simulate(small())
    result = await run_simulation(small(rounds=1))
    assert len(result.rounds) == 1


@pytest.mark.slow
def test_the_behaviours_of_the_document_work(small):
    text = (Path(__file__).parents[3] / "docs" / "simulation.md").read_text()
    code = textwrap.dedent(text[text.index("    def half(") : text.index("    fedgpt2.run_simulation(miners=6, beh")])
    names = {}
    exec(code, names)  # noqa: S102
    weights = []

    def stale(task):
        weights.append(task.weights.clone())
        return task.gradient(weights[0], task.windows)

    behaviours = {0: names["half"], 1: names["now_and_then"], 2: stale}
    result = simulate(small(miners=6), behaviours=behaviours)
    assert dict(result.board.miners["miner-1"].statuses) == {"admitted": 1, "failed": 1}
    assert dict(result.board.miners["miner-2"].statuses) == {"admitted": 2}


@pytest.mark.slow
def test_attacks_see_the_weights_of_rounds_they_were_suspended_in(small):
    weights, rounds = {}, {}

    def note(task):
        weights[task.round] = task.weights.clone()
        return honest_miners.as_asked(task)

    def late(view, i):
        rounds[view.round] = None if view.before is None else view.before.clone()
        return Refused(Reason.LATE, "no answer by the deadline")

    config = small(miners=5, byzantine=1, rounds=6, data={"windows": 1})
    simulate(config, attack=lambda: ScriptedAttack(late), behaviours=dict.fromkeys(range(5), note))
    assert list(rounds) == [1, 2, 6]  # whoever is late again sits out
    assert torch.equal(rounds[6], weights[5])


class Records(Observer):
    """Keeps the records of a run."""

    def __init__(self):
        self.miners = []

    def round_done(self, record):
        self.miners += record.miners


@pytest.mark.slow
def test_every_weight_and_pay_of_0_says_why(small):
    seen = Records()
    result = simulate(small(miners=5, rounds=2, byzantine=1, attack="gaussian"), seen)
    assert {miner.status for miner in seen.miners} == {"admitted"}
    assert any(miner.weight == 0.0 for miner in seen.miners)
    assert all((miner.weight == 0.0) == bool(miner.detail) for miner in seen.miners)
    assert "audits find no trace of its assigned text" in {miner.unpaid for miner in seen.miners[:5]}
    assert all((miner.pay == 0.0) == bool(miner.unpaid) for miner in [*seen.miners, *result.miners])


def test_an_error_in_an_attack_ends_the_simulation(small):
    def broken(view, i):
        raise KeyError("no such tensor")

    with pytest.raises(KeyError, match="no such tensor"):
        simulate_attack(small, broken, rounds=1)


@pytest.mark.slow
def test_an_error_after_all_have_computed_ends_the_simulation(small, monkeypatch):
    def broken(*_):
        raise KeyError("no arrivals")

    monkeypatch.setattr("fedgpt2.tools.simulate.miners.np.random.default_rng", broken)
    with pytest.raises(KeyError, match="no arrivals"):
        simulate(small(rounds=1))


@pytest.mark.slow
def test_a_simulation_starts_from_a_published_model(small, tmp_path):
    transformers = pytest.importorskip("transformers")
    shape = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=8, n_positions=32)
    transformers.GPT2LMHeadModel(shape).save_pretrained(tmp_path / "published")
    weights = open_any(tmp_path / "published").network.weights
    run = {"dir": str(tmp_path / "run")}
    simulate(small(miners=2, rounds=1, model={"init": str(tmp_path / "published")}, run=run))
    first = json.loads((tmp_path / "run" / "rounds.jsonl").read_text().splitlines()[0])
    assert first["parent"] == model_digest(weights.schema, weights.memory(), threads=1)
