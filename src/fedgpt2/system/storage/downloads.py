"""Remove what an interrupted download from the Hugging Face hub leaves behind."""

import os
import sys
from contextlib import suppress
from pathlib import Path

__all__ = ["remove_partial_downloads"]


def remove_partial_downloads() -> None:
    """Delete the incomplete files of the hub's cache that this process has open. Call it just before the exit.

    The hub never continues such a file, and its own clean-up is in threads that nobody waits for.
    """
    if (constants := sys.modules.get("huggingface_hub.constants")) is None:
        return
    for file in Path(constants.HF_HUB_CACHE).glob("models--*/blobs/*.incomplete"):
        for descriptor in os.listdir("/dev/fd"):
            with suppress(OSError):  # the file or the descriptor is gone
                if os.path.samestat(file.stat(), os.fstat(int(descriptor))):
                    file.unlink()
