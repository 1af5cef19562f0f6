"""A simulation with more miners than slots."""

from contextlib import closing

import pytest

from fedgpt2.cli.main import main
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.tools.simulate.program import simulate


def orders(folder):
    with closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger:
        rounds = [record.miners for record in ledger.records()]
    return [[(miner.hotkey, miner.slot, miner.status) for miner in miners] for miners in rounds]


@pytest.mark.slow
def test_all_miners_get_work_and_a_resumed_run_and_its_replay_are_the_same(small, tmp_path):
    def run(name, rounds):
        data = {"max_slots": 4, "trial_share": 0.5}
        simulate(small(miners=8, rounds=rounds, data=data, run={"dir": str(tmp_path / name), "eval_every": 9}))
        return orders(tmp_path / name)

    whole = run("whole", 3)
    assert len({hotkey for each in whole for hotkey, _, status in each if status == "admitted"}) == 8
    assert all([slot for _, slot, _ in each] == [0, 1, 2, 3] for each in whole)
    run("resumed", 2)
    assert run("resumed", 3) == whole
    assert main(["ranking", "--run.dir", str(tmp_path / "resumed"), "--replay"]) == 0
