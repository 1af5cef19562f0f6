"""The precision of matrix products: choose the fastest one of a device, and compute in it.

Many CPUs are slower in bf16 than in fp32, even with instructions for it. So choose by `native_precision`, and not by
`supports_bf16`.
"""

import contextlib
import math
import time
from functools import cache

import torch

from fedgpt2.errors import UsageError

_TRIAL_SECONDS = 0.2  # for comparing the speed of bf16 and fp32
_LEAST_TRIALS = 3  # of each, so that one pause of the machine does not decide

# instructions for bf16, as torch.cpu.get_capabilities names them: two of x86, two of ARM
_BF16_INSTRUCTIONS = ("avx512_bf16", "amx_bf16", "bf16", "sve_bf16")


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


def route_fp32() -> None:
    """Compute fp32 matrix products with oneDNN instead of MKL, except on Intel's CPUs, if that keeps the precision.

    oneDNN is nearly twice as fast on an AMD EPYC. On an Intel Xeon it takes up to twice as long, and attention five
    times as long. The vendor decides, not a timing, so that a restarted program computes the same bits.

    torch has only one setting for this, and it also allows oneDNN to compute in bf16. On CPUs without AMX, oneDNN still
    uses fp32. A trial product shows whether values are rounded to bf16; if so, the setting is undone.

    On 2 cores of an AMD EPYC (avx512_bf16, no AMX) with torch 2.13, a gradient of 124M parameters over 2,048 tokens is
    1.8 times as fast with oneDNN.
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


_DTYPES = {"bf16": torch.bfloat16, "fp16": torch.float16, "fp32": torch.float32}


def arithmetic(device: torch.device, precision: str) -> contextlib.AbstractContextManager[object]:
    """Return the context for a forward pass: autocast, or no effect for fp32. Raises UsageError."""
    dtype = dtype_of(precision)
    if dtype == torch.float16 and device.type == "cpu":
        raise UsageError("--gradient.precision fp16 is for GPUs; on a CPU, use auto, bf16 or fp32")
    return contextlib.nullcontext() if dtype == torch.float32 else torch.autocast(device.type, dtype=dtype)


def dtype_of(precision: str) -> torch.dtype:
    """Return the type of matrix products for `--gradient.precision`. Raises UsageError for an unknown one."""
    if precision not in _DTYPES:
        raise UsageError(f"--gradient.precision {precision}: one of auto, bf16, fp32, fp16")
    return _DTYPES[precision]
