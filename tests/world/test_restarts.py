"""Programs that are stopped or killed, and started again."""

from itertools import pairwise
from statistics import median
from unittest import mock

import pytest

import fedgpt2
from fedgpt2.errors import DiskFullError
from fedgpt2.run.ledger.ledger import Ledger
from tests.support.platforms import needs_world
from tests.world.sites import OFF, base_of
from tests.world.test_groups import together, works

pytestmark = needs_world


@pytest.mark.slow
def test_miners_exchange_fragments_and_neither_restart_stops_the_run(run, flags):
    flags |= {"validator.invite": True, "round.streaming": "on", "round.min_miners": 2, "checkpoint.every": 1}
    flags |= {"model.preset": "1x1x64x16x300", "optimizer.warmup": 0, "run.eval_windows": 16}

    async def scene(world):
        validator = world.machine("validator", 1e4, link=4).validate(flags)
        first, second = (world.machine(name, 64, link=4).join(validator) for name in ("first", "second"))
        await together(validator, second, 6)
        await second.kill()
        await together(validator, second.join(validator), 9)
        await validator.kill()
        await validator.validate(flags | {"rounds": len(validator.records) + 4}).wait(300)
        assert not validator.runs
        return fedgpt2.open_run(validator.folder), first, second

    stored, *miners = run(scene)
    records = list(stored.records())
    assert all(after.parent == before.model for before, after in pairwise(records))
    assert all(record.plan.streaming for record in records[1:])
    assert all(works(miner, records[-1]) for miner in miners)
    assert records[-1].val_loss < records[0].initial_val_loss
    model_bytes = 4 * stored.shape.spec().parameters
    for before, record in pairwise(records[1:6]):
        for miner in record.miners:
            assert miner.tokens <= before.plan.streaming.next_tokens[miner.hotkey]
            assert max(miner.bytes_up, miner.bytes_down) < model_bytes / 10
    cosines = [check.cosine for record in records[1:] for check in record.evidence.checks or ()]
    assert median(cosines) > 0.5  # other text has 0


@pytest.mark.slow
def test_ctrl_c_in_the_middle_of_a_step_changes_no_weight(run, flags):
    """The sequences of the unfinished step must be given out again."""
    flags |= {"tokens": 20 * 128, "optimizer.warmup": 0, "gradient.precision": "fp32"}

    async def scene(world):
        whole = world.machine("whole", 128).train(flags)
        stopped = world.machine("stopped", 128).train(flags)
        await stopped.until(lambda: any(record.tokens > 2 * 128 for record in stopped.records))
        await stopped.wait(3.5)
        await stopped.end()
        assert stopped.records[-1].tokens == 2 * 128  # of the five steps that a round has
        await stopped.train(flags).wait()
        await whole.wait()
        return whole.records[-1].model, stopped.records[-1].model

    whole, resumed = run(scene)
    assert resumed == whole


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"lora.rank": 4}, {"data.sites": 1, **OFF}], ids=["all weights", "LoRA", "sites"])
def test_a_run_that_ends_between_its_first_checkpoint_and_the_commit_keeps_its_initial_model(run, library, more):
    flags = {"model.init": base_of(library), "data.source": library.text(), "rounds": 2, "checkpoint.every": 1} | more

    async def scene(world):
        whole = world.machine("whole").train(flags)
        await whole.wait()
        ended = world.machine("ended")
        with mock.patch.object(Ledger, "commit_round", side_effect=DiskFullError("full")), pytest.raises(DiskFullError):
            await ended.train(flags).wait()
        assert any((ended.folder / "checkpoints").iterdir())
        await ended.train(flags).wait()
        return [[(record.parent, record.model) for record in each.records] for each in (whole, ended)]

    whole, resumed = run(scene)
    assert resumed == whole
