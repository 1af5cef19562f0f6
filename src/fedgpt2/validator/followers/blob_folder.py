"""A folder of blobs, each in a file that is named by its digest. Blocking.

The files are not flushed to the disk: after a crash, leader and follower begin with an empty folder.
"""

import os
import secrets
import shutil
from collections.abc import Collection, Iterable
from pathlib import Path

import numpy as np
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason, Refused
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef
from fedgpt2.protocol.tensors import PREFIX, header_length
from fedgpt2.system.storage.files import disk_errors, write_parts
from fedgpt2.training import codec
from fedgpt2.types import Schema


def codec_of(weights: BlobRef) -> codec.Codec:
    """Return the codec of encoded weights or of an update. Raises Refused(unsupported_codec)."""
    return codec.get(weights.codec, "state" if weights.base is None else "update")


class BlobFolder:
    """The blobs in `path`. Methods raise DiskFullError or RunDirectoryError if the disk fails."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def clear(self) -> None:
        """Create the folder, or remove all that it holds."""
        shutil.rmtree(self.path, ignore_errors=True)
        with disk_errors(self.path):
            self.path.mkdir(parents=True, exist_ok=True)

    def has(self, digest: str) -> bool:
        """Whether the folder has this blob."""
        return (self.path / digest).is_file()

    def add(self, blob: Blob) -> BlobRef:
        """Write a blob unless it is there; returns its reference."""
        if not self.has(blob.ref.digest):
            temporary = self.path / f".{secrets.token_hex(8)}"
            with disk_errors(self.path):
                try:
                    write_parts(temporary, [blob.header, blob.data], durable=False)
                    temporary.replace(self.path / blob.ref.digest)
                finally:
                    temporary.unlink(missing_ok=True)
        return blob.ref

    def add_json(self, document: bytes) -> BlobRef:
        """Write a JSON document; returns its reference."""
        return self.add(Blob.of(MANIFEST_CODEC, b"", memoryview(document)))

    def add_values(self, schema: Schema, values: Tensor) -> BlobRef:
        """Write tensors, given as one vector, in fp32; returns their reference."""
        body = codec.get("fp32", "state").encode(schema, values)
        return self.add(Blob.of("fp32", body.header, body.data))

    def data(self, digest: str) -> memoryview:
        """Map a blob into memory; writing to it leaves the file as it is. Raises Refused(unknown_blob)."""
        try:
            return np.memmap(self.path / digest, np.uint8, "c").data
        except (OSError, ValueError) as error:  # ValueError: the file is empty
            raise Refused(Reason.UNKNOWN_BLOB, f"{digest} is missing") from error

    def read(self, ref: BlobRef) -> Blob:
        """Return a blob. Raises Refused(unknown_blob), or ProtocolError if it has no valid header."""
        data = self.data(ref.digest)
        if ref.codec == MANIFEST_CODEC:
            return Blob(ref, b"", data)
        if data.nbytes != ref.length or data.nbytes <= PREFIX:
            raise ProtocolError(f"{ref.digest} has {data.nbytes} bytes, not {ref.length}", Reason.WRONG_LENGTH)
        end = PREFIX + header_length(bytes(data[:PREFIX]), data.nbytes - PREFIX)
        return Blob(ref, bytes(data[:end]), data[end:])

    def decode(self, ref: BlobRef, schema: Schema, out: Tensor) -> Blob:
        """Decode weights or an update into `out`, one vector; returns the blob. Raises PeerError if it is invalid."""
        blob, which = self.read(ref), codec_of(ref)
        which.decode_into(which.open(blob.header[PREFIX:], schema, blob.data.nbytes), blob.data, out)
        return blob

    def damaged(self) -> list[str]:
        """Return the names of the files that do not have the digest by which they are named."""
        with disk_errors(self.path):
            files = sorted(self.path.iterdir()) if self.path.is_dir() else []
            return [f.name for f in files if not f.stat().st_size or blob_digest(self.data(f.name)) != f.name]

    def keep_only(self, digests: Collection[str]) -> None:
        """Remove all other blobs. Whoever has mapped one can go on reading it."""
        with disk_errors(self.path):
            for file in self.path.iterdir():
                if file.name not in digests and not file.name.startswith("."):
                    file.unlink(missing_ok=True)

    def share(self, digests: Iterable[str], other: "BlobFolder") -> None:
        """Give blobs to another folder, without a copy if the file system has links."""
        with disk_errors(other.path):
            for digest in set(digests):
                try:
                    os.link(self.path / digest, other.path / digest)
                except OSError:
                    shutil.copyfile(self.path / digest, other.path / digest)
