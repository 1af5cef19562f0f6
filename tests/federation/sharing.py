"""Validators with runs of their own and unequal stakes share the miners of a subnet; all are real processes."""

import json
from ipaddress import ip_address

from fedgpt2.config import PRESETS, Wallet
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.system.free_ports import free_ports
from fedgpt2.training.codec import decoded_bytes
from tests.network.chain.fake_chain import NETUID

from .program import wait_until

__all__ = ["share"]

HOST = "127.0.0.2"  # a chain refuses 127.0.0.1
CHAIN = ("--chain.netuid", NETUID, "--chain.network", "test")
WHOLE = decoded_bytes(PRESETS["tiny"].schema())  # bytes of the complete weights


def share(federation, stakes, miners, rounds, seconds):
    """Train until the validators together have done `rounds` after the first of each; an order takes `seconds`."""
    ports, runs = free_ports(miners), [f"V{number}" for number in range(len(stakes))]
    neurons = [
        {"hotkey": _hotkey(federation, "validator", run), "permit": True, "stake": stake}
        for run, stake in zip(runs, stakes, strict=True)
    ]
    neurons += [
        {"hotkey": _hotkey(federation, "miners", f"M{port}"), "ip": int(ip_address(HOST)), "port": port}
        for port in ports
    ]
    how = {"program": "on_subnet:main", "environment": {"NEURONS": json.dumps(neurons), "SECONDS": str(seconds)}}
    own = [(f"M{port}", "--axon.host", HOST, "--chain.axon", f"{HOST}:{port}", *CHAIN) for port in ports]
    programs = [federation.miner(*flags, port=port, **how) for flags, port in zip(own, ports, strict=True)]
    for seed, run in enumerate(runs):
        flags = ("--wallet.hotkey", run, "--run.seed", seed, "--data.max_slots", miners, "--round.min_miners", miners)
        flags += ("--codec.update", "int4", "--checkpoint.every", 1000, "--axons.wait_seconds", 120, *CHAIN)
        programs.append(federation.validator([], *flags, rounds=1000, run=run, **how))

    def done():
        paths = [federation.folder / run / "rounds.jsonl" for run in runs]
        return [path.read_bytes().count(b"\n") if path.exists() else 0 for path in paths]

    wait_until(lambda: all(done()), "a round of each validator", programs, 300)
    first = done()
    wait_until(lambda: sum(done()) >= sum(first) + rounds, f"{rounds} rounds", programs, 120 + 10 * rounds * seconds)
    counts = [now - before for now, before in zip(done(), first, strict=True)]
    return _summary([federation.rows(run) for run in runs], counts, stakes, miners)


def _hotkey(federation, wallet, name):
    return open_hotkey(Wallet(wallet, name, str(federation.wallets)), create=True, notice=lambda _: None).ss58_address


def _summary(runs, counts, stakes, miners):
    rounds = [row for run in runs for row in run]
    orders = [miner for row in rounds for miner in row["miners"]]
    ratios = [count / sum(counts) / (stake / sum(stakes)) for count, stake in zip(counts, stakes, strict=True)]
    return {
        "stakes": list(stakes),
        "rounds": counts,
        "worst_deviation": round(max(abs(ratio - 1) for ratio in ratios), 3),
        "orders": len(orders),
        "not_admitted": sum(miner["status"] != "admitted" for miner in orders),
        "blamed": sum(miner["fault"] == "MINER" for miner in orders),
        "left_out": miners * len(rounds) - len(orders),
        "with_complete_weights": sum(miner["bytes_down"] > WHOLE for miner in orders),
        "longest_wait": max(miner["waited"] for miner in orders),
        "pay": [sorted(round(miner["pay"], 3) for miner in run[-1]["miners"]) for run in runs],
    }
