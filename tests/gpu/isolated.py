"""Run the body of a test in a process of its own, because the emulator changes torch for good."""

import functools
import importlib
import json
import tempfile
from pathlib import Path

import torch

from tests.federation.program import Forked, start_server


def isolated(test):
    """Decorate a test whose arguments are JSON values. It fails if its process fails or writes to stderr."""

    @functools.wraps(test)
    def run(**arguments):
        start_server()
        with tempfile.TemporaryDirectory() as folder:
            argv = [test.__module__, test.__name__, json.dumps(arguments)]
            process = Forked("test", argv, Path(folder), {}, f"{__name__}:call")
            try:
                process.ended(0)
            finally:
                process.kill()

    return run


def call(argv):
    """What the process runs."""
    module, name, arguments = argv
    torch.set_num_threads(1)
    getattr(importlib.import_module(module), name).__wrapped__(**json.loads(arguments))
    return 0
