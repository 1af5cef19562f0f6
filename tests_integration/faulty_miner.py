"""examples/numpy_miner.py with a fault: `python faulty_miner.py FAULT ASSETS JOURNAL`.

A fault is a function that replaces one function or constant of the miner.
"""

import importlib.util
import sys
from pathlib import Path
from types import ModuleType

EXAMPLE = Path(__file__).parents[1] / "examples" / "numpy_miner.py"
TENSOR = "h.0.attn.c_proj.weight"  # a square matrix


def flipped_sign(miner: ModuleType) -> None:
    write = miner.write_body
    miner.write_body = lambda tensors: write({name: -tensor for name, tensor in tensors.items()})


def sum_instead_of_mean(miner: ModuleType) -> None:
    gradient = miner.GPT2.gradient

    def summed(model, windows, check):
        loss = gradient(model, windows, check)
        for tensor in model.g.values():
            tensor *= windows[:, 1:].size
        return loss

    miner.GPT2.gradient = summed


def transposed_tensor(miner: ModuleType) -> None:
    write = miner.write_body
    miner.write_body = lambda tensors: write(tensors | {TENSOR: tensors[TENSOR].T.copy()})


def window_off_by_one(miner: ModuleType) -> None:
    windows = miner.Text.windows

    def earlier(text, order, manifest):
        share = order["assignment"]
        rows = [[max(0, number - 1) for number in row] for row in share["windows"]]
        return windows(text, order | {"assignment": share | {"windows": rows}}, manifest)

    miner.Text.windows = earlier


def wrong_white_space(miner: ModuleType) -> None:
    miner.PATTERN = miner.PATTERN.replace(" ?", "")  # a space is no part of the word after it


def late_reply(miner: ModuleType) -> None:
    begin = miner.Work.__init__

    def patient(work, order, work_id, server):
        begin(work, order, work_id, server)
        work.until += 5

    miner.Work.__init__ = patient


def wrong_precedence(miner: ModuleType) -> None:
    check = miner.check

    def codec_first(order):
        miner.require("fp32" in order["answer_codecs"], "unsupported_codec", "gradients in fp32 only")
        check(order)

    miner.check = codec_first


def stale_nonce_accepted(miner: ModuleType) -> None:
    require = miner.require
    miner.require = lambda condition, reason, detail="": require(condition or reason == "stale_request", reason, detail)


def lost_receipt(miner: ModuleType) -> None:
    open_envelope = miner.Miner.open

    def for_current_order(server, envelope, kind, caller):
        message = open_envelope(server, envelope, kind, caller)
        known = kind != "receipt" or (server.work and server.work.id == message["work_id"])
        miner.require(known, "unknown_work", "no such order")
        return message

    miner.Miner.open = for_current_order


def body_without_range(miner: ModuleType) -> None:
    answer = miner.Axon._answer

    def whole(axon, length):
        del axon.headers["Range"]
        return answer(axon, length)

    miner.Axon._answer = whole


FAULTS = (
    flipped_sign,
    sum_instead_of_mean,
    transposed_tensor,
    window_off_by_one,
    wrong_white_space,
    late_reply,
    wrong_precedence,
    stale_nonce_accepted,
    lost_receipt,
    body_without_range,
)


def main(fault: str, assets: str, journal: str) -> None:
    spec = importlib.util.spec_from_file_location("numpy_miner", EXAMPLE)
    miner = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(miner)
    {each.__name__: each for each in FAULTS}[fault](miner)
    server = miner.Miner(0, b"\x17" * 32, miner.Text(Path(assets)), Path(journal))
    sys.stdout.write(f"listening on 127.0.0.1:{server.server_port}\n")
    sys.stdout.flush()
    server.serve_forever()


if __name__ == "__main__":
    main(*sys.argv[1:])
