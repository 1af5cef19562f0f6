"""The baseline of `bench transport`: send weights and receive gradients with only aiohttp and safetensors.

It uses the same event loop as our programs (uvloop, if installed), which makes it a third faster than asyncio's loop.

python -m benchmarks.bench.transport_aiohttp miner PRESET SEED
python -m benchmarks.bench.transport_aiohttp validator PRESET PORT...
"""

import asyncio
import sys
import time
from collections.abc import Sequence

import torch
from aiohttp import ClientSession, ClientTimeout, web
from safetensors.torch import load, save
from torch import Tensor

from benchmarks.bench.worker import on_loop, serve
from fedgpt2.config import PRESETS
from fedgpt2.event_loop import off_loop, run

_LARGEST = 1 << 34  # most bytes of a body; aiohttp's default is 1 MiB
_TIMEOUT = ClientTimeout(total=600)  # seconds; aiohttp's default is 300


def main(argv: Sequence[str]) -> int:
    """Run as miner or validator until standard input ends."""
    role, preset, *rest = argv
    if role == "miner":
        return run(lambda _: _miner(preset, int(rest[0])))
    return run(lambda _: _validator(preset, [int(port) for port in rest]))


async def _miner(preset: str, seed: int) -> int:
    gradients = _tensors(preset, seed)

    async def compute(request: web.Request) -> web.Response:
        state = load(await request.read())
        if state.keys() != gradients.keys():
            raise web.HTTPBadRequest
        return web.Response(body=save(gradients))

    app = web.Application(client_max_size=_LARGEST)
    app.router.add_post("/gradient", compute)
    runner = web.AppRunner(app)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()

    await off_loop(serve, {"port": lambda: site.port})
    await runner.cleanup()
    return 0


async def _validator(preset: str, ports: list[int]) -> int:
    state = _tensors(preset, 0)
    async with ClientSession(timeout=_TIMEOUT) as session:

        async def one(port: int, body: bytes) -> dict[str, Tensor]:
            async with session.post(f"http://127.0.0.1:{port}/gradient", data=body) as response:
                response.raise_for_status()
                return load(await response.read())

        async def trip(miners: int) -> float:
            start = time.perf_counter()
            body = save(state)
            gradients = await asyncio.gather(*(one(port, body) for port in ports[:miners]))
            seconds = time.perf_counter() - start
            if any(gradient.keys() != state.keys() for gradient in gradients):
                raise web.HTTPBadGateway
            return seconds

        await off_loop(serve, {"trip": on_loop(trip)})
    return 0


def _tensors(preset: str, seed: int) -> dict[str, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in PRESETS[preset].schema().items()}


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
