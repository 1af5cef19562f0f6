"""The settings of 0a6a106 have the effect that they had, as flags, variables, keys and arguments."""

import json
from dataclasses import asdict, replace

import pytest

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.main import main
from fedgpt2.cli.parsing import parse
from fedgpt2.compat.former import FORMER
from fedgpt2.compat.places.audits import budget
from fedgpt2.config import Codec, Limits, Model, Optimizer, Ranking, Run, SimulationConfig, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.flags import flags_of
from fedgpt2.validator.plan.schedule import Position, learning_rate


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch, short_samples):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("FEDGPT2_DASHBOARD__PORT", raising=False)


def settings(command, line):
    return parse(COMMANDS[command].settings, line.split(), prog="")


def simulated(tmp_path, name, line):
    """The lines of rounds.jsonl of a short simulation."""
    usual = f"simulate --model.preset tiny --miners 4 --rounds 2 --run.threads 1 --data.cache {tmp_path}/cache"
    usual += " --data.seq_len 8"
    assert main(f"{usual} --data.windows 4 --run.eval_windows 2 --run.dir {name} {line}".split()) == 0
    return [json.loads(each) for each in (tmp_path / name / "rounds.jsonl").read_text().splitlines()]


@pytest.mark.slow
def test_beta1_is_the_decay_of_adams_first_moment(tmp_path):
    line = "--optimizer.name adamw --optimizer.lr 0.01 --ranking.rule off --optimizer."
    old, new, other = (simulated(tmp_path, each, line + each) for each in ("beta1=0.3", "momentum=0.3", "beta1=0.9"))
    assert old[-1]["model"] == new[-1]["model"] != other[-1]["model"]
    assert settings("validator", "--optimizer.name sgd --optimizer.beta1 0.3") == settings(
        "validator", "--optimizer.name sgd"
    )


@pytest.mark.parametrize(
    ("line", "peak", "least"),
    [
        ("--optimizer.min_lr 2e-4", 1e-3, 2e-4),
        ("--optimizer.min_lr 0 --optimizer.lr 0.05", 0.05, 0.0),
        ("--optimizer.lr 0.004 --optimizer.min_lr 0.001", 0.004, 0.001),
        ("--optimizer.lr 0.001 --optimizer.min_lr 0.002", 0.001, 0.002),
    ],
)
def test_min_lr_is_the_rate_at_the_end_of_the_cosine(line, peak, least):
    config = resolve(settings("validator", f"{line} --optimizer.warmup 2 --optimizer.horizon 10"))
    assert learning_rate(config, Position(2, 0, 8192)) == pytest.approx(peak)
    assert learning_rate(config, Position(11, 0, 8192)) == pytest.approx(least)


@pytest.mark.slow
def test_a_rate_of_zero_keeps_the_weights_and_no_tokens_score_nobody(tmp_path, capsys):
    rounds = simulated(tmp_path, "run", "--optimizer.lr 0 --ranking.tokens 0")
    assert {line["lr"] for line in rounds} == {0.0}
    assert len({line[key] for line in rounds for key in ("parent", "model")}) == 1
    assert not any(line["evidence"][name] for line in rounds for name in ("products", "audits", "traces", "effects"))
    assert "--optimizer.lr auto" in capsys.readouterr().err


@pytest.mark.parametrize(
    "line", ["--optimizer.lr auto --ranking.tokens auto", "--optimizer.lr 0 --optimizer.momentum 0.8", ""]
)
def test_the_run_chooses_for_auto_and_for_a_zero_beside_a_later_setting(line):
    config = resolve(settings("validator", f"--model.preset nano --optimizer.warmup 0 {line}"))
    assert learning_rate(config, Position(1, 0, 4096)) == 2 / 128
    assert budget(config.ranking, [4096] * 4).gradient > 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rule", "measured"),
    [("contribution", "products"), pytest.param("auto", "traces", marks=pytest.mark.slow(ci=False))],
)
def test_a_run_that_began_with_an_automatic_zero_keeps_it(tmp_path, rule, measured):
    first = simulated(tmp_path, "run", f"--optimizer.horizon 9 --ranking.rule {rule}")
    again = simulated(tmp_path, "run", "--optimizer.lr 0 --ranking.tokens 0 --rounds 3 --gradient.log off")
    assert again[-1]["lr"] > first[-1]["lr"]
    assert again[-1]["evidence"][measured]


@pytest.mark.parametrize(
    ("line", "audits", "tokens"),
    [("--ranking.sample 2 --ranking.audit 48", 2, 48), ("--ranking.audit 32", 4, 32), ("--ranking.audit 0", 0, 0)],
)
def test_sample_and_audit_are_the_number_and_the_size_of_audits(line, audits, tokens):
    spent = budget(settings("validator", line).ranking, [1024] * 8)
    assert (spent.audits, spent.audit) == (audits, tokens)
    assert spent.gradient > 0


@pytest.mark.parametrize("command", ["demo", "miner", "validator", "simulate"])
def test_plain_prints_lines(command):
    assert settings(command, "--run.plain").log.format == "lines"
    assert settings(command, "--run.plain false").log.format == "auto"


@pytest.mark.slow
def test_head_is_looked_for_in_the_ledger(tmp_path, capsys):
    simulated(tmp_path, "run", "--rounds 1")
    capsys.readouterr()
    assert main(["ranking", "--run.dir", "run", "--json"]) == 0
    head = json.loads(capsys.readouterr().out)["head"]
    simulated(tmp_path, "run", "--rounds 2")
    assert main(["ranking", "--run.dir", "run", "--head", head]) == 0
    assert main(["ranking", "--run.dir", "run", "--head", head[::-1]]) == 1
    assert "rewritten" in capsys.readouterr().err
    assert main(["ranking", "--run.dir", "run", "--replay", "--set", "ranking.sigma=3"]) == 0
    assert "no effect" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["miner", "validator"])
def test_a_setting_without_a_successor_says_so_and_changes_nothing(command, capsys):
    defaults, mapped = COMMANDS[command].settings, {"optimizer.beta1", "optimizer.min_lr", "ranking.sample"}
    today = {flag.key for flag in flags_of(defaults)}
    had = {key for key, former in FORMER.items() if former.beside in today} - today
    for key in had - mapped - {"run.plain", "ranking.audit"}:
        assert settings(command, f"--{key} {FORMER[key].default}") == defaults
        (line,) = capsys.readouterr().err.splitlines()
        assert key in line
        assert "no effect" in line


def test_a_later_source_wins_under_either_name(tmp_path, monkeypatch, capsys):
    (tmp_path / "old.toml").write_text("[optimizer]\nbeta1 = 0.5\nmin_lr = 0.001\n[run]\nplain = true\nseed = 3\n")
    config = settings("validator", "--config old.toml --optimizer.momentum 0.7 --optimizer.lr 0.01")
    assert (config.optimizer.momentum, config.optimizer.min_lr_factor, config.log.format) == (0.7, 0.1, "lines")
    assert len(capsys.readouterr().err.splitlines()) == 3
    monkeypatch.setenv("FEDGPT2_OPTIMIZER__BETA1", "0.6")
    assert settings("validator", "--config old.toml").optimizer.momentum == 0.6
    assert settings("miner", "--config old.toml").log.format == "lines"


def test_arguments_and_attributes_are_mapped_like_flags():
    line = "--optimizer.lr 0.01 --optimizer.min_lr 0.002 --optimizer.beta1 0.5 --ranking.sample 2 --ranking.tokens 0"
    optimizer, ranking = Optimizer(lr=0.01, min_lr=0.002, beta1=0.5), Ranking(sample=2, tokens=0, mu=3.0)
    assert ValidatorConfig(optimizer=optimizer, ranking=ranking) == settings("validator", line)
    assert (optimizer.min_lr, optimizer.beta1, ranking.sample, ranking.mu) == (pytest.approx(0.002), 0.5, 2, 25.0)
    assert replace(optimizer, beta1=0.1).momentum == 0.1
    assert Optimizer(lr=0) == settings("validator", "--optimizer.lr 0").optimizer
    assert Optimizer(**asdict(Optimizer())) == Optimizer()
    assert (Run(plain=True), Limits(model_parameters=5)) == (Run(), Limits())
    with pytest.raises(TypeError):
        Optimizer(beta3=0.1)


def test_positional_arguments_keep_their_order():
    assert Codec("bf16", "bf16") == Codec(state="bf16", gradient="bf16")
    assert Codec("lan", "fp32") == Codec(profile="lan", state="fp32")
    assert Ranking(1024, 2) == Ranking(tokens=1024, audits=2)
    assert SimulationConfig(4, "none", 0, 2, "cpu", Model("tiny")).model.preset == "tiny"
