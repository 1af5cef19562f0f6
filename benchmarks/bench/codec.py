"""`bench codec`: measure how long each codec takes to encode and to decode a gradient, on one core.

The gradient is random numbers. The command also calculates what the codec means for a link: the seconds that a miner
spends on transfers in a round, if both gradients and updates of the weights are sent with this codec, and the share of
the round in which it computes. The time that the validator needs between two rounds is not included.
"""

from functools import partial

import torch

from benchmarks.bench.report import Row, interleave, report
from benchmarks.bench.settings import CodecBenchSettings
from benchmarks.bench.worker import forget_peak, memory
from fedgpt2.config import Model
from fedgpt2.model.device.selection import set_threads
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training.codec import CODECS, Payload, Scratch, decoded_bytes, names
from fedgpt2.types import Schema

# Round trips of a round, over new connections: TCP's handshake, the order, the request to send the update, the update;
# TCP's handshake, the request for the gradient, the gradient.
_TRIPS_DOWN, _TRIPS_UP = 4, 3
_PACKET = 1514 / 1448  # bytes of a full Ethernet frame, over the bytes of the transfer in it


def run(settings: CodecBenchSettings) -> int:
    """Run the benchmark and print the results; return the exit code. Raises UsageError for an unknown preset."""
    set_threads(1)
    schema = Model(settings.preset).shape.schema()
    gradient, out = FlatState(schema), FlatState(schema)
    gradient.flat.normal_(0.0, 1e-3, generator=torch.Generator().manual_seed(0))
    rows, whole, scratch = [], decoded_bytes(schema), Scratch()
    for name in names("gradient"):
        forget_peak()
        body = _encode(name, gradient, scratch)
        times = interleave(
            {
                "encode": partial(_encode, name, gradient, scratch),
                "decode": partial(_decode, name, schema, body, out),
            },
            settings.repeats,
        )
        size = len(body.header) + body.data.nbytes
        transfers = sum(transfer_seconds(size, size, settings.down, settings.up, settings.delay))
        extra, peak = {"bytes": size, "smaller_than_fp32": round(whole / size, 1)}, memory()["peak_mb"]
        extra["transfer_seconds"] = round(transfers, 2)
        extra["computing_share"] = round(settings.computing / (settings.computing + transfers), 3)
        rows.append(Row(f"{name} encode", times["encode"], peak, extra, "encode"))
        rows.append(Row(f"{name} decode", times["decode"], peak, {}, "decode"))
    link = f"{settings.down:g}/{settings.up:g} Mbit/s, {settings.delay:g} ms; {settings.computing:g} s of computing"
    notes = [f"{gradient.flat.numel():,} values, one core", f"transfers of a round: {link}"]
    report("codec", rows, as_json=settings.json, notes=notes)
    return 0


def transfer_seconds(bytes_down: int, bytes_up: int, down: float, up: float, delay: float) -> tuple[float, float]:
    """Return the seconds to send a miner its order and `bytes_down`, and to receive `bytes_up` from it.

    `down`, `up`: Mbit/s; `delay`: round-trip time in ms.
    """
    seconds_down, seconds_up = (8e-6 * _PACKET * size / rate for size, rate in ((bytes_down, down), (bytes_up, up)))
    return seconds_down + _TRIPS_DOWN * delay / 1e3, seconds_up + _TRIPS_UP * delay / 1e3


def _encode(name: str, gradient: FlatState, scratch: Scratch) -> Payload:
    codec = CODECS[name]
    return codec.encode(gradient.schema, gradient.flat, scratch)


def _decode(name: str, schema: Schema, body: Payload, out: FlatState) -> None:
    codec = CODECS[name]
    codec.decode_into(codec.open(body.header[PREFIX:], schema, body.data.nbytes), body.data, out.flat)
