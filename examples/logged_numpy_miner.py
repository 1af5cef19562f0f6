"""The miner of numpy_miner.py with a work log (spec/checks.md), which lets a validator give it large orders.

It has the same flags.
"""

from base64 import b64encode
from collections.abc import Callable

import numpy as np
from blake3 import blake3

from numpy_miner import GPT2, Miner, main, write_body


def sketch(gradient: dict, seed: str, round_: int) -> bytes:
    """Return the entry of one part in the work log."""
    flat = np.concatenate([tensor.ravel() for tensor in gradient.values()])
    random = blake3(round_.to_bytes(8, "little"), key=bytes.fromhex(seed)).digest(len(flat) // 8 + 1)
    bits = np.unpackbits(np.frombuffer(random, np.uint8), count=len(flat), bitorder="little")
    whole, rest = np.split(np.where(bits, -flat, flat), [len(flat) // 1024 * 1024])
    sums = whole.reshape(16, -1, 64).sum(1) + np.pad(rest, (0, 1024 - len(rest))).reshape(16, 64)
    scales = (np.abs(sums).max(1, keepdims=True) / 127).astype("<f4")
    values = np.rint(sums / np.maximum(scales, 1e-37)).astype(np.int8)
    return np.hstack([scales.view(np.int8), values]).tobytes()


class LoggingMiner(Miner):
    """Announces a log, and computes part by part if an order asks for one."""

    def seal(self, kind: str, message: dict) -> dict:
        """Sign a message; the info announces the log to callers that read `ext`."""
        if kind == "info" and message["challenge"].startswith(b"read-ext".hex()):
            message = message | {"ext": {"log": True}}
        return super().seal(kind, message)

    def compute(self, order: dict, weights: dict, windows: np.ndarray, check: Callable) -> tuple[float, bytes]:
        """Return the mean loss, and the body with the mean gradient and the log."""
        asked = order.get("ext", {}).get("log")
        if not asked:
            return super().compute(order, weights, windows, check)
        loss = 0.0
        total = dict.fromkeys(weights, 0.0)
        log = b""
        for first in range(0, len(windows), asked["windows"]):
            part = windows[first : first + asked["windows"]]
            share = len(part) / len(windows)
            model = GPT2(weights, order["model"]["n_head"], order["model"]["n_layer"])
            loss += share * model.gradient(part, check)
            total = {name: total[name] + share * tensor for name, tensor in model.g.items()}
            log += sketch(model.g, asked["seed"], order["round"])
        return loss, write_body(total, __metadata__={"work_log": b64encode(log).decode()})


if __name__ == "__main__":
    main(LoggingMiner)
