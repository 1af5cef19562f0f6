"""The programs of a federation on this machine: validators, miners, and relays for the connections between them.

Every second miner connects to the validators, the others wait for them. If there are at least three, the last one is
a pair of processes that torchrun starts.
"""

import asyncio
import os
import resource
import shutil
import signal
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path

import bittensor_core as core

from benchmarks.chaos import machine
from benchmarks.chaos.etcd import start_etcd
from benchmarks.chaos.relay import LOOPBACK, Relay
from benchmarks.chaos.settings import ChaosSettings
from fedgpt2.config import Data, PeerLimits, Wallet
from fedgpt2.config.flags import flags_of
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.child import with_same_imports
from fedgpt2.system.launch.local_miners import LOCAL, miner_flags
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.types import Hotkey
from fedgpt2.validator.followers.takeover.election import in_step
from fedgpt2.validator.followers.takeover.peers import Peers

VALIDATOR = "validator"
"""In a schedule, the name of the validator that leads at the time of a fault."""

WINDOWS = 30
"""Of a usual streaming order; a miner at a tenth of its speed can still get its share."""

_SEQ_LEN = 16  # tokens of such a window; short, to save CPU time
_DYING_SECONDS = 10.0
_READY = ("looking for miners", "listening on", "uses this miner with")  # printed by a program that has started
_PAUSE = 0.2  # seconds between two requests to a validator


class Member:
    """A validator or a miner: a program that can be started again and again."""

    def __init__(
        self,
        processes: ProcessGroup,
        folder: Path,
        name: str,
        flags: Sequence[str],
        port: int = 0,
        run_dir: Path | None = None,
    ) -> None:
        """`flags`: command and flags of `fedgpt2`; `port`: if not 0, torchrun uses it to start two such processes."""
        self.name = name
        self.flags = [*flags]
        self.run_dir = run_dir or folder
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
        self._processes.start(self._process, module, [*flags, *self.flags], with_same_imports({}))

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

    def lose_disk(self) -> None:
        """Delete the run directory of a program that was killed."""
        self._processes.wait(self._process, _DYING_SECONDS)
        shutil.rmtree(self.run_dir)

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
    """A miner, and the relays between it and the validators."""

    member: Member
    hotkey: Hotkey
    relays: Sequence[Relay]  # one for each validator if the miner connects to them, else one for all
    connects: bool

    @property
    def axon(self) -> str:
        """What `--axons` of a validator says for this miner."""
        return self.hotkey if self.connects else str(self.relays[0].port)


@dataclass(frozen=True)
class Federation:
    """The validators and their miners."""

    validators: Sequence[Member]
    miners: Sequence[Miner]
    addresses: Sequence[Address]  # at which the validators say who leads; empty if there is only one

    @property
    def members(self) -> Sequence[Member]:
        """All programs, the validators first."""
        return [*self.validators, *(miner.member for miner in self.miners)]

    async def open_relays(self) -> None:
        """Let each relay listen; one before the port of a miner only while that miner listens, too."""
        for miner in self.miners:
            for relay in miner.relays:
                await relay.listen(miner.connects or miner.member.ready())


def create_federation(settings: ChaosSettings, folder: Path, processes: ProcessGroup) -> Federation:
    """Create the wallets and choose the ports; the caller starts the programs, except etcd.

    Raises SetupError if there are followers, but no etcd.
    """
    count = 1 + settings.followers
    ports = iter(free_ports(3 + 3 * count + (1 + count) * settings.miners))
    names = [f"{VALIDATOR}-{number}" for number in range(1, count + 1)] if settings.followers else [VALIDATOR]
    hotkeys = [create_hotkey(folder, name, "default") for name in names]
    reverse = {hotkey: next(ports) for hotkey in hotkeys}
    miners = [_miner(settings, folder, processes, number, reverse, ports) for number in range(1, settings.miners + 1)]
    addresses = [Address(LOOPBACK, next(ports), hotkey) for hotkey in hotkeys if settings.followers]
    flags = [*_validator_flags(settings, folder), "--axons", *(miner.axon for miner in miners)]
    if addresses:
        etcd = start_etcd(processes, folder / "etcd", (next(ports), next(ports)))
        flags += ["--takeover.validators", *(f"{address.hotkey}@{address}" for address in addresses)]
        flags += ["--takeover.etcd", etcd, "--takeover.lease", str(settings.lease), "--followers.host", LOOPBACK]
    validators = []
    for name, port in zip(names, reverse.values(), strict=True):
        run_dir = folder / name if addresses else folder
        own = ["--wallet.name", name, "--validator.port", str(port), "--run.dir", str(run_dir)]
        own += ["--followers.port", str(next(ports))] if addresses else []
        validators.append(Member(processes, folder, name, [*flags, *own], run_dir=run_dir))
    return Federation(validators, miners, addresses)


def _miner(
    settings: ChaosSettings,
    folder: Path,
    processes: ProcessGroup,
    number: int,
    validators: Mapping[Hotkey, int],
    ports: Iterator[int],
) -> Miner:
    """`validators`: their ports for miners that connect themselves; `ports`: free ones."""
    axon, connects, pair = next(ports), number % 2 == 0, number == settings.miners >= 3
    flags = ["miner", *miner_flags(folder, number, axon), "--run.threads", "1"]
    targets = [*validators.values()] if connects else [axon]
    relays = [Relay(next(ports), target, miner_connects=connects) for target in targets]
    if connects:
        called = (f"{hotkey}@{LOOPBACK}:{relay.port}" for hotkey, relay in zip(validators, relays, strict=True))
        flags += ["--validator", ",".join(called)]
    member = Member(processes, folder, f"miner-{number}", flags, next(ports) if pair else 0)
    if settings.streams:
        member.numbers[machine.WINDOW] = settings.pace / WINDOWS
    else:
        member.numbers[machine.PACE] = settings.pace
    return Miner(member, create_hotkey(folder, "miners", f"M{number}"), relays, connects)


def _validator_flags(settings: ChaosSettings, folder: Path) -> list[str]:
    flags = ["validator", *LOCAL, "--wallet.path", str(folder / "wallets"), "--validator.host", LOOPBACK]
    flags += ["--dashboard.port", "0", "--run.seed", str(settings.seed), "--run.threads", "1"]
    flags += ["--optimizer.lr", "0.02"]  # with the default, later steps of `tiny` are often halved, which takes time
    flags += ["--checkpoint.every", "1"]  # no round is taken back
    flags += ["--data.max_slots", str(max(Data().max_slots, settings.miners))]
    flags += ["--ranking.audits", "2"] if settings.pace else []
    if settings.streams:
        flags += streaming_flags(settings.miners)
    else:
        flags += ["--codec.profile", "lan", "--data.windows", "1" if settings.pace else "8"]
    timing = replace(settings.round, quorum=settings.quorum)
    for flag in (*flags_of(settings.model, "model."), *flags_of(timing, "round.")):
        flags += [flag.name, flag.shown_default]
    return flags


def streaming_flags(miners: int) -> list[str]:
    """Return the validator's flags for a constant batch, of which each of so many equal miners gets `WINDOWS`."""
    batch = str(miners * WINDOWS * _SEQ_LEN)
    return ["--data.seq_len", str(_SEQ_LEN), "--optimizer.batch", batch, "--optimizer.first_batch", batch]


def create_hotkey(folder: Path, name: str, hotkey: str) -> Hotkey:
    """Create a hotkey; return its address."""
    wallet = Wallet(name, hotkey, str(folder / "wallets"))
    return Hotkey(open_hotkey(wallet, create=True, notice=lambda _line: None).ss58_address)


def _cpu_seconds(pid: int) -> float:
    """Return the CPU time that a process has used so far; 0 if it has ended."""
    with suppress(OSError):
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return 0.0


class Leadership:
    """What the validators say about themselves. Without followers, the only validator leads."""

    def __init__(self, federation: Federation, peers: Peers) -> None:
        self.leader = federation.validators[0]  # the last one that has led
        self._term = 0
        self._peers = peers
        hotkeys = (str(address.hotkey) for address in federation.addresses)
        self._members = dict(zip(hotkeys, federation.validators, strict=False))

    def look(self) -> tuple[Member, int]:
        """Return the last leader and its term."""
        for hotkey, standing in self._peers.answering.items():
            if standing.leading and standing.mandate.term > self._term:
                self.leader, self._term = self._members[hotkey], standing.mandate.term
        return self.leader, self._term

    def in_step(self) -> bool:
        """Whether one validator leads, and all others lack at most its last round."""
        standings = self._peers.answering.values()
        leaders = [each.progress for each in standings if each.leading]
        return len(standings) == len(self._members) and all(
            len(leaders) == 1 and each.progress.round and in_step(each.progress, leaders[0]) for each in standings
        )

    def committed(self) -> int:
        """Return the number of the last round that the leader has committed; 0 if that is unknown."""
        if self._members and not self.leader.ended():
            said = (each for hotkey, each in self._peers.answering.items() if self._members[hotkey] is self.leader)
            return next((each.progress.round for each in said), 0)
        with closing(Ledger(self.leader.run_dir / "ledger.sqlite", reading=True)) as ledger:
            return ledger.last_round()


@asynccontextmanager
async def watch_leadership(federation: Federation, lease: float) -> AsyncIterator[Leadership]:
    """Ask the validators again and again, for as long as the context lasts."""
    addresses = {str(address.hotkey): address for address in federation.addresses}
    async with open_session(PeerLimits()) as session:
        peers = Peers(session, Signer(core.Keypair.create_from_uri("//chaos")), addresses, lease)  # it signs nothing
        watching = asyncio.create_task(peers.watch(_PAUSE))
        try:
            yield Leadership(federation, peers)
        finally:
            watching.cancel()
