"""The digests that identify blobs, models and orders.

Orders are identified by SHA-256, blobs and models by BLAKE3 (O'Connor, Aumasson, Neves, Wilcox-O'Hearn 2020), which
takes about 0.15 s per gigabyte on one core.
"""

import hashlib
from collections.abc import Iterable
from math import prod

from blake3 import blake3

from fedgpt2.types import Digest, Schema, WorkId


def blob_digest(*parts: bytes | bytearray | memoryview, threads: int = 1) -> Digest:
    """Compute the BLAKE3 digest of the concatenated parts."""
    hasher = blake3(max_threads=threads)
    for part in parts:
        hasher.update(part)
    return Digest(hasher.hexdigest())


def model_digest(schema: Schema, data: memoryview, threads: int = 1) -> Digest:
    """Compute the digest of a model's weights.

    `data` holds exactly the tensors of `schema`, little-endian fp32, in ASCII name order. The digest is BLAKE3 of one
    line per tensor: "NAME SHAPE DIGEST" and a newline, with the shape as comma-separated decimals and the BLAKE3 of the
    tensor's bytes in hex. Raises ValueError if the sizes do not agree.
    """
    return Digest(blake3("".join(_lines(schema, data.cast("B"), threads)).encode()).hexdigest())


def _lines(schema: Schema, data: memoryview, threads: int) -> Iterable[str]:
    start, hasher = 0, blake3(max_threads=threads)  # reused for all tensors, because each hasher starts its own threads
    for name, shape in sorted(schema.items()):
        end = start + 4 * prod(shape)
        digest = hasher.update(data[start:end]).hexdigest()
        hasher.reset()
        yield f"{name} {','.join(map(str, shape))} {digest}\n"
        start = end
    if start != data.nbytes:
        raise ValueError(f"{data.nbytes} bytes of weights, {start} in the schema")


def work_id(payload: str) -> WorkId:
    """Compute the id of an order: SHA-256 of its envelope's payload."""
    return WorkId(hashlib.sha256(payload.encode()).hexdigest())
