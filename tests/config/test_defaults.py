"""The table of defaults, and what a start says about it.

golden/defaults.json has the automatic values for many sets of typed settings. The last number of each is the peak
learning rate for 4,096 tokens.
"""

import json
from pathlib import Path

import pytest

import fedgpt2
from fedgpt2.cli.parsing import parse
from fedgpt2.config import SimulationConfig, ValidatorConfig
from fedgpt2.config.changed_defaults import changed_defaults, describe_changes
from fedgpt2.config.conditions import ALWAYS
from fedgpt2.config.default_rows import is_open
from fedgpt2.config.defaults import TABLE, peak_rate, resolve
from fedgpt2.config.flags import flags_of, replace_values, values_of
from fedgpt2.errors import UsageError

GOLDEN = json.loads((Path(__file__).parents[1] / "golden" / "defaults.json").read_text())
REMOTE_NANO = "--model.preset nano --axons far.example:8091"


def typed(line, defaults=None):
    return parse(defaults or ValidatorConfig(), line.split(), prog="test")


def changes(line, defaults=None):
    return {change.key: (change.value, change.typed) for change in changed_defaults(typed(line, defaults))}


@pytest.mark.slow
def test_the_automatic_values_are_the_recorded_ones():
    flags = {flag.key: flag for flag in flags_of(ValidatorConfig())}
    for line, recorded in GOLDEN["cases"].items():
        given = {key: flags[key].read(text, key) for key, text in (word.split("=") for word in line.split())}
        config = resolve(replace_values(ValidatorConfig(), given))
        values = values_of(config)
        found = [str(values[key]) for key in GOLDEN["columns"].split()]
        assert [*found, f"{peak_rate(config, 4096):.6g}"] == recorded.split(), line


def test_pay_always_has_periods():
    assert resolve(typed("--ranking.memory 30")).ranking.period == resolve(typed("")).ranking.period > 0
    with pytest.raises(UsageError, match=r"--ranking\.period 0"):
        typed("--ranking.period 0")


@pytest.mark.parametrize("flag", ["--optimizer.lr", "--optimizer.batch"])
def test_a_typed_zero_leaves_the_value_to_the_run(flag):
    assert resolve(typed(f"--model.init x {flag} 0")) == resolve(typed("--model.init x"))


def test_every_automatic_setting_has_a_row_that_always_fits():
    automatic = {key for key in values_of(ValidatorConfig()) if is_open(ValidatorConfig(), key)}
    assert {key for row in TABLE if row.condition is ALWAYS for key in row.values} == automatic
    simulated = {key for key in values_of(SimulationConfig()) if is_open(SimulationConfig(), key)}
    assert {key for row in TABLE for key in row.values} == automatic | simulated


def test_all_that_a_number_of_windows_changes_is_named():
    without, with_windows = (values_of(resolve(typed(REMOTE_NANO + more))) for more in ("", " --data.windows 8"))
    differing = {key: value for key, value in with_windows.items() if value != without[key] and key != "data.windows"}
    assert len(differing) == 5
    assert changes(f"{REMOTE_NANO} --data.windows 8") == changes(REMOTE_NANO) | {
        key: (value, "--data.windows 8") for key, value in differing.items()
    }


def test_a_line_names_the_typed_setting_the_values_and_their_causes():
    found = changed_defaults(typed("--model.preset nano --data.windows 8"))
    [line] = describe_changes(found)
    assert line.startswith("--data.windows 8 ")
    assert all(f"--{change.key} {change.value}" in line and line.count(change.cause) == 1 for change in found)


@pytest.mark.parametrize("line", ["", "--model.preset nano --axons 8091 --rounds 5 --optimizer.momentum 0.7"])
def test_nothing_is_said_if_no_other_value_changes(line):
    assert not changes(line)


def test_a_typed_value_is_never_reported_as_changed():
    assert "optimizer.name" in changes("--model.init x")
    assert "optimizer.name" not in changes("--model.init x --optimizer.name sgd")


def test_of_two_settings_with_the_same_effect_the_one_that_the_cause_speaks_of_is_named():
    found = changes("--axons far.example:8091 --codec.profile lan")
    assert found["codec.gradient"] == ("int4", "--codec.profile lan")


def test_settings_that_are_valid_only_together_are_named_by_the_first():
    assert changes("--chain.netuid 3 --chain.network test")["data.trial_share"] == (0.25, "--chain.netuid 3")


def test_a_simulation_counts_from_its_own_defaults():
    assert not changes("--miners 3", SimulationConfig())
    found = changes("--emulate.speed 1000", SimulationConfig())
    assert (found["data.windows"][0], found["optimizer.name"][0]) == (0, "muon_whitened")


@pytest.mark.slow
def test_a_new_run_says_it_on_stderr_and_a_resumed_one_does_not(tmp_path, capsys):
    settings = {"model": {"preset": "tiny"}, "codec": {"profile": "lan"}, "run": {"dir": tmp_path, "eval_windows": 1}}
    settings["data"] = {"seq_len": 8, "windows": 2}
    fedgpt2.run_simulation(miners=1, rounds=1, **settings)
    new = capsys.readouterr()
    assert "--codec.profile lan also sets --codec.gradient int4" in new.err
    assert not new.out
    fedgpt2.run_simulation(miners=1, rounds=2, **settings)
    assert "also sets" not in capsys.readouterr().err
