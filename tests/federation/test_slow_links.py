"""Planned codecs with real miners."""

import asyncio
from contextlib import ExitStack

import pytest

from fedgpt2.tools.chaos.relay import DOWN, UP, Relay

from .federation import Gate, free_port, write_corpus

PLANNED = ("--codec.gradient", "planned", "--codec.update", "planned", "--run.eval_every", 100)


@pytest.mark.slow(ci=False)
def test_a_miner_computes_ahead_on_text_that_the_validator_sends(federation, tmp_path):
    gate, other = Gate(tmp_path / "gate"), write_corpus(tmp_path / "other.txt")
    other.write_text(other.read_text().upper())
    gate.open()
    miner = federation.gated_miner(gate, "S1", "--data.source", f"text:{other}")
    flags = ("--data.share", "--data.span", 1, "--round.ahead", 0.5, "--ranking.rule", "off")
    federation.validator([miner], *PLANNED, *flags, rounds=4).ended()
    for row in federation.rows():
        assert [each["status"] for each in row["miners"]] == ["admitted"]
        assert row["plan"]["transfers"]["ahead"] == {miner.hotkey: 32}
    assert gate.calls > 4


def limited(mbits):
    async def delayed(data):
        await asyncio.sleep(8e-6 * len(data) / mbits)
        return data

    return delayed


@pytest.mark.slow(ci=False)
async def test_slow_links_get_sparse_codecs_and_a_much_slower_one_holds_up_no_round(federation):
    miners, ports = [federation.miner(f"M{number}") for number in range(4)], [free_port() for _ in range(4)]
    relays = [Relay(port, miner.port) for port, miner in zip(ports, miners, strict=True)]
    with ExitStack() as stack:
        for relay, down in zip(relays, (8, 8, 8, 0.05), strict=True):
            await relay.listen(True)
            stack.enter_context(relay.altered(limited(down), DOWN))
            stack.enter_context(relay.altered(limited(1), UP))
        flags = ("--data.windows", "auto", "--optimizer.batch", 256, "--round.min_miners", 3, "--ranking.rule", "off")
        await asyncio.to_thread(federation.validator(ports, *PLANNED, *flags, rounds=6).ended)
        await asyncio.gather(*(relay.close() for relay in relays))
    rows = federation.rows()
    assert all(row["applied"] and row["f"] == 1 for row in rows)
    assert rows[-1]["plan"]["transfers"]["gradients"][miners[0].hotkey].startswith("sparse")
    for row in rows[1:]:
        others = max(each["seconds"] for each in row["miners"] if each["hotkey"] != miners[3].hotkey)
        assert max(each["seconds"] for each in row["miners"]) < max(1.0, others) + 2.0
