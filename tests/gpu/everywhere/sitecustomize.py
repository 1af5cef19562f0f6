"""With this folder in PYTHONPATH, each program of ours and each rival has one emulated GPU."""

import sys
import time
from pathlib import Path


def install(*, is_rival):
    sys.path.append(str(Path(__file__).parents[3]))
    import bitsandbytes  # noqa: F401  (later, it would look for CUDA's libraries)
    import safetensors.torch
    import torch
    from tests.gpu import second_device
    from tests.gpu.everywhere import flash_attention
    from tests.support.trials import decide_trials

    second_device.install(capabilities=[(8, 0)], memory=24 << 30)
    decide_trials(packed="", compiled="RuntimeError: the emulator compiles nothing")
    if not is_rival:
        return

    class TimingEvent(torch.cuda.Event):
        def record(self, _stream=None):
            self.moment = time.perf_counter()

        def elapsed_time(self, later):
            return 1000 * (later.moment - self.moment)

    def empty_like(tensor, *, device=None, original=torch.empty_like, **options):
        if str(device).startswith("cuda"):
            return torch.empty(tensor.shape, dtype=options.get("dtype") or tensor.dtype, device=device)
        return original(tensor, device=device, **options)

    def save_file(tensors, *arguments, original=safetensors.torch.save_file, **options):
        original({name: tensor.cpu() for name, tensor in tensors.items()}, *arguments, **options)

    flash_attention.install()
    second_device._factory("normal")
    safetensors.torch.save_file = save_file
    safetensors.torch.storage_ptr = id
    torch.accelerator.is_available = lambda: False  # so torchft takes no streams
    torch.__future__.set_swap_module_params_on_conversion(True)  # keeps tied weights tied
    torch.cuda.Event = TimingEvent
    torch.cuda.current_stream = torch.cuda.Stream  # which can wait for another
    torch.cuda.max_memory_allocated = lambda _device=None: second_device.state.peak
    torch.cuda.reset_peak_memory_stats = lambda _device=None: None
    torch.cuda.is_bf16_supported = lambda including_emulation=True: True
    torch.compile = lambda function=None, **_options: function or (lambda later: later)
    torch.empty_like = empty_like


# the helpers of multiprocessing and of the product compute nothing
program = next((word for word in sys.orig_argv[1:] if not word.startswith("-")), "")
if program == "fedgpt2" or program.startswith("benchmarks.") or Path(program).name in ("miner.py", "validator.py"):
    install(is_rival=".rivals" in program)
