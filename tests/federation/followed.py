"""A leader and its miners as real processes, with followers in this process."""

import asyncio
import json
from contextlib import AsyncExitStack

from fedgpt2.config import Wallet
from fedgpt2.network.link.axon_address import Address
from fedgpt2.protocol.identity.wallet import open_hotkey
from tests.validator.followers.stage import VALIDATORS, follower, listening, settings

from .federation import free_port


def hotkey_of(federation, name):
    wallet = Wallet("validator", name, str(federation.wallets))
    return open_hotkey(wallet, create=True, notice=lambda _line: None).ss58_address


def reported(followed, seen):
    """Each report's round, charge and kind, and the round at which the follower was when it printed it."""
    lines = [line for line in seen.lines if line.startswith(("PROOF", "suspicion"))]
    pairs = zip(followed.reports, lines, strict=True)
    return [(each.round, each.charge, each.proof, max(each.round, seen.when[line])) for each, line in pairs]


async def followed_run(federation, miners, cheats, *flags, followers=1, **how):
    """Train to the end; returns for each follower its result and what it has reported."""
    signers, address = (
        VALIDATORS[1 : 1 + followers],
        Address("127.0.0.1", free_port(), hotkey_of(federation, "default")),
    )
    async with AsyncExitStack() as stack:
        ports = [await stack.enter_async_context(listening(signer)) for signer in signers]
        peers = tuple(f"{signer.hotkey}@127.0.0.1:{port.port}" for signer, port in zip(signers, ports, strict=True))
        own = {"data.source": federation.source, "data.cache": str(federation.folder / "cache")}
        own |= {"axons.addresses": tuple(str(miner.port) for miner in miners), "followers.hotkeys": peers}
        running = []
        for number, (signer, port) in enumerate(zip(signers, ports, strict=True)):
            config = settings(federation.folder / f"follower{number}", **own, **{"ranking.tokens": 128})
            started = follower(config, address, signer=signer, joined=False, port=port)
            running.append(await stack.enter_async_context(started))
        serving = ["--followers.port", address.port, "--followers.host", "127.0.0.1", "--followers.hotkeys", *peers]
        environment = {"CHEATS": json.dumps(cheats), "DECEIVED": signers[-1].hotkey}
        environment["FOLLOWERS"], program = str(followers), "cheating_leader:main"
        leader = federation.validator(miners, *serving, *flags, environment=environment, program=program, **how)
        await asyncio.gather(asyncio.to_thread(leader.ended, seconds=3000), *(each.task for each in running))
        return [(each.task.result(), each.seen) for each in running]
