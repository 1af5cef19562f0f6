"""What the benches share: turns, ratios, the shape of the report, worker processes."""

import json

import pytest

from benchmarks.bench.report import Row, commit, hardware, interleave, ratios, report
from benchmarks.bench.worker import Worker, memory
from fedgpt2.errors import FedGPT2Error

ROWS = [Row("fedgpt2", [1.0, 2.0, 4.0], 100.0, {"share": 0.5}), Row("peer", [2.0, 2.0, 2.0], 250.0)]


def test_candidates_take_turns_and_the_first_round_is_not_measured():
    calls = []
    seconds = interleave({name: lambda name=name: calls.append(name) for name in "abc"}, 2)
    assert "".join(calls) == "abc" + "abc" + "bca"
    assert {name: len(times) for name, times in seconds.items()} == {"a": 2, "b": 2, "c": 2}
    assert all(time >= 0 for times in seconds.values() for time in times)


def test_a_candidate_may_measure_itself_and_need_no_warm_up():
    assert interleave({"own": lambda: 3.5}, 2, warm_up=False) == {"own": [3.5, 3.5]}
    assert interleave({"own": lambda: 3.5}, 9, most_seconds=0.0) == {"own": [3.5]}
    calls = []
    interleave({name: lambda name=name: calls.append(name) for name in "ab"}, 1, warm_up=False)
    assert calls == ["a", "b"]


def test_a_ratio_is_the_median_of_the_turns():
    assert ratios(ROWS) == {"fedgpt2/peer": 1.0, "peer/fedgpt2": 1.0}
    assert ratios([ROWS[0], Row("once", [1.0], 1.0)]) == {}


def test_json_has_the_published_shape(capsys):
    report("demo", ROWS, as_json=True, notes=["a note"])
    document = json.loads(capsys.readouterr().out)
    assert set(document) == {"bench", "commit", "hardware", "rows", "ratios", "notes"}
    assert document["bench"] == "demo"
    assert document["rows"][0] == {
        "name": "fedgpt2",
        "seconds": {"min": 1.0, "median": 2.0, "max": 4.0},
        "peak_mb": 100.0,
        "share": 0.5,
    }


def test_the_table_shows_rows_extras_and_notes(capsys):
    report("demo", ROWS, as_json=False, notes=["a note"])
    out = capsys.readouterr().out
    assert "demo: commit" in out
    assert "peer" in out
    assert "fedgpt2: share 0.5" in out
    assert "a note" in out


def test_the_machine_and_the_commit_are_one_line_each():
    assert "cores" in hardware()
    assert "\n" not in hardware()
    assert commit()
    assert "\n" not in commit()


def test_the_machine_is_told_from_its_namesakes(tmp_path, monkeypatch):
    known = tmp_path / "cpuinfo"
    monkeypatch.setattr("benchmarks.bench.report._CPUINFO", known)
    known.write_text(
        "cpu family\t: 25\nmodel\t\t: 17\nmodel name\t: AMD EPYC\nflags\t: fpu avx512_bf16\n\nprocessor : 1\n"
    )
    assert hardware().startswith("AMD EPYC (family 25 model 17), ")
    assert "avx512_bf16" in hardware()
    known.unlink()
    assert hardware().startswith("unknown CPU, ")


def test_the_commit_is_unknown_without_git(monkeypatch):
    monkeypatch.setenv("PATH", "")
    assert commit() == "unknown"


def test_a_worker_answers_and_says_why_it_died(monkeypatch, pytestconfig):
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    with Worker.start("echo", "tests.benchmarks.bench.echo_worker") as worker:
        assert worker("double", value=21) == 42
        assert worker("prints") is None
        assert 1 < memory(worker.pid)["resident_mb"] <= worker("memory")["peak_mb"]
        with pytest.raises(FedGPT2Error, match="candidate echo ended: RuntimeError: the last word"):
            worker("fails")
        with pytest.raises(FedGPT2Error, match="ended"):
            worker("double", value=1)
