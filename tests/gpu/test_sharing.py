"""A validator and a miner in two processes share one card."""

import pytest

from tests.federation.federation import free_port
from tests.gpu.federation import EMULATED, kinds

pytestmark = [EMULATED, kinds("cuda")]

SUGGESTION = "has room for a miner"


def card(gpus, gigabytes):
    return {"card": str(gpus.folder), "memory": int(gigabytes * 1e9)}


def statuses(gpus):
    return [miner["status"] for row in gpus.rows() for miner in row["miners"]]


@pytest.mark.slow
@pytest.mark.parametrize(("gigabytes", "times"), [(24, 1), (1.5, 0)])
def test_a_validator_with_room_suggests_a_miner_once(gpus, gigabytes, times):
    validator = gpus.validator([gpus.miner()], rounds=6, **card(gpus, gigabytes))
    validator.ended(0)
    assert len(validator.lines(SUGGESTION)) == times


@pytest.mark.slow
def test_a_miner_without_room_says_what_to_do_and_the_run_goes_on(gpus):
    crowded = gpus.miner("M0", "--device", gpus.first, **card(gpus, 1.6))
    validator = gpus.validator([crowded, gpus.miner()], rounds=2, **card(gpus, 1.6))
    assert "another --device" in crowded.wait_for("compute_failed")
    validator.ended(0)
    assert statuses(gpus).count("admitted") == 2


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("first", ["miner", "validator"])
def test_both_train_gpt2_on_24_gb_whichever_starts_first(gpus, first):
    shared = card(gpus, 24) | {"shapes": True}
    port = free_port()
    line = ["validator", *gpus.common(), "--device", gpus.first, "--axons", port, "--run.dir", gpus.folder / "run"]

    def start_validator(rounds):
        return gpus.start("validator", [*line, "--rounds", rounds], **shared)

    if first == "validator":
        validator = start_validator(5)
        validator.wait_for(f":{port}")
    miner = gpus.miner("M0", "--device", gpus.first, port=port, **shared)
    if first == "miner":
        start_validator(4).ended(0, 600)
        validator = start_validator(5)  # it meets a miner that holds all its memory
    validator.ended(0, 600)
    assert statuses(gpus) == ["admitted"] * 5
    assert not miner.lines("out of memory")
    assert not validator.lines(SUGGESTION)
