"""A ranking rule with a measurement of its own, the one in examples/, pays the miners of a simulation."""

import json
from contextlib import closing

import pytest
from examples.ranking_rule import Downhill

from fedgpt2.cli.main import main
from fedgpt2.config import Ranking
from fedgpt2.errors import SetupError
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.receipts import receipts_of
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.validator.audit.measuring import Meter

RULE = "examples.ranking_rule:Downhill"


class BrokenMeter(Meter):
    def measure(self, measured):
        raise RuntimeError("no idea")


class Unmeasurable(Downhill):
    meter = f"{__name__}:BrokenMeter"


@pytest.fixture
def result(small, tmp_path):
    config = small(byzantine=1, attack="sign_flip", ranking=Ranking(rule=RULE), run={"dir": str(tmp_path)})
    return simulate(config, Observer())


@pytest.mark.slow
def test_it_pays_the_miners_and_explains_that_in_their_receipts(result, tmp_path):
    with closing(Ledger(tmp_path / "ledger.sqlite", reading=True)) as ledger:
        *_, last = ledger.records()
        receipts = {each.receiver: each for each in receipts_of(last, "ab" * 32, "validator", ledger.head)}
    assert sorted(miner.hostile for miner in result.miners) == [False, False, False, True]
    for miner in result.miners:
        pay, words = (0.0, "no pay: always uphill") if miner.hostile else (1 / 3, "2 times downhill")
        assert miner.pay == receipts[miner.hotkey].ranking.weight == pytest.approx(pay)
        assert words in receipts[miner.hotkey].detail


@pytest.mark.slow
def test_the_ranking_command_replays_it_once_the_user_names_it(result, tmp_path, capsys):
    def ranking(*flags):
        code = main(["ranking", "--run.dir", str(tmp_path), *flags])
        return code, "".join(capsys.readouterr())

    code, stored = ranking()
    assert (code, stored.count("33.3%")) == (0, 3)
    code, refusal = ranking("--replay")
    assert code == 2
    assert f"--ranking.rule {RULE}" in refusal
    code, text = ranking("--replay", "--ranking.rule", RULE)
    assert (code, text.count("2 times downhill")) == (0, 3)
    code, text = ranking("--replay", "--ranking.rule", RULE, "--json")
    assert (json.loads(text)["replay"]["rounds"], json.loads(text)["replay"]["differences"]) == (2, [])
    code, history = ranking("--miner", next(m.hotkey for m in result.miners if not m.hostile), "--ranking.rule", RULE)
    assert (code, "1 times downhill" in history) == (0, True)


@pytest.mark.slow
def test_a_meter_that_fails_ends_the_run_with_one_line(small):
    with pytest.raises(SetupError, match=r"^--ranking.rule .*Unmeasurable: its meter .*: RuntimeError: no idea$"):
        simulate(small(ranking=Ranking(rule=f"{__name__}:Unmeasurable")), Observer())
