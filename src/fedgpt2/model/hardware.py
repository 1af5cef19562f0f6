"""Choose device, threads and precision, measure the memory, and change two CPU settings that speed up a gradient.

Measured on 2 cores of an AMD EPYC (avx512_bf16, no AMX) with torch 2.13, for a gradient of 124M parameters over 2,048
tokens (`fedgpt2 bench compute`): it is 1.3 to 1.5 times as fast with `keep_freed_memory` as without, and 1.8 times as
fast with `route_fp32` as without.
"""

import ctypes
import gc
import math
import os
import platform
import re
import resource
import subprocess
import sys
import time
import traceback
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import psutil
import torch
import torch.distributed as dist

from fedgpt2.errors import DeviceError, UsageError
from fedgpt2.event_loop import renew_threads
from fedgpt2.model.graphs import pool_bytes
from fedgpt2.system.storage.mps import one_at_a_time, serialise

INTERPRETER_BYTES = 700_000_000  # of Python with torch
NO_GPU = "this machine has no GPU"

_GROUPS, _MOUNT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")

# parameters of mallopt, from glibc's malloc.h
_M_TRIM_THRESHOLD, _M_MMAP_MAX, _M_ARENA_MAX = -1, -4, -8
_TRIM_ROUNDS = 10  # rounds from one call of malloc_trim to the next; the round after a call pays for new page faults

_TRIAL_SECONDS = 0.2  # for comparing the speed of bf16 and fp32
_LEAST_TRIALS = 3  # of each, so that one pause of the machine does not decide

# instructions for bf16, as torch.cpu.get_capabilities names them: two of x86, two of ARM
_BF16_INSTRUCTIONS = ("avx512_bf16", "amx_bf16", "bf16", "sve_bf16")


def prepare(device: str, threads: int = 0) -> torch.device:
    """Configure this process for `device`, and return it; call once, before other threads compute.

    `threads`: see `set_threads`. Raises DeviceError or UsageError as `resolve` does, and DeviceError on a big-endian
    machine and for a GPU that cannot run a kernel.
    """
    if sys.byteorder != "little":
        raise DeviceError("this machine is big-endian; weights and gradients are little-endian numbers")
    resolved = resolve(device)
    set_threads(threads)
    if resolved.type == "cpu":
        keep_freed_memory()
        route_fp32()
    if resolved.type == "mps":
        serialise()
    check_alive(resolved)
    select(resolved)
    if resolved.type == "cuda" and "microsoft" in platform.release().lower():
        # WSL2 spills into the host's memory, and only an error makes a miner choose smaller passes.
        torch.cuda.set_per_process_memory_fraction(min(1.0, usable_memory(resolved) / total_memory(resolved)), resolved)
    return resolved


def select(device: torch.device) -> None:
    """Make `device` the current GPU of this thread, and keep attention out of cuDNN; no effect except for CUDA.

    Every thread starts with GPU 0, and CUDA calls that name no device would take memory there for a context.

    From the H100 on, torch prefers cuDNN's attention. Under a mask, that can give NaN gradients
    (https://github.com/pytorch/pytorch/issues/196678). On a B200 it can spoil generated text
    (https://github.com/pytorch/pytorch/issues/193893). It also builds a plan for each new shape.
    """
    if device.type == "cuda":
        torch.cuda.set_device(device)
        torch.backends.cuda.enable_cudnn_sdp(False)


def resolve(device: str) -> torch.device:
    """Return the torch device for `--device`: cpu, cuda, cuda:N, mps (the GPU of a Mac), or auto: cuda, else cpu.

    `auto` is the CPU also if the GPU cannot be used; `why_no_gpu` says why.
    `cuda` is the first GPU; if torchrun has started several processes on this machine, each gets a GPU of its own.
    Raises UsageError for any other name, DeviceError if this machine does not have the device.
    """
    if device == "auto":
        return resolve("cpu" if why_no_gpu() else "cuda")
    kind, colon, index = device.partition(":")
    if device == "cpu":
        return torch.device("cpu")
    if device in ("mps", "mps:0"):  # torch writes the second
        if not torch.backends.mps.is_available():
            raise DeviceError("--device mps: this machine has no Apple GPU that PyTorch can use; use --device cpu")
        return torch.device("mps", 0)  # as tensors name it
    if kind != "cuda" or (colon and not (index.isascii() and index.isdigit())):
        raise UsageError(f"--device {device}: not a device; one of cpu, cuda, cuda:N, mps")
    count = cuda_count()
    if not count and (cause := why_no_cuda()):
        raise DeviceError(f"--device {device}: {cause}, or use --device cpu")
    local_rank = int(dist.get_node_local_rank(0)) if count else 0  # number of this process on this machine
    if index and local_rank:
        raise UsageError(f"--device {device}: the processes of torchrun need a GPU each; use --device cuda")
    number = int(index or local_rank)
    if number >= count:
        seen = f"{count} CUDA device{'s'[: count != 1]}" if count else "no CUDA device"
        remedy = f"torchrun --nproc-per-node {count}" if count and not index else "--device cpu"
        remedy += " or --device mps" if not count and torch.backends.mps.is_available() else ""
        raise DeviceError(f"--device {device}: this machine has {seen}; use {remedy}")
    return torch.device("cuda", number)


def why_no_gpu() -> str:
    """Return why `--device auto` is the CPU, as a clause with advice; empty if it is a GPU. Runs one kernel there.

    Raises DeviceError if torchrun has started more processes than there are GPUs.
    """
    if cuda_count():
        return why_dead(resolve("cuda"))
    if torch.backends.mps.is_available():
        return "the GPU of a Mac is used only with --device mps"
    return why_no_cuda() or NO_GPU


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, at most 300 characters; torch's messages have many lines."""
    return (str(error).strip().splitlines() or [""])[0][:300]


def out_of_memory(error: BaseException) -> bool:
    """Whether `error` says that a device or the host had too little memory. Only CUDA's allocator has its own class."""
    said = re.search("out of memory|can't allocate memory|ALLOC_FAILED", str(error))
    return isinstance(error, MemoryError | torch.OutOfMemoryError) or said is not None


@one_at_a_time()
def check_alive(device: torch.device) -> None:
    """Run one kernel on `device`, at the start or after an error; raise DeviceError if it does not compute.

    After an error such as an illegal address, every CUDA call fails until the process ends.
    """
    if device.type != "cpu" and (cause := why_dead(device)):
        raise DeviceError(cause)


def why_dead(device: torch.device) -> str:
    """Run one kernel on `device`; return why that fails, with advice. Empty if it works, or if the device is full."""
    try:
        with warnings.catch_warnings(action="ignore"):  # torch has twenty lines for a GPU without kernels
            torch.ones(1, device=device).add_(1).item()
    except RuntimeError as error:
        if "no kernel image" in str(error):
            return why_no_kernels(device)
        if not out_of_memory(error):
            remedy = "start the program again; if that fails too, check the GPU and its driver"
            return f"{device} no longer computes ({first_line(error)}): {remedy}"
    return ""


@contextmanager
def device_errors(device: torch.device) -> Iterator[None]:
    """Context for a command that computes on `device`: a GPU that is full or has failed raises DeviceError."""
    try:
        select(device)
        yield
    except RuntimeError as error:
        check_alive(device)
        if device.type == "cpu" or not out_of_memory(error):
            raise
        raise DeviceError(f"{device} has too little free memory for this model; use --device cpu") from error


def set_threads(threads: int) -> None:
    """Set the number of threads for tensor arithmetic; 0: one per usable core."""
    torch.set_num_threads(threads or usable_cores())
    renew_threads()  # torch's setting is for this thread and for those that start later


def usable_cores() -> int:
    """Count the cores that this process may use: by its affinity, or by its container's CPU quota if that is lower."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, min(cores, math.ceil(min(_cpu_quotas(), default=cores))))


def _cpu_quotas() -> Iterator[float]:
    """Yield the CPU limits, in cores, of the control groups that contain this process."""
    for folder in _groups("cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # of versions 2 and 1
            text = " ".join(_read(folder / file) for file in files)
            if limit := re.match(r"([1-9]\d*)\s+([1-9]\d*)", text):  # without limit: "max 100000" or, in version 1, -1
                yield int(limit[1]) / int(limit[2])


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of the control groups that contain this process and limit "cpu" or "memory"."""
    for controllers, path in re.findall(r"^\d+:(.*?):(.*)$", _read(_GROUPS), re.MULTILINE):
        if controllers and controller not in controllers.split(","):
            continue
        root = _MOUNT / (controller if controllers else "")  # version 1 has a tree for each controller
        group = root / path.lstrip("/")  # inside a container this folder may not exist: the limit is that of `root`
        yield from (folder for folder in (group, *group.parents) if folder.is_relative_to(root))


def _read(path: Path) -> str:
    """Return the text of a system file; empty if there is none."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def peak_memory() -> int:
    """Return the most bytes of memory that this process has used so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def usable_memory(device: torch.device) -> int:
    """Return the bytes that this process can use on `device`: on a GPU, those that other programs leave at present."""
    if device.type == "cuda":
        # for a GPU that shares the host's memory, CUDA counts the cache of files as used
        is_integrated = getattr(torch.cuda.get_device_properties(device), "is_integrated", False)
        free = psutil.virtual_memory().available if is_integrated else torch.cuda.mem_get_info(device)[0]
        return int(free + torch.cuda.memory_reserved(device))
    return int(torch.mps.recommended_max_memory()) if device.type == "mps" else physical_memory()


def held_memory(device: torch.device) -> int:
    """Return the bytes of this process's tensors on a GPU, and of its CUDA graphs."""
    if device.type == "mps":
        return int(torch.mps.current_allocated_memory())
    return int(torch.cuda.memory_allocated(device)) + pool_bytes(device)


def total_memory(device: torch.device) -> int:
    """Return the bytes of memory that `device` has, whoever uses them."""
    return int(torch.cuda.mem_get_info(device)[1]) if device.type == "cuda" else usable_memory(device)


def physical_memory() -> int:
    """Return the bytes of memory of this machine or container; 2^62 if unknown."""
    try:
        whole = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    except (AttributeError, ValueError):
        whole = 1 << 62
    names = ("memory.max", "memory.limit_in_bytes")  # of cgroup versions 2 and 1
    limits = (_read(folder / name).strip() for folder in _groups("memory") for name in names)
    return min([whole, *(int(limit) for limit in limits if limit.isdigit())])


def supports_bf16(device: torch.device) -> bool:
    """Whether `device` has instructions for bf16. A CPU without them takes 12 to 19 times as long as in fp32."""
    if device.type == "cuda":
        return torch.cuda.get_device_capability(device)[0] >= 8  # is_bf16_supported would ask the current GPU
    if device.type != "cpu" or not torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
        return False
    capabilities = torch.cpu.get_capabilities()
    return any(capabilities.get(name, False) for name in _BF16_INSTRUCTIONS)


def native_precision(device: torch.device) -> str:
    """Return the faster of bf16 and fp32 on `device`.

    A CPU with instructions for bf16 may still be slower in bf16, so both are timed. mps gets fp32: whether it has
    bf16 depends on the chip and on macOS.
    """
    if not supports_bf16(device):
        return "fp32"
    return "bf16" if device.type == "cuda" else _measure_precision()


def gradient_precision(device: torch.device) -> str:
    """Return the fastest precision for a miner's gradients: `native_precision`, or fp16 where only that is fast.

    These are the GPUs of compute capability 7 (V100, T4, RTX 20), except the GTX 16, which has no tensor cores.
    """
    if device.type == "cuda" and torch.cuda.get_device_capability(device)[0] == 7:
        return "fp32" if "GTX" in torch.cuda.get_device_name(device) else "fp16"
    return native_precision(device)


@cache
def _measure_precision() -> str:
    """Measure which precision is faster for matrix products on this CPU; takes about 0.3 s.

    Returns "bf16" only if that saves a fifth of the time: converting values takes some time, too, and a restarted
    program should choose the same precision again.
    """
    best, end = {torch.float32: math.inf, torch.bfloat16: math.inf}, time.perf_counter() + _TRIAL_SECONDS
    trials = 0
    while trials < _LEAST_TRIALS or time.perf_counter() < end:
        best, trials = {dtype: min(seconds, _layer_seconds(dtype)) for dtype, seconds in best.items()}, trials + 1
    return "bf16" if best[torch.bfloat16] < 0.8 * best[torch.float32] else "fp32"


def _layer_seconds(dtype: torch.dtype) -> float:
    """Measure the matrix products of GPT-2 small's widest layer for 128 tokens, forward and backward, in seconds."""
    x, weight = torch.ones(128, 768, dtype=dtype), torch.ones(768, 3072, dtype=dtype)
    start = time.perf_counter()
    y = x @ weight
    _ = y @ weight.T, x.T @ y
    return time.perf_counter() - start


def keep_freed_memory() -> bool:
    """Make malloc reuse freed blocks in every thread instead of returning them to the kernel.

    By default, glibc returns freed blocks over 32 MB to the kernel, and the page faults of new blocks take a third of
    the time of a gradient. The MALLOC_* environment variables help only the main thread, because arenas (heaps) of
    other threads cannot hold blocks over 64 MB. So this function makes all threads share one arena, which only
    `trim_heap_if_due` shrinks. Returns False, without effect, if the C library is not glibc.
    """
    if (libc := _glibc()) is None:
        return False
    settings = ((_M_ARENA_MAX, 1), (_M_MMAP_MAX, 0), (_M_TRIM_THRESHOLD, -1))
    return all([libc.mallopt(parameter, value) == 1 for parameter, value in settings])


def trim_heap_if_due(number: int) -> None:
    """Return the free pages of malloc's heap to the kernel if `number`, the round, is a multiple of 10. Blocking.

    The heap fragments: now and then, small blocks split the free block that a large tensor would use again, and the
    heap grows by that tensor. Without trimming, a process would keep the memory of its worst round until it ends.
    Has no effect if the C library is not glibc.
    """
    if number % _TRIM_ROUNDS == 0 and (libc := _glibc()) is not None:
        libc.malloc_trim(ctypes.c_size_t(0))


@one_at_a_time()
def release_memory(device: torch.device) -> None:
    """Give the freed memory of the host and of `device` back, so that another process can use it. Blocking."""
    trim_heap_if_due(0)
    if device.type == "cuda":
        torch.cuda.empty_cache()
    elif device.type == "mps":
        torch.mps.empty_cache()


def release_after(error: BaseException, device: torch.device) -> None:
    """Give back what a computation had allocated before it ran out of memory with `error`. Blocking.

    torch's cache would otherwise keep a shared GPU full. CUDA's libraries allocate outside that cache, without a retry,
    so another process could fail at its next new thread or kernel.
    """
    traceback.clear_frames(error.__traceback__)  # their variables hold the activations
    gc.collect()
    release_memory(device)


@cache
def _glibc() -> ctypes.CDLL | None:
    """Return the C library of this process if it is glibc."""
    libc = ctypes.CDLL(None) if sys.platform == "linux" else None
    return libc if hasattr(libc, "gnu_get_libc_version") else None


def route_fp32() -> None:
    """Compute fp32 matrix products with oneDNN instead of MKL, except on Intel's CPUs, if that keeps the precision.

    oneDNN is nearly twice as fast on an AMD EPYC. On an Intel Xeon it takes up to twice as long, and attention five
    times as long. The vendor decides, not a timing, so that a restarted program computes the same bits.

    torch has only one setting for this, and it also allows oneDNN to compute in bf16. On CPUs without AMX, oneDNN still
    uses fp32. A trial product shows whether values are rounded to bf16; if so, the setting is undone.
    """
    if not torch.backends.mkldnn.is_available():  # type: ignore[no-untyped-call]
        return
    if "intel" in torch.cpu.get_capabilities().get("cpu_name", "").lower():
        return
    switch = torch.backends.mkldnn.matmul  # type: ignore[attr-defined]
    if switch.fp32_precision == "bf16":  # the trial could change nothing
        return
    before = switch.fp32_precision
    a = torch.randn(512, 512, generator=torch.Generator().manual_seed(0))
    exact = a.double() @ a.double()
    switch.fp32_precision = "bf16"
    error = float(((a @ a).double() - exact).norm() / exact.norm())
    if error > 1e-5:  # 4e-7 in fp32, 2e-3 in bf16
        switch.fp32_precision = before


# --- Say why torch cannot use an NVIDIA GPU, and which build of torch can.
# PyPI's torch is built for CUDA 13, which has no kernels for GPUs below compute capability 7.5 (GTX 10xx, V100) and
# needs driver 580. With an older driver torch sees no GPU at all, so these functions ask the driver's own program.

_LEAST_DRIVER = {12: 525, 13: 580}  # by CUDA's major version; from the release notes of NVIDIA's toolkit
# The capabilities that each of PyTorch's builds runs on, oldest CUDA first; from PYTORCH_RELEASES_CODE_CC in torch.cuda
_BUILDS = {"12.6": (5.0, 9.0), "12.9": (7.5, 12.1), "13.0": (7.5, 12.1), "13.2": (7.5, 12.1)}
_TORCH = "2.13.0"  # has all these builds; 2.15 has dropped that for CUDA 12.6
_SMI_SECONDS = 20


def cuda_count() -> int:
    """Count the GPUs that torch sees. Without torch's warning about the driver: `why_none` says it in one line."""
    with warnings.catch_warnings(action="ignore"):
        return torch.cuda.device_count() if torch.cuda.is_available() else 0


def has_kernels(device: torch.device) -> bool:
    """Whether this torch is built for the GPU, as far as its compute capability tells. It opens no context there."""
    with warnings.catch_warnings(action="ignore"):
        major, minor = torch.cuda.get_device_capability(device)
    least, most = _BUILDS.get(torch.version.cuda or "", (math.inf, 0.0))
    return least <= major + minor / 10 <= most


def free_memory(device: torch.device) -> int | None:
    """Return the free bytes of a GPU by the driver, without a context, which would keep some; None if unknown."""
    uuid = getattr(torch.cuda.get_device_properties(device), "uuid", "")
    mebibytes = _ask("memory.free", f"--id=GPU-{uuid}").removesuffix(" MiB")
    return int(mebibytes) << 20 if mebibytes.isdecimal() else None


def why_no_cuda() -> str:
    """Return why torch sees no GPU although the driver does, with advice; empty if the driver sees none either."""
    driver = _ask("driver_version").partition(".")[0]
    if not driver.isdecimal():
        return ""
    reported = _ask("compute_cap")  # unknown to drivers before 510
    capability = float(reported) if reported.replace(".", "", 1).isdecimal() else None
    advice = _advice(capability, int(driver))
    if torch.version.cuda is None:
        return f"torch {torch.__version__} is built without CUDA; {advice}"
    least = _least_driver(torch.version.cuda)
    if int(driver) < least:
        return f"the NVIDIA driver {driver} is too old for this torch, which needs {least}; {advice}"
    return "CUDA finds no GPU although nvidia-smi does; check CUDA_VISIBLE_DEVICES, or restart the machine"


def why_no_kernels(device: torch.device) -> str:
    """Return, with advice, that this torch has no kernels for the GPU `device`."""
    with warnings.catch_warnings(action="ignore"):
        name = torch.cuda.get_device_name(device)
        major, minor = torch.cuda.get_device_capability(device)
    advice = _advice(major + minor / 10, _least_driver(torch.version.cuda or ""))
    return f"torch {torch.__version__} has no kernels for the {name} (compute capability {major}.{minor}); {advice}"


def _advice(capability: float | None, driver: int) -> str:
    """Name the build of torch for a GPU of `capability` (None: unknown), and a newer driver if it needs one."""
    builds = [cuda for cuda, (least, most) in _BUILDS.items() if capability is None or least <= capability <= most]
    if not builds:
        return "look for a build that supports it at https://pytorch.org/get-started/locally"
    build = "cu" + builds[0].replace(".", "")
    step = f"enter `pip install torch=={_TORCH}+{build} --extra-index-url https://download.pytorch.org/whl/{build}`"
    if Path(sys.prefix).parent.name.startswith("archive-v"):  # an environment in uv's cache, which pip does not reach
        step = f"start uvx with `--torch-backend {build}`"
    least = _least_driver(builds[0])
    return step if driver >= least else f"install driver {least} or later, and {step}"


def _least_driver(cuda: str) -> int:
    """Return the oldest driver for a version of CUDA such as "13.0"; for an unknown version, that of the newest."""
    major = cuda.partition(".")[0]
    return _LEAST_DRIVER.get(int(major or 0), max(_LEAST_DRIVER.values()))


def _ask(field: str, *options: str) -> str:
    """Return what nvidia-smi says about the first GPU; empty if there is no such program, driver, GPU or field."""
    command = ["nvidia-smi", f"--query-gpu={field}", "--format=csv,noheader", *options]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_SMI_SECONDS, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return ""
    return answer.stdout.partition("\n")[0].strip()
