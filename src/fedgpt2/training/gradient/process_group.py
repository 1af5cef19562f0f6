"""Connect the processes that `torchrun` or `fedgpt2 train` has started, so that they can compute gradients together.

torchrun numbers its processes; the number of a process is called its rank. Weights and gradients are sent by
torch.distributed, which uses NCCL between GPUs and Gloo between CPUs. Such a transfer cannot be cancelled, so it begins
only when all processes are ready. All other messages use a TCP connection from each process to rank 0.

If a process fails or loses its connection, it ends. torchrun then ends all others too, and starts all of them again.
"""

import logging
import os
import secrets
import socket
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import msgspec
import torch
import torch.distributed as dist

from fedgpt2.errors import SetupError
from fedgpt2.model.device.failures import check_alive, first_line
from fedgpt2.model.device.selection import resolve, select

_LOGGER = logging.getLogger(__name__)
_END = b""  # message of rank 0 when it ends
_LIMIT = timedelta(minutes=10)  # for the start of all processes, and for each transfer of weights or gradients
# NCCL usually starts in a few seconds, but took 55 on a working DGX B200 (https://github.com/NVIDIA/nccl/issues/1646).
_USUAL_SECONDS = 30.0
_TRIAL_SECONDS = 300.0
_TRIAL_NUMBERS = 1 << 20
_RETRY_SECONDS = 0.1
_SECRET_SECONDS = 10.0  # for a process that has connected to rank 0 to send the secret
_ADDRESS = "fedgpt2"  # name of the value in torchrun's key-value store that says how to connect to rank 0
_LOCAL_RANK = "_FEDGPT2_LOCAL_RANK"  # the environment variable with a `LocalRank`; it is no setting
_LOOPBACK = "127.0.0.1"


@dataclass(frozen=True)
class LocalRank:
    """The place of a process among those of `fedgpt2 train`. They meet in a file, and listen only on loopback."""

    rank: int
    size: int  # number of processes
    store: str  # path of the file

    def environment(self) -> dict[str, str]:
        """Return the variables with which `connected` gives a child process this place."""
        return {_LOCAL_RANK: msgspec.json.encode(self).decode()}


@dataclass(frozen=True)
class Processes:
    """The connected processes of one miner."""

    rank: int  # of this process
    size: int  # number of processes
    connections: Sequence[Connection]  # on rank 0 those to all others, in any order; on the others the one to rank 0

    def describe(self) -> str:
        """Return a line for the operator that says how many processes compute."""
        devices = "GPUs" if dist.get_backend() == "nccl" else "processes"
        return f"each gradient is computed by {self.size} {devices}"

    def tell(self, message: bytes) -> None:
        """Send a message to all connected processes. Raises SetupError if one has ended."""
        with transfer():
            for connection in self.connections:
                connection.send_bytes(message)


@contextmanager
def connected(device: str) -> Iterator[Processes | None]:
    """Connect this process with the others of its miner; yields None if there are no others.

    `device`: value of `--device`. If the context ends without an error on rank 0, the other processes end, too. Raises
    SetupError if the processes cannot connect, and the errors of `resolve`.
    """
    if place := os.environ.get(_LOCAL_RANK):
        processes = _connect_locally(resolve(device), msgspec.json.decode(place, type=LocalRank))
    elif dist.is_available() and dist.is_torchelastic_launched():
        processes = _connect_torchrun(resolve(device))
    else:
        processes = None
    yield processes
    _disconnect(processes)


@contextmanager
def connected_locally(device: torch.device, place: LocalRank) -> Iterator[Processes | None]:
    """Like `connected`, for the process that has started the others. Afterwards it can connect with new ones."""
    processes = _connect_locally(device, place)
    try:
        yield processes
    finally:
        _disconnect(processes)


def _disconnect(processes: Processes | None) -> None:
    """Leave the group, which NCCL wants of every rank. Rank 0 first tells the other processes to end."""
    if processes is None:
        return
    if not processes.rank:
        with suppress(SetupError):  # they have already ended
            processes.tell(_END)
    dist.destroy_process_group()
    for connection in processes.connections:
        connection.close()


@contextmanager
def transfer() -> Iterator[None]:
    """Context for exchanges between the processes. Raises SetupError if one fails."""
    try:
        yield
    except (EOFError, OSError, RuntimeError) as error:  # torch.distributed raises RuntimeError
        why = (str(error).splitlines() or ["it has ended"])[0]
        remedy = "torchrun starts all of them again if --max-restarts is set"
        if not dist.is_torchelastic_launched():
            remedy = "its output is in the run's folder `logs`, and the same command resumes the run"
        raise SetupError(f"lost another process of this miner ({why}); {remedy}") from error


def _connect_torchrun(device: torch.device) -> Processes | None:
    with transfer():
        store, rank, size = next(dist.rendezvous("env://", timeout=_LIMIT))
    return _connect(device, store, rank, size, local=False) if size > 1 else None


def _connect_locally(device: torch.device, place: LocalRank) -> Processes | None:
    if place.size == 1:
        return None
    for variable in ("GLOO_SOCKET_IFNAME", "NCCL_SOCKET_IFNAME"):
        os.environ.setdefault(variable, "lo" if sys.platform == "linux" else "lo0")
    store = dist.FileStore(place.store, place.size)
    store.set_timeout(_LIMIT)
    return _connect(device, store, place.rank, place.size, local=True)


def _connect(device: torch.device, store: Any, rank: int, size: int, *, local: bool) -> Processes:  # noqa: ANN401
    check_alive(device)
    with transfer():
        if rank:
            secret, connections = _call(store, _LOOPBACK if local else store.host)
        else:
            secret, connections = _answer(store, size - 1, _LOOPBACK if local else "")
        # torchrun's store keeps the values of earlier starts, so all names get a prefix that is new at each start
        store = dist.PrefixStore(secret, store)
        backend = dist.get_default_backend_for_device(device)
        select(device)
        join = partial(dist.init_process_group, backend, store=store, rank=rank, world_size=size, timeout=_LIMIT)
        if device.type == "cuda":
            store.set(f"ready {rank}", "")
            store.wait([f"ready {each}" for each in range(size)])  # so that no slow start counts as a hang
            _try_nccl(partial(join, device_id=device), device, size)  # without it, NCCL may guess and use GPU 0
        else:
            join()
    return Processes(rank, size, connections)


def _try_nccl(join: Callable[[], None], device: torch.device, size: int) -> None:
    """Join a group of `size` GPUs, and add up some numbers. Raises SetupError if NCCL fails, hangs or adds wrongly."""
    done: Future[bool] = Future()

    def attempt() -> None:
        try:
            select(device)
            join()
            numbers = torch.ones(_TRIAL_NUMBERS, device=device)
            dist.all_reduce(numbers)
            is_right = bool((numbers == size).all())
        except RuntimeError as error:
            done.set_exception(error)
        else:
            done.set_result(is_right)

    threading.Thread(target=attempt, name="NCCL", daemon=True).start()
    if wait([done], _USUAL_SECONDS).not_done:
        _LOGGER.warning(
            "the GPUs have exchanged nothing after %g s. A large machine can take minutes, so the wait goes on up to "
            "%g s; with IOMMU or ACS, they need NCCL_P2P_DISABLE=1",
            _USUAL_SECONDS,
            _TRIAL_SECONDS,
        )
    try:
        is_right = done.result(_TRIAL_SECONDS - _USUAL_SECONDS)
    except TimeoutError:
        raise SetupError(
            f"the GPUs exchanged nothing within {_TRIAL_SECONDS:g} s, as happens with IOMMU or ACS: set "
            "NCCL_P2P_DISABLE=1, or use one GPU with --device cuda:0"
        ) from None
    except RuntimeError as error:
        raise SetupError(
            f"NCCL cannot connect the GPUs ({first_line(error)}): in Docker, add --shm-size=1g --ulimit memlock=-1, "
            "or use one GPU with --device cuda:0"
        ) from error
    if not is_right:  # unlike cards have done so without an error (https://github.com/NVIDIA/nccl-tests/issues/131)
        raise SetupError(
            "NCCL gives wrong sums on these GPUs: set NCCL_P2P_DISABLE=1, or use one GPU with --device cuda:0"
        )


def _answer(store: Any, others: int, host: str) -> tuple[str, list[Connection]]:  # noqa: ANN401
    """On rank 0: wait until all others have connected. Returns a secret that only they know, and the connections."""
    secret = secrets.token_hex(16)
    connections: list[Connection] = []
    ipv6 = not host and socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if ipv6 else socket.AF_INET
    with socket.create_server((host, 0), family=family, dualstack_ipv6=ipv6) as server:
        server.settimeout(_LIMIT.total_seconds())
        store.set(_ADDRESS, f"{server.getsockname()[1]} {secret}")
        while len(connections) < others:
            connection = _wrap(server.accept()[0])
            with suppress(EOFError, OSError):  # some other program may have connected
                if connection.poll(_SECRET_SECONDS) and connection.recv_bytes(len(secret)) == secret.encode():
                    connections.append(connection)
    return secret, connections


def _call(store: Any, host: str) -> tuple[str, list[Connection]]:  # noqa: ANN401
    """On the others: connect to rank 0. Returns its secret and the connection."""
    end = time.monotonic() + _LIMIT.total_seconds()
    while True:
        port, secret = store.get(_ADDRESS).decode().split()
        try:
            connection = _wrap(socket.create_connection((host, int(port))))
            connection.send_bytes(secret.encode())
        except OSError:  # the port is that of an earlier start: rank 0 has not yet stored the new one
            if time.monotonic() > end:
                raise
            time.sleep(_RETRY_SECONDS)
        else:
            return secret, [connection]


def _wrap(connection: socket.socket) -> Connection:
    """Return an object that sends and receives whole messages. It raises OSError if the other process does not read."""
    limit = struct.pack("ll", int(_LIMIT.total_seconds()), 0)  # a C timeval
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, limit)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    if sys.platform == "linux":  # notice within two minutes that the other machine is gone
        for option, value in ((socket.TCP_KEEPIDLE, 60), (socket.TCP_KEEPINTVL, 10), (socket.TCP_KEEPCNT, 6)):
            connection.setsockopt(socket.IPPROTO_TCP, option, value)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return Connection(connection.detach())
