"""With this folder in PYTHONPATH, each Python program has one emulated GPU. The benchmarks are tried in this way."""

import sys
import time
from pathlib import Path


def install():
    sys.path.append(str(Path(__file__).parents[3]))
    import bitsandbytes  # noqa: F401  (later, it would look for CUDA's libraries)
    import safetensors.torch
    import torch
    from tests.gpu import second_device
    from tests.support.trials import decide_trials

    second_device.install(capabilities=[(8, 0)], memory=24 << 30)
    decide_trials(graphs="", compiled="RuntimeError: the emulator compiles nothing")

    # only the rivals need the rest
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

    second_device._factory("normal")
    safetensors.torch.save_file = save_file
    safetensors.torch.storage_ptr = id
    torch.accelerator.is_available = lambda: False  # so torchft takes no streams
    torch.cuda.Event = TimingEvent
    torch.cuda.max_memory_allocated = lambda _device=None: second_device.state.peak
    torch.cuda.reset_peak_memory_stats = lambda _device=None: None
    torch.cuda.is_bf16_supported = lambda including_emulation=True: True
    torch.compile = lambda function=None, **_options: function or (lambda later: later)
    torch.empty_like = empty_like


if not {"-c", "-P"} & set(sys.orig_argv[1:4]):  # the helpers of multiprocessing and of the product compute nothing
    install()
