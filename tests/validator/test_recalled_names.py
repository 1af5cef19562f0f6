"""After a restart, a name still belongs to the miner that had it first."""

from dataclasses import replace

from fedgpt2.reporting.observe.console_totals import Board
from fedgpt2.validator.training_loop import run_rounds
from tests.support.hostile_names import ADA, RIVAL

from .conftest import MINERS, answer


async def test_a_rival_that_is_first_to_connect_does_not_get_the_name(running, config):
    board = Board()
    with running(replace(config, rounds=1), {MINERS[0]: answer}) as run:
        for hotkey in (ADA, RIVAL):
            run.directory.ledger.record_name(hotkey, "Ada")
        board.named(RIVAL, "Ada")
        await run_rounds(run, 0, board)
        await run.collector.close()
    assert board.names.shown == {ADA: "Ada", RIVAL: "Ada #2"}
