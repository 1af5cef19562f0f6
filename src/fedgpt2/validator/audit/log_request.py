"""Divide an order into the parts of its work log.

A check recomputes two parts, so small parts save the validator's time. But a miner must end a micro-batch and sketch
its gradient after each part, so large parts save the miner's.
"""

import math
from typing import Any

from msgspec import UNSET, structs, to_builtins

from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.work_log import MOST_PARTS, LogRequest, log_bytes
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order

_PARTS = 8  # of an order whose parts would then have between `_TOKENS`
_TOKENS = (128, 8192)  # Below the first, a pass is mostly overhead. The second is the usual micro-batch of a GPU.
_FRIEND_TOKENS = 1024  # Shorter passes cost a CPU a tenth to a fifth more for each token.
_UPLOAD = 0.05  # most bytes of a log with more than `_PARTS`, as a share of the answer's


def asking_for_log(
    order: Order,
    seq_len: int,
    early_tokens: int = 0,
    *,
    seed: str = "",
    states: bool = False,
    host_windows: tuple[int, int] = (0, 0),
) -> Order:
    """Return `order` with a request for a work log, also for the next round's sequences that it announces.

    `seq_len`: the tokens of a sequence.
    `early_tokens`: its first tokens, which a streaming miner may have computed before the order arrives.
    `seed`: of the sketches; by default the digest of the order's manifest. It need not be secret, but must survive a
    restart and a takeover.
    `states`: whether the log must name the weights of each step, if the order is for streaming.
    `host_windows`: among friends, the sequences of the host's order and of its next one; see `part_windows`.
    """
    of_host, next_of_host = host_windows
    seed = seed or order.assignment.manifest
    states = states and bool(algorithm_of_order(order).unsent_steps(order))
    request = _request(order, seed, seq_len, early_tokens, of_host, states=states)
    ext: dict[str, Any] = {**(order.ext or {}), "log": request}
    if ahead := algorithm_of_order(order).following(order):
        ext["ahead"] = {**ext["ahead"], "log": _request(ahead, seed, seq_len, 0, next_of_host, states=states)}
    return structs.replace(order, ext=ext)


def _request(order: Order, seed: str, seq_len: int, early_tokens: int, of_host: int, *, states: bool) -> object:
    _, answer_bytes = codec.get(order.answer_codecs[0], "gradient").size_bounds(order.model.schema())
    step = algorithm_of_order(order).step_windows(order)
    windows = part_windows(order.n_windows, seq_len, step=step, answer_bytes=answer_bytes, of_host=of_host)
    return to_builtins(LogRequest(seed, windows, early_tokens // seq_len, states or UNSET))


def part_windows(windows: int, seq_len: int, *, step: int, answer_bytes: int, of_host: int = 0) -> int:
    """Return the number of sequences in each part of a work log.

    `windows`: the sequences of the order.
    `seq_len`: the tokens of a sequence.
    `step`: the sequences of one optimizer step.
    `answer_bytes`: the size of the answer, beside which the log must stay small.
    `of_host`: among friends, the sequences of the host's order. Their checks are rare, so parts may be larger, as long
    as the host recomputes two of them in about a round.

    It is a power of two, so that micro-batches divide it, as do the parts that were computed ahead for a smaller order.
    """
    least, most = (tokens / seq_len for tokens in _TOKENS)
    least = max(least, min(of_host / 2, _FRIEND_TOKENS / seq_len))
    wanted = _power_of_two(min(max(windows / _PARTS, least), most))
    half_step = _power_of_two((step + 1) / 4)  # two parts at the same weights cancel what all text shares
    affordable = int(_UPLOAD * answer_bytes / log_bytes(1))
    most_parts = min(max(affordable, _PARTS, 2 * math.ceil(windows / step)), MOST_PARTS)
    return max(min(wanted, half_step), _power_of_two(windows / most_parts))


def _power_of_two(least: float) -> int:
    return 1 << (math.ceil(least) - 1).bit_length()
