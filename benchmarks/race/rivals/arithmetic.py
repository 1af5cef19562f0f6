"""What makes our programs faster, and takes a rival only a line."""

import torch

MALLOC = {"MALLOC_ARENA_MAX": "1", "MALLOC_MMAP_MAX_": "0", "MALLOC_TRIM_THRESHOLD_": str(1 << 40)}
"""With these variables, glibc keeps freed memory. Otherwise every large tensor costs its page faults again."""


def fastest_dtype(device: str = "cpu") -> torch.dtype:
    """Prepare this process, and return bf16 if the `device`, cpu or cuda, has instructions for it, else fp32."""
    if device == "cuda":
        torch.backends.cuda.matmul.fp32_precision = "tf32"
        return torch.bfloat16 if torch.cuda.is_bf16_supported(including_emulation=False) else torch.float32
    torch.set_flush_denormal(True)
    capabilities = torch.cpu.get_capabilities()
    if "amd" in capabilities.get("cpu_name", "").lower():
        # This selects oneDNN, which is twice as fast as MKL there. Without AMX, it still computes in fp32.
        torch.backends.mkldnn.matmul.fp32_precision = "bf16"  # type: ignore[attr-defined]
    return torch.bfloat16 if capabilities.get("avx512_bf16") or capabilities.get("bf16") else torch.float32
