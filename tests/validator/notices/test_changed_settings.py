"""Each changed setting of a resumed run gets a line that is true."""

import pytest

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.flags import replace_values, values_of
from fedgpt2.validator.notices.changed_settings import effect_notices
from fedgpt2.validator.plan.schedule import Position

NEXT = Position(21, before=20_000, tokens=1000)


def lines_for(changes, begun=None, *, is_direct=True):
    earlier = replace_values(resolve(ValidatorConfig(model=Model("small", init="published"))), begun or {})
    former = {key: values_of(earlier)[key] for key in changes if key != "tokens"}
    return effect_notices(replace_values(earlier, changes), earlier, former, NEXT, is_direct=is_direct)


@pytest.mark.parametrize(
    ("changes", "begun", "words"),
    [
        ({"optimizer.lr": 1e-5}, {}, "AdamW goes from 1.20e-04 to 1.00e-05"),
        ({"optimizer.warmup": 42}, {}, "to 6.00e-05"),
        ({"optimizer.warmup": 10}, {}, "no effect"),
        ({"optimizer.min_lr_factor": 0.5}, {}, "no effect"),
        ({"optimizer.min_lr_factor": 0.5}, {"tokens": 10**5}, "later"),
        ({"optimizer.first_batch": 2048}, {}, "1,224 to 2,248"),
        ({"optimizer.batch": 8192}, {}, "no effect"),
        ({"optimizer.batch": 512}, {"data.windows": 4}, "--data.windows"),
        ({"optimizer.beta2": 0.9}, {"optimizer.name": "sgd"}, "no effect"),
        ({"optimizer.clip": 2.0}, {}, "from round 21"),
        ({"round.deadline": 9.0, "data.max_slots": 4}, {}, "until another machine joins"),
        ({"data.encoding": "cp1252"}, {}, "no effect"),
        ({"run.eval_windows": 4}, {}, "validation loss"),
    ],
)
def test_one_line_names_the_flags_and_their_effect(changes, begun, words):
    (line,) = lines_for(changes, begun)
    assert words in line
    assert all(f"--{key} " in line for key in changes)


def test_settings_of_groups_act_at_once_in_checked_rounds():
    assert "from round 21" in lines_for({"round.deadline": 9.0}, is_direct=False)[0]


def test_a_later_end_is_named_as_the_cause_of_a_higher_rate():
    assert "--optimizer.horizon 20" in lines_for({"tokens": 10**5, "optimizer.batch": 512}, {"tokens": 20_000})[-1]
    assert lines_for({}) == []
