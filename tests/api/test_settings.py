"""Python, flags, the environment and a TOML file give the same run."""

import json
import os
from dataclasses import asdict, fields, replace
from unittest import mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from fedgpt2.api.settings import from_python
from fedgpt2.cli.parsing import parse
from fedgpt2.config import PRESETS, Codec, MinerConfig, Model, Round, SimulationConfig, TrainConfig, ValidatorConfig
from fedgpt2.config.defaults import PROFILES, resolve, with_profile
from fedgpt2.config.direct_rounds import decide_direct, with_typed_checks
from fedgpt2.config.flags import flags_of, replace_values, variable
from fedgpt2.errors import UsageError

PROGRAMS = [MinerConfig(), ValidatorConfig(), TrainConfig(), SimulationConfig()]
WORDS = {  # the values that decide other settings
    "privacy.epsilon": ["8", "off"],
    "direct": ["auto", "off"],
    "terms.code": ["1f0c-92ab-77d3-04e1"],
    "terms.hostile": ["all", "1"],
    "form": ["auto", "text"],
    "data.roles": ["support=assistant"],
    "data.record": ["line"],
    "data.loss": ["assistant", "all"],
    "lora.embeddings": ["template", "missing"],
    "codec.profile": [*PROFILES],
    "codec.state": ["fp32", "bf16"],
    "codec.update": ["none", "int8"],
    "limits.encrypt": ["remote", "never"],
    "model.preset": [*PRESETS],
    "optimizer.name": ["muon", "adamw", "sgd"],
    "axons.addresses": ["8091", "KEY@192.168.0.7:8091"],
}


@pytest.fixture(autouse=True)
def _elsewhere(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("FEDGPT2_")]:
        monkeypatch.delenv(name)


def values_of(flag):
    """Values of a setting: its limits, and others within them."""
    word = st.sampled_from(WORDS[flag.key]) if flag.key in WORDS else st.text("abcé_/.019", min_size=1, max_size=8)
    if flag.many:
        return st.lists(word, min_size=1, max_size=3).map(tuple)
    least, most = flag.least or 0, flag.most or max(flag.least or 0, 1000) * 10
    number = st.integers(int(least), int(most)) if flag.kind is int else st.floats(least, most, allow_subnormal=False)
    return {str: word, bool: st.booleans()}.get(flag.kind, number)


def text(value):
    return " ".join(value) if isinstance(value, tuple) else str(value)


def nested(values):
    table = {}
    for key, value in values.items():
        group, _, name = key.rpartition(".")
        (table.setdefault(group, {}) if group else table)[name] = value
    return table


def built(defaults, values):
    """The dataclasses, as a program builds them by hand."""
    changes = nested(values)
    groups = {name: replace(getattr(defaults, name), **new) for name, new in changes.items() if isinstance(new, dict)}
    return replace(defaults, **changes | groups)


def resolved(make):
    """The settings with which the program runs, as config.json states them; None if they are refused."""
    try:
        config = make()
        if isinstance(config, SimulationConfig):
            config = with_profile(config)
            shared = {each.name for each in fields(ValidatorConfig)} & vars(config).keys()
            return asdict(config), asdict(resolve(ValidatorConfig(**{name: getattr(config, name) for name in shared})))
        return json.dumps(asdict(config if isinstance(config, MinerConfig) else resolve(config)))
    except UsageError:
        return None


def by_every_way(defaults, values, file):
    file.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items()))
    names = {flag.key: flag.name for flag in flags_of(defaults)}
    argv = [f"{names[key]}={word}" for key, value in values.items() for word in text(value).split()]
    with mock.patch.dict(os.environ, {variable(key): text(value) for key, value in values.items()}):
        found = {"environment": resolved(lambda: parse(defaults, [], prog=""))}
        found["environment in Python"] = resolved(lambda: from_python(defaults, None, {}))
    return found | {
        "flags": resolved(lambda: parse(defaults, argv, prog="")),
        "file": resolved(lambda: parse(defaults, ["--config", str(file)], prog="")),
        "file in Python": resolved(lambda: from_python(defaults, file, {})),
        "keywords": resolved(lambda: from_python(defaults, None, nested(values))),
        "dataclasses": resolved(lambda: from_python(defaults, built(defaults, values), {})),
    }


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("defaults", PROGRAMS, ids=lambda defaults: type(defaults).__name__)
@settings(max_examples=40, derandomize=True, deadline=None, suppress_health_check=[*HealthCheck])
@given(data=st.data())
def test_any_settings_give_the_same_run_by_every_way(defaults, tmp_path, data):
    deciding = [flag for flag in flags_of(defaults) if flag.key in WORDS]
    chosen = data.draw(st.lists(st.sampled_from(deciding) | st.sampled_from(flags_of(defaults)), max_size=8))
    values = {flag.key: data.draw(values_of(flag), label=flag.key) for flag in chosen}
    if values.get("data.sites") == 0:  # which a dataclass cannot tell from the default, and a typed ε refuses
        del values["data.sites"]
    if any(values.get(flag.key) == flag.default for flag in chosen):
        # a dataclass cannot tell that a default of the checks was typed, which asks for checks in every round
        if isinstance(defaults, TrainConfig):
            values["direct"] = "off"
        elif isinstance(defaults, ValidatorConfig):
            values.setdefault("run.check_budget", 1.0)
    found = by_every_way(defaults, values, tmp_path / "settings.toml")
    assert found == dict.fromkeys(found, found["flags"])


def with_values(defaults, values):
    if "run.patience" in values:  # a typed one also ends a run with a typed length early
        values = values | {"run.full_length": False}
    config = replace_values(defaults, values)
    if isinstance(config, ValidatorConfig):
        config = with_typed_checks(config, values)
    return decide_direct(config, values, was_checked=False) if isinstance(config, TrainConfig) else config


OF_SITES = ("data.sites", "data.without", "data.accept", "terms.system", "terms.answers")


@pytest.mark.slow
@pytest.mark.parametrize(
    "defaults",
    [
        MinerConfig(),
        *(pytest.param(each, marks=pytest.mark.slow(ci=False)) for each in (TrainConfig(), SimulationConfig())),
    ],
    ids=lambda defaults: type(defaults).__name__,
)
def test_every_setting_arrives_by_every_way(defaults, tmp_path):
    for flag in flags_of(defaults):
        other = {str: "other", bool: not flag.default}.get(flag.kind) if flag.kind in (str, bool) else None
        number = flag.kind(flag.most or flag.default + 1) if other is None and not flag.many else None
        word = [each for each in WORDS.get(flag.key, ["other"]) if each != flag.default][-1]
        value = (word,) if flag.many else word if flag.kind is str else other if number is None else number
        values = {flag.key: 4 if flag.key == "lora.bits" else value}
        if flag.group == "chain":
            values = {"chain.netuid": 1, "chain.network": "test"} | values
        if flag.key in OF_SITES:
            if isinstance(defaults, SimulationConfig):  # which refuses them
                continue
            values = {"data.sites": 2} | values
        found = by_every_way(defaults, values, tmp_path / "settings.toml")
        expected = resolved(lambda values=values: with_values(defaults, values))
        assert expected is not None, flag.key
        assert found == dict.fromkeys(found, expected), flag.key


def test_a_profile_named_in_a_dataclass_applies():
    config = with_profile(SimulationConfig(codec=Codec(profile="lan", gradient="int8")))
    assert (config.codec.gradient, config.codec.update) == ("int8", "int4")
    assert resolve(ValidatorConfig(codec=Codec(profile="lan"))).codec.gradient == "int4"


def test_keywords_beat_the_environment_which_a_dataclass_ignores(monkeypatch, tmp_path):
    monkeypatch.setenv("FEDGPT2_ROUNDS", "7")
    assert from_python(TrainConfig(), None, {}).rounds == 7
    assert from_python(TrainConfig(), None, {"rounds": 2}).rounds == 2
    assert from_python(TrainConfig(), TrainConfig(), {}).rounds == 0
    mixed = from_python(TrainConfig(), None, {"model": Model("nano"), "run": {"dir": tmp_path}, "tokens": "2.5B"})
    assert (mixed.model.preset, mixed.run.dir, mixed.tokens) == ("nano", str(tmp_path), 2_500_000_000)


@pytest.mark.parametrize(
    ("config", "keywords", "words"),
    [
        (None, {"roundz": 3}, "did you mean rounds"),
        (None, {"round": {"quorum": 2}}, "at most 1"),
        (None, {"rounds": "3"}, "not a whole number"),
        (None, {"rounds": True}, "not a whole number"),
        (None, {"model": "nano"}, "model={"),
        (ValidatorConfig(round=Round(quorum=2)), {}, "at most 1"),
        (MinerConfig(), {}, "pass a ValidatorConfig"),
        ("missing.toml", {}, "No such file"),
    ],
)
def test_a_wrong_setting_is_one_clear_line(config, keywords, words):
    with pytest.raises(UsageError, match=words.replace("{", r"\{")):
        from_python(ValidatorConfig(), config, keywords)
