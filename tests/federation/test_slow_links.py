"""Real miners on slow links: they compute during the transfers, and the slowest holds up nobody."""

import asyncio
from contextlib import ExitStack

import pytest

from benchmarks.chaos.relay import DOWN, UP, Relay

from .federation import Gate, free_port, write_corpus
from .followed import hotkey_of

PLANNED = ("--data.windows", "auto", "--optimizer.batch", 256, "--run.eval_every", 100)


@pytest.mark.slow(ci=False)
def test_a_streaming_miner_computes_ahead_on_text_that_the_validator_sends(federation, tmp_path):
    gate, other = Gate(tmp_path / "gate"), write_corpus(tmp_path / "other.txt")
    other.write_text(other.read_text().upper())
    gate.open()
    miner = federation.gated_miner(gate, "S1", "--data.source", f"text:{other}")
    flags = ("--data.share", "--round.streaming", "on", "--ranking.rule", "off")
    federation.validator([miner], *PLANNED, *flags, rounds=4).ended()
    rows = federation.rows()
    assert [[each["status"] for each in row["miners"]] for row in rows] == [["admitted"]] * 4
    streams = [row["plan"]["streaming"] for row in rows[1:]]  # the first round measures the miner
    assert all(stream["next_tokens"][miner.hotkey] > 0 for stream in streams[:-1])
    assert miner.lines("getting training data from validator")
    assert gate.calls > sum(stream["steps"] for stream in streams)


def limited(mbits):
    async def delayed(data):
        await asyncio.sleep(8e-6 * len(data) / mbits)
        return data

    return delayed


@pytest.mark.slow(ci=False)
async def test_a_much_slower_link_holds_up_no_round(federation):
    """One miner connects itself, and so counts as remote: only then do rounds go on during a download."""
    port, leader, remote = free_port(), hotkey_of(federation, "default"), hotkey_of(federation, "remote")
    calling = ["miner", "--wallet.name", "validator", "--wallet.hotkey", "remote", *federation.common()]
    calling += ["--run.dir", federation.folder / "remote", "--validator", f"{leader}@127.0.0.1:{port}"]
    federation.start("remote", calling)
    miners, ports = [federation.miner(f"M{number}") for number in range(3)], [free_port() for _ in range(3)]
    relays = [Relay(each, miner.port) for each, miner in zip(ports, miners, strict=True)]
    with ExitStack() as stack:
        for relay, down in zip(relays, (8, 8, 0.05), strict=True):
            await relay.listen(True)
            stack.enter_context(relay.altered(limited(down), DOWN))
            stack.enter_context(relay.altered(limited(8), UP))
        flags = ("--codec.profile", "lan", "--round.min_miners", 4, "--ranking.rule", "off")
        flags += ("--validator.host", "127.0.0.1", "--validator.port", port)
        await asyncio.to_thread(federation.validator([remote, *ports], *PLANNED, *flags, rounds=6).ended)
        await asyncio.gather(*(relay.close() for relay in relays))
    rows = federation.rows()
    assert all(row["applied"] and row["f"] == 1 for row in rows)
    for row in rows[1:]:
        others = max(each["seconds"] for each in row["miners"] if each["hotkey"] != miners[-1].hotkey)
        assert max(each["seconds"] for each in row["miners"]) < max(1.0, others) + 2.0
