"""A run that has learnt nothing says so, and its advice works."""

import pytest

import fedgpt2
from fedgpt2.errors import NothingLearntError
from fedgpt2.validator.notices.nothing_learnt import fallen_training_loss, why_nothing_learnt
from tests.support.records import round_record


def rounds(*losses, first=4.0, **changes):
    records = [round_record(number, val_loss=loss, **changes) for number, loss in enumerate(losses, 2)]
    return [round_record(1, initial_val_loss=first, **changes), *records]


@pytest.mark.parametrize(
    "records",
    [[], rounds(), rounds(3.999), rounds(4.2, 3.5, 4.4), rounds(None), rounds(5.0, first=None)],
    ids=["no round", "one round", "a little", "overfitted later", "never measured", "start not measured"],
)
def test_a_run_is_not_blamed_if_its_loss_was_ever_lower_or_is_unknown(records):
    assert why_nothing_learnt(records) is None


@pytest.mark.parametrize(
    ("records", "advice"),
    [
        (rounds(4.0, applied=False, reason="loss_gate"), "lower --optimizer.lr"),
        (rounds(3.9, applied=False, reason="loss_gate"), "lower --optimizer.lr"),  # other windows after a restart
        (rounds(None, applied=False, reason="non_finite"), "lower --optimizer.lr"),
        (rounds(6.0, 4.6), "lower --optimizer.lr"),
        (rounds(4.1, reason="halved"), "lower --optimizer.lr"),
        (rounds(4.0, 3.9999999, lr=1e-9), "higher --optimizer.lr"),
        (rounds(*[4.0] * 12, lr=1e-3), "higher --optimizer.lr"),
        (rounds(4.0, applied=False, reason="too_few"), "--aggregation.rule"),
    ],
)
def test_the_likely_setting_is_named(records, advice):
    assert advice in why_nothing_learnt(records)


def test_a_short_trial_may_end_a_little_above_its_first_loss():
    assert why_nothing_learnt(rounds(4.6, 4.1)) is None
    assert why_nothing_learnt(rounds(*[4.1] * 12))


def test_a_model_that_knew_its_held_out_rows_is_blamed_only_if_it_forgets_them():
    assert why_nothing_learnt(rounds(*[0.002] * 12, first=0.001)) is None
    assert why_nothing_learnt(rounds(*[2.0] * 12, first=0.001))


def test_a_short_trial_with_a_usual_rate_may_end_where_it_began():
    assert why_nothing_learnt(rounds(4.0, lr=1e-3)) is None


def test_a_training_loss_has_fallen_only_by_steps_that_could_change_it():
    def trained(*losses, **changes):
        return [
            round_record(number, train_loss=loss, **{"lr": 1e-3} | changes) for number, loss in enumerate(losses, 1)
        ]

    assert fallen_training_loss(trained(0.9, 1.4, 0.3, 0.2, 0.4, 0.1, 0.2, 0.4)) == pytest.approx((0.9, 0.3))
    assert fallen_training_loss(trained(4.0, 30.0, 12.0, 8.0)) is None
    assert fallen_training_loss(trained(4.0, 30.0, 12.0, 8.0, initial_val_loss=4.0)) is None
    assert fallen_training_loss(trained(0.0, 1.4, 0.3, 0.2, initial_val_loss=0.5)) == (0.5, 0.2)
    assert fallen_training_loss(trained(4.0)) is None
    assert fallen_training_loss(trained(4.0, 3.9, lr=1e-9)) is None
    assert fallen_training_loss(trained(4.0, 3.9, applied=False)) is None


@pytest.mark.slow
@pytest.mark.federation
def test_a_validator_fails_with_an_absurd_rate_and_learns_without_it(tmp_path, words):
    small = {"device": "cpu", "wallet": {"path": tmp_path}, "observer": fedgpt2.Observer()}
    data = {"source": words, "cache": tmp_path / "cache"}
    with fedgpt2.start_miner(axon={"port": 0}, data=data, run={"dir": tmp_path / "miner"}, **small) as miner:

        def train(name, **optimizer):
            return fedgpt2.run_validator(
                axons=[miner.address],
                model={"preset": "1x1x4x16"},
                data=data | {"windows": 2},
                rounds=2,
                optimizer=optimizer,
                run={"dir": tmp_path / name, "eval_windows": 4},
                dashboard={"port": 0},
                **small,
            )

        with pytest.raises(NothingLearntError, match=r"lower --optimizer\.lr or leave it out"):
            train("absurd", lr=5000.0)
        assert fedgpt2.open_run(tmp_path / "absurd").checkpoints
        first, last = train("advised").records()
    assert last.val_loss < first.initial_val_loss
