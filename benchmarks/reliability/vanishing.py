"""In streaming groups of real processes, a friend is killed, sleeps, and falls to a tenth of its speed; it returns.

    .venv/bin/python -m benchmarks.reliability.vanishing [--groups 2 3 4 8] [--pace 3] [--sleep 60] [--keep FOLDER]

A group is a validator, its own miner, and friends that connect to it over loopback. Gradients, steps, work logs and
audits are real, on a tiny model. Only the speed is emulated: a miner pauses after each gradient, so that a usual order
takes `--pace` seconds, as on a machine of its own. SIGSTOP stands for the sleep. Prints JSON.

It holds if no round takes more than three usual ones, none is discarded, nobody is suspended, and the friend has nine
tenths of the others' tokens again within three rounds, not counting the one during which it returns.
"""

import argparse
import json
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.bench.report import commit, hardware
from benchmarks.chaos.federation import WINDOWS, Member, create_hotkey, streaming_flags
from benchmarks.chaos.machine import WINDOW
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.local_miners import LOCAL, miner_flags
from fedgpt2.system.launch.process_group import ProcessGroup

_LONGEST = 3.0  # usual rounds
_RETURN = 3  # rounds
_FULL = 0.9  # of the others' tokens
_ROUNDS = 6  # of the warm-up, of the calm time, and of the slow time
_TIMEOUT = 600.0  # seconds for anything that must happen

Row = dict[str, Any]


def main() -> int:
    """Measure and print; 0 if it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--groups", type=int, nargs="+", default=[2, 3, 4, 8], help="miners, with the host's own")
    parser.add_argument("--pace", type=float, default=3.0, help="seconds of a usual order")
    parser.add_argument("--sleep", type=float, default=60.0, help="seconds for which the friend sleeps")
    parser.add_argument("--keep", type=Path, help="a new folder for the runs and their logs")
    given = parser.parse_args()
    source = {"bench": "vanishing", "commit": commit(), "hardware": hardware()}
    groups = []
    with tempfile.TemporaryDirectory() as temporary:
        for miners in given.groups:
            folder = Path(given.keep or temporary) / str(miners)
            with ProcessGroup(folder / "logs") as processes:
                groups.append({"miners": miners, **measure(Group(processes, folder, miners, given.pace), given.sleep)})
            print(json.dumps(groups[-1]), file=sys.stderr)
    faults = [fault for group in groups for fault in group["faults"].values()]
    worst = {name: max(fault[name] for fault in faults) for name in faults[0]}
    in_time = worst["longest_round"] <= _LONGEST and worst["rounds_to_full_share"] <= _RETURN
    holds = in_time and not worst["discarded"] and not worst["suspended"]
    print(json.dumps({**source, "groups": groups, "worst": worst, "holds": holds}, indent=2))
    return 0 if holds else 1


class Group:
    """The running programs. The first miner is the host's own, and the last one is the `friend`."""

    def __init__(self, processes: ProcessGroup, folder: Path, miners: int, pace: float) -> None:
        port, *ports = free_ports(1 + miners)
        host = create_hotkey(folder, "validator", "default")
        hotkeys = [create_hotkey(folder, "miners", f"M{number}") for number in range(miners)]
        self._records = folder / "rounds.jsonl"
        self._members = []
        for number, axon in enumerate(ports):
            flags = ["miner", *miner_flags(folder, number, axon), "--run.threads", "1"]
            flags += ["--validator", f"{host}@127.0.0.1:{port}"] if number else []
            miner = Member(processes, folder, f"miner-{number}", flags)
            miner.numbers[WINDOW] = pace / WINDOWS
            miner.start()
            self._members.append(miner)
        self.friend = self._members[-1]
        self._hotkey = hotkeys[-1]

        flags = ["validator", *LOCAL, "--wallet.path", str(folder / "wallets"), "--wallet.name", "validator"]
        flags += ["--run.dir", str(folder), "--run.threads", "1", "--dashboard.port", "0"]
        flags += ["--validator.host", "127.0.0.1", "--validator.port", str(port)]
        flags += ["--axons", str(ports[0]), *hotkeys[1:], "--axons.own", str(ports[0])]
        flags += ["--model.preset", "1x2x32x16", "--model.vocabulary", "512", "--tokens", "100M"]
        flags += ["--round.streaming", "on", *streaming_flags(miners)]
        self._members.append(Member(processes, folder, "validator", flags))
        self._members[-1].start()
        self.wait(lambda: any(len(row["miners"]) == miners for row in self.rows()))

    def rows(self) -> list[Row]:
        """Return the committed rounds."""
        text = self._records.read_text() if self._records.exists() else ""
        return [json.loads(line) for line in text.split("\n")[:-1]]

    def wait(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition; end the benchmark if a program crashes, or if that takes too long."""
        end = time.monotonic() + _TIMEOUT
        while not condition():
            crashes = [each.crash() for each in self._members if each.ended() and not each.held]
            if crashes or time.monotonic() > end:
                sys.exit("; ".join(crashes) or f"nothing happened in {_TIMEOUT:g} s; see the logs with --keep")
            time.sleep(0.5)

    def next_rounds(self, count: int) -> list[Row]:
        """Wait for so many rounds, and return them."""
        done = len(self.rows())
        self.wait(lambda: len(self.rows()) >= done + count)
        return self.rows()[done:]

    def has_full_share(self, row: Row) -> bool:
        """Whether the friend was admitted in a round, with about as many tokens as the others were given."""
        others = median(each["tokens"] for each in row["miners"] if each["hotkey"] != self._hotkey)
        admitted = {each["hotkey"]: each["tokens"] for each in row["miners"] if each["status"] == "admitted"}
        return bool(admitted.get(self._hotkey, 0) >= _FULL * others)


def measure(group: Group, sleep: float) -> dict[str, Any]:
    """Cause the three faults in turn. Each function returns when the friend's machine is in order again."""
    friend = group.friend

    def killed() -> None:
        with friend.hold():
            friend.signal(signal.SIGKILL)
            group.next_rounds(2)
        group.wait(friend.ready)

    def asleep() -> None:
        friend.signal(signal.SIGSTOP)
        time.sleep(sleep)
        friend.signal(signal.SIGCONT)

    def slow() -> None:
        friend.numbers[WINDOW] *= 10
        group.next_rounds(_ROUNDS)
        friend.numbers[WINDOW] /= 10

    group.next_rounds(_ROUNDS)
    usual = median(row["seconds"]["total"] for row in group.next_rounds(_ROUNDS))
    faults = {fault.__name__: observe(group, fault, usual) for fault in (killed, asleep, slow)}
    return {"usual_seconds": round(usual, 2), "faults": faults}


def observe(group: Group, fault: Callable[[], None], usual: float) -> dict[str, float]:
    """Return what a fault does to the rounds until the friend has its share again; `usual`: seconds of a round."""
    before = len(group.rows())
    fault()
    returned = len(group.rows()) + 1  # the round that is under way
    group.wait(lambda: any(map(group.has_full_share, group.rows()[returned:])))
    full = next(filter(group.has_full_share, group.rows()[returned:]))
    group.next_rounds(2)
    rows = group.rows()[before:]
    return {
        "longest_round": round(max(row["seconds"]["total"] for row in rows) / usual, 2),
        "discarded": sum(not row["applied"] for row in rows),
        "suspended": sum("suspended" in row["roster"].values() for row in rows),
        "rounds_to_full_share": full["round"] - returned,
    }


if __name__ == "__main__":
    sys.exit(main())
