"""The command lines of `benchmarks.bench` and `benchmarks.chaos`."""

import importlib
import json

import pytest

from benchmarks.bench import __main__ as bench
from benchmarks.chaos import __main__ as chaos
from benchmarks.chaos import program
from fedgpt2.cli.parsing import parse
from fedgpt2.errors import UsageError


@pytest.mark.parametrize("name", bench.PARTS)
def test_each_part_has_its_function_a_valid_example_and_help(name, capsys):
    part = bench.PARTS[name]
    assert callable(importlib.import_module(f"benchmarks.bench.{name}").run)
    assert parse(part.settings, part.example.split(), prog="") != part.settings
    with pytest.raises(SystemExit):
        bench.main([name, "--help"])
    assert f"usage: python -m benchmarks.bench {name}" in capsys.readouterr().out


def test_an_unknown_part_is_refused_with_the_known_ones(capsys):
    with pytest.raises(UsageError, match="unknown part nothing; one of transport, codec, compute, "):
        bench.main(["nothing"])
    assert bench.main([]) == 2
    assert "aggregation" in capsys.readouterr().out


@pytest.mark.slow
def test_a_part_gets_its_flags(capsys):
    assert bench.main(["codec", "--preset", "tiny", "--repeats", "1", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["bench"] == "codec"


def test_chaos_gets_the_flags_of_its_example(monkeypatch):
    monkeypatch.setattr(program, "run", lambda settings: settings.miners)
    assert chaos.main(chaos.EXAMPLE.split()) == 16
