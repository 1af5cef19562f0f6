"""The figures that the page's scripts derive, computed by Node.js."""

import json
import shutil
import subprocess

import pytest

from fedgpt2.reporting.dashboard.server import assets

NODE = shutil.which("node")
pytestmark = pytest.mark.skipif(NODE is None, reason="needs Node.js")


@pytest.fixture
def call(tmp_path):
    for name, content in (assets() | {"package.json": b'{"type": "module"}'}).items():
        (tmp_path / name).write_bytes(content)

    def called(name, argument):
        script = f'import {{ {name} }} from "./figures.js";'
        script += f"console.log(JSON.stringify([...{name}({json.dumps(argument)})]));"
        return json.loads(subprocess.check_output([NODE, "--input-type=module", "-e", script], cwd=tmp_path))

    return called


@pytest.mark.slow
def test_the_headline_says_when_its_loss_was_measured(call):
    data = {"initial_loss": 6.255, "start": {"unigram_loss": 5.0}, "rounds": [{"round": 44, "val_loss": None}]}
    _, value, note = call("lossTile", data)
    assert (value, "before training" in note, "unigram" in note) == ("6.255", True, False)
    data["rounds"].insert(0, {"round": 40, "val_loss": 4.0})
    _, value, note = call("lossTile", data)
    assert (value, "round 40" in note, "below" in note) == ("4.000", True, True)


def test_a_miner_that_has_left_shares_no_rank(call):
    rows = [{"hotkey": "left", "rank": 1, "round": 3}, {"hotkey": "host", "rank": 1, "round": 30}]
    assert dict(call("ranks", rows)) == {"host": 1, "left": 2}


@pytest.mark.slow
def test_fine_tuning_is_compared_with_its_start_and_not_with_a_baseline_above_it(call):
    rounds = [{"round": 1, "train_loss": 4.3, "val_loss": 4.0}]
    data = {"initial_loss": 4.5, "start": {"unigram_loss": 6.48, "bigram_loss": 4.2}, "rounds": rounds}
    assert call("baselines", data) == [["bigram model", 4.2]]
    assert "0.50 below the start" in call("lossTile", data)[2]
    assert len(call("baselines", data | {"initial_loss": 10.8})) == 2


@pytest.mark.slow
@pytest.mark.parametrize("among_friends", [True, False])
def test_only_strangers_are_counted_as_possibly_hostile(call, among_friends):
    rounds = [{"round": 7, "admitted": 4, "refused": 0, "failed": 1, "f": 1}]
    _, value, note = call("helpersTile", {"start": {"among_friends": among_friends}, "rounds": rounds})
    assert (value, "hostile" in note) == ("4 of 5", not among_friends)
