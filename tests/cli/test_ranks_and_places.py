"""`fedgpt2 ranking` shows the ranks by recent work, and the places by all work."""

from msgspec.structs import replace

from fedgpt2.cli.main import main
from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.ranking.table import no_evidence
from tests.support.records import miner_record, round_record
from tests.validator.ranking.runs import write_run


def test_a_miner_that_has_slowed_down_loses_its_rank_and_keeps_its_place(tmp_path, capsys):
    checks = tuple(
        Check(hotkey=key, parts=(0, 1), chance=1.0, cosine=1.0, alignment=1.0) for key in ("5Early", "5Steady")
    )
    evidence = replace(no_evidence(Ranking(rule="verified", period=5)), checks=checks)
    rounds = []
    for number in range(1, 26):
        early = miner_record("5Early", tokens=100_000 if number == 1 else 100)
        rounds.append(round_record(number, [early, miner_record("5Steady", tokens=1000)], evidence=evidence))
    write_run(tmp_path / "run", rounds)

    assert main(["ranking", "--run.dir", str(tmp_path / "run")]) == 0
    ranks, places = capsys.readouterr().out.split("whole run")
    assert ranks.index("5Steady") < ranks.index("5Early")
    assert places.index("5Early") < places.index("5Steady")
