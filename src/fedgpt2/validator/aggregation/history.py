"""Find miners whose contributions deviate in the same direction round after round.

An aggregation rule judges one round at a time, so a hostile miner can hide a small bias in the noise of honest
gradients. The noise differs from round to round, but the bias stays the same, and the optimizer's momentum adds it up.
The history therefore holds a running mean of what each miner sent. In this mean, the noise is small, so a bias shows.

The method is algorithm 1 of Allen-Zhu, Ebrahimian, Li, Alistarh, "Byzantine-Resilient Non-Convex Stochastic Gradient
Descent", 2021, arXiv 2012.14368, with four changes: running means instead of sums over windows; random projections to
4,096 values instead of whole gradients; a limit computed from the norms of the miner's contributions; and a miner is
left out only as long as its mean is too far from the others'.

Each fragment of the weights has running means of its own, which fade only in its rounds. Different fragments are
orthogonal, so in a common mean a constant bias would look almost like noise.

Letters: n contributions, d parameters, k = 4,096 values of a projection.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import lru_cache

import numpy as np
import torch
from blake3 import blake3
from jaxtyping import Float32, UInt8
from torch import Tensor

from fedgpt2.model.flat_state import device_of
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.types import Hotkey
from fedgpt2.validator.aggregation.gram import gram, norm
from fedgpt2.validator.aggregation.rules import GeometricMedian
from fedgpt2.validator.aggregation.sparse import Row, Sparse, by_form

History = Mapping[str, Tensor]
"""For each miner k + 2 values (k = 4,096). The first k are a weighted sum, over the rounds, of the differences between
the miner's projected gradient and the median of all projected gradients. Then follow the sum of the weights, and the
norm that the first k values would have if these differences were independent noise. The key is the hotkey, and for a
fragment also its place, as in "5F3sa... @0of6". A miner in quarantine has a further key, "5F3sa... @quarantine",
whose values are all the number of rounds left: a checkpoint holds only vectors of equal length."""

_AT = " @"
_QUARANTINE = f"{_AT}quarantine"
_QUARANTINE_ROUNDS = 12  # two passes over the fragments
_DECAY = 0.9  # factor of all weights per round, so that a mean covers about ten rounds
_LIMIT = 1.3  # largest deviation allowed, relative to independent noise; honest miners: 0.8 to 1.3, constant bias: 3
_SLACK = 0.7  # added for a verified miner: an honest one reaches 1.9 while it stays on the same documents
_FORGOTTEN = 1e-3  # a miner with a smaller sum of weights is dropped, which takes up to 66 rounds of absence

_VALUES = 1 << 12  # k, values of a projection; squared distances then have a relative error of 2 %
_BLOCK = 1 << 16  # parameters projected at a time, so that signs and sums stay in the CPU's cache
_DEVICE_SUMS = 1 << 24  # values of all sums on other devices: many, for fewer kernel launches


def project(rows: Sequence[Row], key: bytes) -> Float32[Tensor, "n k"]:
    """Project each row to k = 4,096 values; the distances between rows stay nearly the same.

    Value j is the sum of the parameters j, j + k, j + 2 k, ..., each with a random sign (Charikar, Chen, Farach-Colton,
    "Finding Frequent Items in Data Streams", 2002, the count sketch). The signs follow from `key`. It must be secret:
    whoever knows it can choose a bias that the projection does not show. The result is on the CPU.
    """
    (dense, sparse), device, found = by_form(rows), device_of(rows), torch.empty(len(rows), _VALUES)
    random, table = _random_bits(key, len(rows[0]), device)
    if dense:
        found[[*dense]] = _project_dense([*dense.values()], random, table).cpu()
    if sparse:
        found[[*sparse]] = torch.stack(
            [_project_sparse(row.to(device), random, table) for row in sparse.values()]
        ).cpu()
    return found


def _project_dense(rows: Sequence[Tensor], random: Tensor, table: Tensor) -> Float32[Tensor, "_ k"]:
    device, d = random.device, len(rows[0])
    size = _BLOCK if device.type == "cpu" else max(1, min(d, _DEVICE_SUMS // len(rows)) // _BLOCK) * _BLOCK
    sums = torch.zeros(len(rows), size, device=device)
    for bits, *parts in zip(torch.split(random, size // 8), *(torch.split(row, size) for row in rows), strict=True):
        signs = table.index_select(0, bits.int()).view(-1)[: len(parts[0])]
        for total, part in zip(sums, parts, strict=True):
            total[: len(part)].addcmul_(part.to(device), signs)
    return sums.view(len(rows), -1, _VALUES).sum(1)


def _project_sparse(row: Sparse, random: Tensor, table: Tensor) -> Float32[Tensor, " k"]:
    cells = random.index_select(0, row.positions >> 3).int() * 8 + (row.positions & 7)
    return replace(row, values=row.values * table.view(-1).index_select(0, cells)).folded(_VALUES)


@lru_cache(maxsize=1)  # all rounds of a run have the same signs
def _random_bits(key: bytes, d: int, device: torch.device) -> tuple[UInt8[Tensor, " b"], Float32[Tensor, "256 8"]]:
    """Return d random bits, eight in a byte, and for each value of a byte its eight signs, highest bit first."""
    random = bytearray(blake3(b"projection", key=key).digest(-(-d // 8)))
    table = torch.from_numpy(np.unpackbits(np.arange(256, dtype=np.uint8)[:, None], axis=1)).float().mul_(2).sub_(1)
    return torch.frombuffer(random, dtype=torch.uint8).to(device), table.to(device)


def updated(
    history: History,
    hotkeys: Sequence[Hotkey],
    rows: Sequence[Row],
    norms: Sequence[float],
    key: bytes,
    *,
    centred: bool = False,
    fragment: Fragment | None = None,
) -> History:
    """Return the history after a round in which `hotkeys` sent `rows`. Each row is first clipped to the median norm.

    Only the difference of each projection from the median projection is added. The median is different in each round.
    If it were added too, miners that missed a round would seem to deviate. `key`: see `project`. The values of miners
    that did not take part slowly fade. `centred`: take the length of that difference for the noise, and not the row's.
    This finds a bias much earlier while all gradients point in one direction.
    """
    lengths = np.minimum(norms, np.median(norms))
    shares = np.divide(lengths, norms, out=np.zeros(len(norms)), where=np.asarray(norms) > 0)
    # an overflow becomes 0: it needs a row far longer than the others, which aggregation clips or drops anyway
    sent = torch.nan_to_num(project(rows, key) * torch.from_numpy(shares).float()[:, None], 0.0, 0.0, 0.0)
    sent -= sent.median(0).values
    lengths = torch.linalg.vector_norm(sent.double(), dim=1).numpy() if centred else lengths
    fading = {_name(name.partition(_AT)[0], fragment) for name in history}
    now = {name: values * _DECAY if name in fading else values for name, values in history.items()}
    for hotkey, deviation, length in zip(hotkeys, sent, lengths, strict=True):
        before = now.get(_name(hotkey, fragment), torch.zeros(_VALUES + 2))
        sums = before[:-1] + (1 - _DECAY) * torch.cat([deviation, torch.ones(1)])
        noise = math.hypot(float(before[-1]), (1 - _DECAY) * length)
        now[_name(hotkey, fragment)] = torch.cat([sums, torch.tensor([noise])])
    return {name: values for name, values in now.items() if name.endswith(_QUARANTINE) or values[-2] > _FORGOTTEN}


def quarantined(history: History, hotkeys: Sequence[Hotkey], found: Sequence[int]) -> tuple[list[int], History]:
    """Count a round, and begin a quarantine for the miners with the indices `found`.

    Returns the indices of all `hotkeys` in quarantine, the `found` ones first, and the history after the round.
    """
    now = {name: values for name, values in history.items() if not name.endswith(_QUARANTINE)}
    now |= {name: left - 1 for name, left in history.items() if name.endswith(_QUARANTINE) and left[0] > 0}
    earlier = [i for i, hotkey in enumerate(hotkeys) if hotkey + _QUARANTINE in now and i not in found]
    now |= {hotkeys[i] + _QUARANTINE: torch.full((_VALUES + 2,), float(_QUARANTINE_ROUNDS)) for i in found}
    return [*found, *earlier], now


def _name(hotkey: str, fragment: Fragment | None) -> str:
    return f"{hotkey}{_AT}{fragment.index}of{fragment.count}" if fragment else hotkey


def deviating(
    history: History,
    hotkeys: Sequence[Hotkey],
    f: int,
    verified: Sequence[float] = (),
    *,
    fragment: Fragment | None = None,
) -> tuple[int, ...]:
    """Return the indices of miners whose mean contributions are too far from the others'; at most the `f` farthest.

    `verified`: each miner's `Trust.history`, if known; its square raises the miner's limit, which so grows more
    slowly than the mean of a newcomer's bias. Raises KeyError if one of the `hotkeys` is not in the history.
    """
    kept = torch.stack([history[_name(hotkey, fragment)] for hotkey in hotkeys])
    weights, noise = kept[:, -2].double().numpy(), kept[:, -1].double().numpy()
    means = list(kept[:, :-2] / kept[:, -2:-1])
    vectors = gram(means, [norm(mean) for mean in means])
    distances = vectors.distances_to(GeometricMedian().weights(vectors, f)) * weights
    away = np.divide(distances, noise, out=np.where(distances > 0, np.inf, 0.0), where=noise > 0)
    limits = (_LIMIT + _SLACK * np.square(verified or [0.0] * len(hotkeys))) * max(1.0, float(np.median(away)))
    farthest = np.argsort(-away, kind="stable")[:f]
    return tuple(sorted(int(i) for i in farthest if away[i] > limits[i]))
