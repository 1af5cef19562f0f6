"""Keep encoded weights and updates in files, named by their digests. Blocking.

With them a restarted validator sends the same orders as before, and no miner needs the complete weights again.
"""

from collections.abc import Collection, Sequence
from pathlib import Path

import numpy as np

from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import BlobRef
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.system.storage.files import disk_errors, replace_durably
from fedgpt2.training.codec import Payload
from fedgpt2.training.weights.versions import StateBlob


def save_blobs(folder: Path, blobs: Sequence[StateBlob]) -> None:
    """Write the blobs that `folder` does not have yet. Raises DiskFullError or RunDirectoryError."""
    for blob in blobs:
        path = folder / blob.ref.digest
        if not path.exists():
            with disk_errors(folder):
                folder.mkdir(exist_ok=True)
            replace_durably(path, [blob.body.header, blob.body.data])


def read_blobs(folder: Path, refs: Sequence[BlobRef]) -> list[StateBlob]:
    """Read the blobs in `refs`, oldest first. If one is missing or damaged, it and all older ones are left out."""
    found: list[StateBlob] = []
    for ref in reversed(refs):
        path = folder / ref.digest
        if not path.is_file() or path.stat().st_size != ref.length:
            break
        data = np.memmap(path, np.uint8, "c").data  # torch warns about read-only memory
        if blob_digest(data) != ref.digest:
            break
        start = PREFIX + int.from_bytes(data[:PREFIX], "little")
        found.insert(0, StateBlob(ref, Payload(bytes(data[:start]), data[start:])))
    return found


def remove_blobs(folder: Path, keep: Collection[str]) -> None:
    """Remove all blobs saved in `folder`, except those whose digest is in `keep`."""
    for path in folder.iterdir() if folder.is_dir() else ():
        if path.name not in keep:
            path.unlink(missing_ok=True)
