"""The programs of a federation on this machine: a validator, and a relay and a miner for each of its connections.

Every second miner connects to the validator, the others wait for it. If there are at least three, the last one is a
pair of processes that torchrun starts.
"""

import os
import resource
import signal
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from fedgpt2.chaos import machine
from fedgpt2.chaos.relay import Relay
from fedgpt2.chaos.settings import ChaosSettings
from fedgpt2.config import Data, Wallet
from fedgpt2.config.flags import flags_of
from fedgpt2.identity.wallet import open_hotkey
from fedgpt2.launch.local_miners import LOCAL, free_ports, miner_flags
from fedgpt2.launch.process_group import ProcessGroup
from fedgpt2.types import Hotkey

__all__ = ["Federation", "Member", "Miner", "create_federation"]

_READY = ("looking for miners", "listening on", "uses this miner with")  # printed by a program that has started


class Member:
    """The validator or a miner: a program that can be started again and again."""

    def __init__(self, processes: ProcessGroup, folder: Path, name: str, flags: Sequence[str], port: int = 0) -> None:
        """`flags`: command and flags of `fedgpt2`; `port`: if not 0, torchrun uses it to start two such processes."""
        self.name = name
        self.flags = [*flags]
        self.held = False  # whether a fault keeps the program from working
        self.start_seconds: list[float] = []  # CPU time of each start
        self.numbers = machine.shared_numbers(folder / f"{name}.machine")
        torchrun = ("torch.distributed.run", "--nproc-per-node=2", "--max-restarts=1000", f"--master-port={port}", "-m")
        self._command = (*(torchrun if port else ()), machine.__name__, str(folder / f"{name}.machine"))
        self._processes = processes
        self._starts = 0
        self._ready = False
        self._killed = False  # whether a fault has ended this start

    def start(self) -> None:
        """Start the program. Each start has log files of its own."""
        self._starts, self._ready, self._killed = self._starts + 1, False, False
        module, *flags = self._command
        self._processes.start(self._process, module, [*flags, *self.flags])

    def ready(self) -> bool:
        """Whether the program has started completely, and has not ended since."""
        if not self._starts or self.ended():
            return False
        if not self._ready and any(text in self._processes.log(self._process).read_text() for text in _READY):
            self._ready = True
            self.start_seconds.append(sum(map(_cpu_seconds, self._pids())))
        return self._ready

    def ended(self) -> bool:
        """Whether the program was started and has ended."""
        return self._starts > 0 and self._processes.exit_code(self._process) is not None

    def crash(self, expected: int | None = None) -> str:
        """Describe how the program has ended; empty if a fault has killed it, or if its exit code is `expected`."""
        code, error = self._processes.exit_code(self._process), self._processes.last_error(self._process)
        return "" if self._killed or code == expected else f"{self.name} ended with {code}: {error or 'no error'}"

    def interrupt(self) -> None:
        """End the program as Ctrl-C does."""
        self._processes.interrupt(self._process)

    @contextmanager
    def hold(self) -> Iterator[None]:
        """Context of a fault that keeps the program from working. If it has ended, it is started again afterwards."""
        self.held = True
        yield
        self.held = False
        if self.ended():
            self.start()

    def signal(self, number: int) -> None:
        """Send a signal to the program, or to both processes of a pair."""
        self._killed = self._killed or number == signal.SIGKILL
        for pid in self._pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def fill_disk(self) -> None:
        """Let every write to a file fail, as on a full disk, until the program ends."""
        for pid in self._pids():
            with suppress(ProcessLookupError):
                _, most = resource.prlimit(pid, resource.RLIMIT_FSIZE)
                resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, most))

    @property
    def _process(self) -> str:
        return f"{self.name}.{self._starts}"

    def _pids(self) -> Sequence[int]:
        """Return the process that works, or those that torchrun has started; none if the program has ended."""
        if self.ended():
            return []
        pid = self._processes.pid(self._process)
        with suppress(OSError):
            return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())] or [pid]
        return []


@dataclass(frozen=True)
class Miner:
    """A miner, and the relay between it and the validator."""

    member: Member
    hotkey: Hotkey
    relay: Relay
    connects: bool  # whether the miner connects to the validator

    @property
    def axon(self) -> str:
        """What `--axons` of the validator says for this miner."""
        return self.hotkey if self.connects else str(self.relay.port)


@dataclass(frozen=True)
class Federation:
    """A validator and its miners."""

    validator: Member
    miners: Sequence[Miner]

    @property
    def members(self) -> Sequence[Member]:
        """All programs, the validator first."""
        return [self.validator, *(miner.member for miner in self.miners)]

    async def open_relays(self) -> None:
        """Let each relay listen; one before the port of a miner only while that miner listens, too."""
        for miner in self.miners:
            await miner.relay.listen(miner.connects or miner.member.ready())


def create_federation(settings: ChaosSettings, folder: Path, processes: ProcessGroup) -> Federation:
    """Create the wallets and choose the ports; the caller starts the programs."""
    port, torchrun, *ports = free_ports(2 + 2 * settings.miners)
    own = _hotkey(folder, "validator", "default")

    def miner(number: int) -> Miner:
        axon, relayed = ports[2 * number - 2 : 2 * number]
        connects, pair = number % 2 == 0, number == settings.miners >= 3
        flags = ["miner", *miner_flags(folder, number, axon), "--run.threads", "1"]
        if connects:
            flags += ["--validator", f"{own}@127.0.0.1:{relayed}"]
        member = Member(processes, folder, f"miner-{number}", flags, torchrun if pair else 0)
        relay = Relay(relayed, port if connects else axon, miner_connects=connects)
        return Miner(member, _hotkey(folder, "miners", f"M{number}"), relay, connects)

    miners = [miner(number) for number in range(1, settings.miners + 1)]
    flags = ["validator", *LOCAL, "--wallet.path", str(folder / "wallets"), "--wallet.name", "validator"]
    flags += ["--validator.port", str(port), "--validator.host", "127.0.0.1", "--dashboard.port", "0"]
    flags += ["--run.dir", str(folder), "--run.seed", str(settings.seed), "--run.threads", "1"]
    flags += ["--optimizer.lr", "0.02"]  # with the default, later steps of `tiny` are often halved, which takes time
    flags += ["--data.windows", "8", "--checkpoint.every", "1"]  # equal orders, and no round is taken back
    flags += ["--codec.profile", "lan", "--data.max_slots", str(max(Data().max_slots, settings.miners))]
    for flag in (*flags_of(settings.model, "model."), *flags_of(settings.round, "round.")):
        flags += [flag.name, flag.shown_default]
    flags += ["--axons", *(miner.axon for miner in miners)]
    return Federation(Member(processes, folder, "validator", flags), miners)


def _hotkey(folder: Path, name: str, hotkey: str) -> Hotkey:
    """Create a hotkey; return its address."""
    wallet = Wallet(name, hotkey, str(folder / "wallets"))
    return Hotkey(open_hotkey(wallet, create=True, notice=lambda _line: None).ss58_address)


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used so far; 0 if it has ended."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return 0.0
