"""A validator and a miner in two processes share one card."""

import pytest

from tests.federation.federation import free_port
from tests.gpu.federation import EMULATED

pytestmark = [EMULATED, pytest.mark.parametrize("kind", ["cuda"])]

SUGGESTION = "has room for a miner"


def card(gpus, gigabytes):
    return {"card": str(gpus.folder), "memory": int(gigabytes * 1e9)}


def statuses(gpus):
    return [miner["status"] for row in gpus.rows() for miner in row["miners"]]


@pytest.mark.slow
@pytest.mark.parametrize(("gigabytes", "miners", "times"), [(24, 1, 1), (1.5, 1, 0), (24, 5, 0)])
def test_a_validator_with_room_and_few_miners_suggests_another_once(gpus, gigabytes, miners, times):
    ports = [gpus.miner(f"M{number + 1}") for number in range(miners)]
    validator = gpus.validator(ports, "--data.max_slots", 8, rounds=6, **card(gpus, gigabytes))
    validator.ended(0)
    assert len(validator.lines(SUGGESTION)) == times


@pytest.mark.slow
def test_a_miner_without_room_says_what_to_do_and_the_run_goes_on(gpus):
    port = free_port()
    validator = gpus.validator([gpus.miner(), port], "--axons.wait_seconds", 1, rounds=0, **card(gpus, 1.5))
    validator.wait_for("admitted")
    crowded = gpus.miner("M0", "--device", gpus.first, port=port, **card(gpus, 1.5))
    assert "another --device" in crowded.wait_for("compute_failed")
    validator.wait_for("1/2 admitted")
    validator.interrupt()
    assert all(row["applied"] for row in gpus.rows())


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("first", ["miner", "validator"])
def test_both_train_gpt2_on_24_gb_whichever_starts_first(gpus, first):
    shared = card(gpus, 24) | {"shapes": True}
    port = free_port()
    line = ["validator", *gpus.common(), "--device", gpus.first, "--axons", port]

    def start_validator(rounds, run="run"):
        return gpus.start("validator", [*line, "--rounds", rounds, "--run.dir", gpus.folder / run], **shared)

    if first == "validator":
        validator = start_validator(5)
        validator.wait_for(f":{port}")
    miner = gpus.miner("M0", "--device", gpus.first, port=port, **shared)
    if first == "miner":
        start_validator(3, "earlier").ended(0, 600)
        validator = start_validator(5)  # it meets a miner that holds all its memory
    validator.ended(0, 600)
    assert statuses(gpus) == ["admitted"] * 5
    assert not miner.lines("out of memory")
    assert not validator.lines(SUGGESTION)
