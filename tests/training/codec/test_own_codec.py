"""A codec of variable length, registered here: its bounds, and real rounds in both roles over sockets and memory."""

import asyncio
import contextlib
import json
import re
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from fedgpt2.config import (
    Axon,
    Axons,
    Checkpoint,
    Codec,
    Data,
    Gradient,
    MinerConfig,
    MinerRun,
    MinerSource,
    Model,
    Run,
    SimulationConfig,
    ValidatorConfig,
    Wallet,
)
from fedgpt2.errors import ProtocolError
from fedgpt2.event_loop import Stop
from fedgpt2.miner import program as miner_program
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.tools.simulate.program import simulate
from fedgpt2.training import codec
from fedgpt2.validator import program as validator_program
from fedgpt2.validator import role_choice

from . import deflate

SCHEMA = {"a.weight": (2, 3), "b.bias": (3,), "c": ()}
BOTH = Codec(state=deflate.NAME, gradient=deflate.NAME)


@pytest.fixture(autouse=True)
def registered():
    deflate.register()
    yield
    del codec.CODECS._items[deflate.NAME]


@given(arrays(np.float32, 10, elements=st.floats(width=32, allow_nan=False)))
def test_values_come_back_and_bodies_keep_their_bounds(values: np.ndarray) -> None:
    which, out = deflate.Deflate(), torch.empty(10)
    body = which.encode(SCHEMA, torch.from_numpy(values.copy()))
    least, most = which.size_bounds(SCHEMA)
    assert least <= body.data.nbytes <= most
    assert len(body.header) + body.data.nbytes <= which.longest_body(SCHEMA)
    layout = which.open(body.header[PREFIX:], SCHEMA, body.data.nbytes)
    which.decode_into(layout, body.data, out)
    assert out.numpy().tobytes() == values.tobytes()


@given(st.binary(max_size=64))
def test_any_bytes_are_refused_or_are_values(data: bytes) -> None:
    which, memory = deflate.Deflate(), torch.full((11,), 7.0)
    layout = which.open(deflate._HEADER.encode() % (len(data), len(data)), SCHEMA, len(data))
    with contextlib.suppress(ProtocolError):
        which.decode_into(layout, memoryview(bytearray(data)), memory[:10])
    assert memory[10] == 7.0


def rows(folder: Path) -> list[dict[str, object]]:
    return [json.loads(line) for line in (folder / "rounds.jsonl").read_text().splitlines()]


def check(own: list[dict[str, object]], plain: list[dict[str, object]]) -> None:
    """The codec is lossless, so it changes bytes and nothing else; the bodies' lengths differ."""
    assert [row["model"] for row in own] == [row["model"] for row in plain]
    assert len({row["model"] for row in own}) == len(own)
    assert all(miner["status"] == "admitted" for row in own for miner in row["miners"])
    for way in ("bytes_up", "bytes_down"):
        assert len({miner[way] for row in own for miner in row["miners"]}) > 1


@pytest.mark.slow(ci=False)
def test_it_carries_the_rounds_of_a_simulation(words: Path, tmp_path: Path) -> None:
    config = SimulationConfig(
        miners=3,
        rounds=3,
        model=Model(preset="tiny"),
        data=Data(source=f"text:{words}", cache=str(words.parent), max_slots=3, max_pages=1, windows=2, seq_len=16),
        checkpoint=Checkpoint(every=1),
        run=Run(dir=str(tmp_path / "plain"), eval_every=3, eval_windows=4),
    )
    simulate(config)
    simulate(replace(config, codec=BOTH, run=replace(config.run, dir=str(tmp_path / "own"))))
    check(rows(tmp_path / "own"), rows(tmp_path / "plain"))


async def test_it_carries_the_rounds_of_real_miners_over_sockets(
    words: Path, tmp_path: Path, preset: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    for prepared in (validator_program, miner_program.selection):  # the arithmetic of this process stays as it is
        monkeypatch.setattr(prepared, "prepare", lambda _device, _threads: torch.device("cpu"))
    stop, wallets = Stop(), str(tmp_path / "wallets")
    started = [asyncio.create_task(_miner(number, wallets, words, tmp_path, stop)) for number in (1, 2)]
    ports, tasks = zip(*await asyncio.gather(*started), strict=True)
    for name, own in (("plain", Codec()), ("own", BOTH)):
        config = ValidatorConfig(
            wallet=Wallet(path=wallets),
            axons=Axons(addresses=ports),
            model=Model(preset=preset),
            data=Data(source=f"text:{words}", cache=str(words.parent), max_slots=2, max_pages=1, windows=2, seq_len=16),
            codec=own,
            run=Run(dir=str(tmp_path / name), eval_every=3, eval_windows=4),
            device="cpu",
            rounds=3,
        )
        assert await role_choice.run_validator(config, Stop(), Observer()) == 0
    stop.set()
    assert await asyncio.gather(*tasks) == [0, 0]
    check(rows(tmp_path / "own"), rows(tmp_path / "plain"))


async def _miner(number: int, wallets: str, words: Path, folder: Path, stop: Stop) -> tuple[str, "asyncio.Task[int]"]:
    """Start a miner in this process; returns its port and its task."""
    config = MinerConfig(
        wallet=Wallet("miners", f"M{number}", wallets),
        axon=Axon(port=0),
        data=MinerSource(source=f"text:{words}", cache=str(words.parent)),
        gradient=Gradient(precision="fp32"),
        run=MinerRun(dir=str(folder / "miner")),
        device="cpu",
    )
    listening: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    def say(line: str) -> None:
        if found := re.match(r"listening on \S+:(\d+)", line):
            listening.set_result(found[1])

    task = asyncio.create_task(miner_program.run_miner(config, stop, say))
    return await listening, task
