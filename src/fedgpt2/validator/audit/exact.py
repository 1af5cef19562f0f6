"""Check a streaming miner at its own weights, which it has named in its log (`protocol.work_log`).

A step is drawn, its state is fetched beside the later rounds, and its gradients are compared with the log. Until then,
the validator keeps the step and the last broadcast weights; `validator.run.check_files` does so across a restart.
`validator.exact_checks` calls all this in a round, and `ranking.verified.account` says why such rare checks are enough.
"""

import math
from bisect import bisect_right
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import torch
from blake3 import blake3
from msgspec import UNSET
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import PeerError, Reason
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.messages import BlobRef, Order
from fedgpt2.protocol.round_record import MAX_UPLOADS, Draw, Opening, RoundRecord
from fedgpt2.protocol.work_log import (
    NO_DISTANCE,
    STATE,
    STATE_PIECE_BYTES,
    LoggedStep,
    LogRequest,
    Sketches,
    StepLog,
    folded,
    log_request,
    pieces_of,
    upload_share,
)
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.codec.distance import add_distance, state_bytes
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.audit.logs import cosine, varied_rows, without
from fedgpt2.validator.ranking.verified.account import covered_chance

# --- Recompute two pieces of a local step at the miner's own weights, and compare them with the sketches in its log.
# The gradients of all text have a direction in common, which a miner could guess without the work. So each piece is
# compared after most of its projection on the other's gradient is taken out. If the step has only one piece, the other
# is one of another step, and serves only for that.
# A cheat could also choose weights at which gradients are cheap, such as those of a network that ignores its input. The
# reach does not rule these out, but they predict the text badly, which `loss_rise` shows.
# Letters: d parameters, f = 256 values of a folded sketch.

_REMOVED = 0.9  # of the projection; with all of it, two equal texts would leave only rounding errors
_LOSS_TOKENS = 1024  # on which the two losses are compared, or one sequence
_MAX_RISE = 100.0  # stands for a loss that is not finite


class DrawnStep(NamedTuple):
    """One step of an answer, and what the answer's log says."""

    order: Order
    request: LogRequest
    log: StepLog
    step: int  # index in `log.steps`


class Recomputed(NamedTuple):
    """The result of an exact check."""

    cosine: float  # the lower one of the two pieces
    short_answers: bool  # as in `Check`


def recompute(
    drawn: DrawnStep,
    text: Batch,
    gradient: Callable[[Batch], Tensor],
    held_out: Callable[[], Batch],
    rng: np.random.Generator,
) -> Recomputed:
    """Compare up to two random pieces of a step with its log. Blocking.

    `drawn`: the step.
    `text`: all sequences of its order.
    `gradient`: computes that of some sequences at the step's weights, fp32 [d]; it may hold NaN.
    `held_out`: returns other text, for an order with only one piece.
    `rng`: secret.
    """
    steps = drawn.log.steps
    start = steps[drawn.step - 1].end if drawn.step else 0
    pieces = pieces_of(drawn.request, steps)
    usable = [index for index, piece in enumerate(pieces) if text[piece].n_targets]
    of_step = [index for index in usable if start <= pieces[index].start < steps[drawn.step].end]
    if not of_step:  # there was nothing to compute
        return Recomputed(1.0, short_answers=False)

    # by their sequences, so that a miner gains nothing by cutting off small pieces
    sizes = np.array([len(text[pieces[index]]) for index in of_step])
    checked = rng.choice(of_step, min(2, len(of_step)), replace=False, p=sizes / sizes.sum()).tolist()
    texts = [text[pieces[index]] for index in checked]
    short_answers = not all(varied_rows(each).any() for each in texts)
    if len(checked) == 1:
        others = [index for index in usable if index not in checked]
        texts.append(text[pieces[rng.choice(others)]] if others else held_out())

    sketcher = Sketcher(drawn.request.seed, drawn.order.round)
    sketches = [sketcher(gradient(each)).cpu().double().nan_to_num(posinf=0.0, neginf=0.0).numpy() for each in texts]
    true = folded(np.stack(sketches))
    cosines = [
        _agreement(drawn.log.sketches[index], true[place], true[1 - place]) for place, index in enumerate(checked)
    ]
    return Recomputed(round(min(cosines), 4), short_answers)


def loss_rise(
    drawn: DrawnStep, text: Batch, loss: Callable[[Batch], float], base_loss: Callable[[Batch], float]
) -> float:
    """Return by how many nats a token the weights of a step predict its text worse than the broadcast ones. Blocking.

    `drawn`: the step.
    `text`: all sequences of its order. Those of the step come first, then later ones, and last those that the miner
    has trained on. Short answers are left out, because their loss changes with every step.
    `loss`, `base_loss`: of some sequences, at the step's weights and at the broadcast weights that it names.
    """
    start = drawn.log.steps[drawn.step - 1].end if drawn.step else 0
    rows = np.roll(np.arange(len(text)), -start)
    rows = rows[varied_rows(text)[rows]][: max(1, _LOSS_TOKENS // text.usual_len)]
    if not len(rows):
        return 0.0
    rise = loss(text[rows]) - base_loss(text[rows])
    return round(min(rise, _MAX_RISE), 3) if math.isfinite(rise) else _MAX_RISE


def _agreement(claimed: Sketches, true: Sketches, other: Sketches) -> float:
    """Return the cosine of a `claimed` and a `true` sketch [f], apart from what they share with an `other` one."""
    both = np.stack([claimed, true])
    rest = _REMOVED * without(both, other[None]) + (1 - _REMOVED) * both
    return cosine(rest[0], rest[1])


# --- open checks ---

# --- Collect the state of a drawn step piece by piece, and compare it with the digest that its miner has signed.

ReadState = Callable[[str, int, int], Awaitable[bytes]]  # see `Link.read_state`


class Upload:
    """A state on its way. `pull` runs on the event loop."""

    def __init__(self, digest: str, buffer: memoryview, share: int) -> None:
        """`digest`: that the miner's log names; `buffer`: as long as the state; `share`: the least bytes of a round."""
        self.digest = digest
        self.buffer = buffer
        self.share = share
        self.have = 0  # bytes
        self.due = 0  # bytes that should have arrived by now, even over a link that is never idle
        self.failures = 0  # attempts since the last piece
        self.is_running = False  # whether a task fetches it
        self.is_complete = not buffer.nbytes
        self.is_lost = False  # whether the miner does not have the state, sends another, or is too late
        self._hash = blake3()

    async def pull(self, read: ReadState, max_bytes: int) -> None:
        """Fetch the next piece, of up to `max_bytes`, or count a failure."""
        length = min(max_bytes, STATE_PIECE_BYTES, self.buffer.nbytes - self.have)
        try:
            self.add(await read(self.digest, self.have, length))
        except PeerError as error:
            self.is_lost |= error.reason is Reason.UNKNOWN_BLOB
            self.failures += 1

    def add(self, piece: bytes | memoryview) -> None:
        """Append the next `piece`; an empty one means that the miner has no more."""
        self.buffer[self.have : self.have + len(piece)] = piece
        self.have += len(piece)
        self.failures = 0
        self._hash.update(piece)
        has_ended = self.have == self.buffer.nbytes
        self.is_complete = has_ended and self._hash.hexdigest() == self.digest
        self.is_lost |= not piece or (has_ended and not self.is_complete)


# --- open checks ---

DEADLINE = 128  # rounds after its draw in which a state must arrive; at its slowest, an upload takes 41
_RECENT = 3  # rounds whose weights a step can begin from: its own, and two more if its miner worked ahead in duplex


class _Broadcast(NamedTuple):
    """The weights of a recent streaming round."""

    digest: str
    weights: FlatState  # on the host
    reach: float  # that its orders allowed


@dataclass(frozen=True)
class HeldCheck:
    """A drawn step, and all that is needed to recompute it."""

    drawn: DrawnStep
    base: FlatState | None  # the broadcast weights that it names, in a file; None if the validator does not have them
    reach: float  # that the step states, or less if the orders did not allow so much
    is_excused: bool  # see `OpenChecks.is_excused`; only a follower holds such a check
    upload: Upload
    round: int = 0  # of the draw that it settles
    since: int = 0  # the round of the first draw that it has replaced, directly or not; else its own

    @property
    def is_waiting(self) -> bool:
        """Whether it still needs bytes of its state."""
        return self.base is not None and not (self.upload.is_complete or self.upload.is_lost)

    def weights(self, state: memoryview, like: FlatState) -> FlatState:
        """Return the weights of the step, given its `state`, on the device of `like`. Raises ProtocolError."""
        weights = like.empty_like()
        if self.base is not None and state.nbytes:
            add_distance(state, self.base, self.reach, weights)
        elif self.base is not None:
            weights.copy_(self.base)
        return weights

    def opening(self, hotkey: Hotkey, number: int) -> Opening | None:
        """Return how the check ends in round `number`; None if it stays open."""
        upload = self.upload
        if self.base is None:
            return Opening(hotkey, self.round, "missing")
        if upload.is_complete:
            ref = BlobRef(digest=upload.digest, length=upload.buffer.nbytes, codec=STATE.name)
            return Opening(hotkey, self.round, "uploaded", ref if ref.length else UNSET)
        if upload.is_lost or number > self.round + DEADLINE:
            return Opening(hotkey, self.round, "missing")
        return None


def upload_for(drawn: DrawnStep, allocate: Callable[[int], memoryview]) -> Upload:
    """Return the upload that a step needs, with a buffer from `allocate`. Blocking."""
    order = drawn.order
    digest = drawn.log.steps[drawn.step].state
    buffer = memoryview(b"") if digest == NO_DISTANCE else allocate(state_bytes(order.model.schema()))
    fragment = algorithm_of_order(order).fragment(order) or STATE
    return Upload(digest, buffer, upload_share(fragment.data_bytes(order.model.spec().parameters)))


class OpenChecks:
    """The exact checks of one validator, at most one for each miner."""

    def __init__(self, held: Mapping[Hotkey, HeldCheck] | None = None) -> None:
        self.held = held or {}  # is replaced, never changed, so that any thread may read it
        self._recent: deque[_Broadcast] = deque(maxlen=_RECENT)
        self._rounds = range(0)  # from the first that it has seen to the last
        self._working: set[Hotkey] | None = None  # at a leader's start; a follower may excuse any miner

    def lead_after(self, number: int, records_after: Callable[[int], Iterable[RoundRecord]]) -> None:
        """Excuse only the miners of the last rounds to `number`, or a cheat could come for a restart. Blocking."""
        last = records_after(max(0, number - _RECENT))
        self._working = {miner.hotkey for record in last for miner in record.miners if miner.admitted}

    def remember(self, number: int, digest: str, weights: FlatState, reach: float | None) -> None:
        """Note a round, before its draws. Blocking.

        `number`: the round.
        `digest`, `weights`: its broadcast weights, which are copied.
        `reach`: the largest that its orders allow; None if none of them asks for states.
        """
        if reach is None or number != self._rounds.stop:
            self._recent.clear()
        self._rounds = range(self._rounds.start or number, number + 1)
        if reach is None:
            return
        copy = self._recent[0].weights if len(self._recent) == _RECENT else FlatState(weights.schema)
        self._recent.append(_Broadcast(digest, copy.copy_(weights), reach))

    def is_excused(self, step: LoggedStep, order: Order) -> bool:
        """Whether a `step` of the answer to `order` may stem from a round before this validator's start.

        It cannot be checked then. That is possible only in the first two rounds, whatever miners do.
        """
        if self._working is not None and order.receiver not in self._working:
            return False
        seen = order.round - (self._rounds.start or order.round)
        bases = [order.parent, *(each.digest for each in self._recent)]
        reach = max([algorithm_of_order(order).reach(order), *(each.reach for each in self._recent)])
        return seen < _RECENT - 1 and (step.base not in bases or step.reach > reach)

    def hold(self, draw: Draw, gradient: AdmittedGradient, allocate: Callable[[int], memoryview]) -> None:
        """Keep what is needed for a `draw` from a contribution of the last round, in place of the miner's open check.

        `allocate`: returns a buffer in a file, so that the validator's memory does not grow with its miners. Blocking.
        """
        order = gradient.issued.order
        request = log_request(order)
        if request is None or gradient.steps is None:
            raise ValueError(f"the answer of {draw.hotkey} has no log of steps")
        step = gradient.steps.steps[draw.step]
        drawn = DrawnStep(order, request, gradient.steps, draw.step)
        replaced = self.held.get(draw.hotkey)
        check = HeldCheck(
            drawn=drawn,
            base=self._base(step.base, allocate),
            reach=min(step.reach, max(each.reach for each in self._recent)),
            is_excused=self.is_excused(step, order),
            upload=upload_for(drawn, allocate),
            round=order.round,
            since=replaced.since if replaced else order.round,
        )
        self.held = {**self.held, draw.hotkey: check}

    def _base(self, digest: str, allocate: Callable[[int], memoryview]) -> FlatState | None:
        """Return a lasting copy of recent broadcast weights, which checks share; None if there are no such weights."""
        weights = next((each.weights for each in self._recent if each.digest == digest), None)
        if weights is None:
            return None
        for check in self.held.values():
            if check.base is not None and check.drawn.log.steps[check.drawn.step].base == digest:
                return check.base
        values = torch.frombuffer(allocate(weights.flat.nbytes), dtype=torch.float32)
        return FlatState(weights.schema, values).copy_(weights)

    def ended(self, number: int) -> Iterator[Opening]:
        """Yield the checks that end in round `number`, without their results; of the uploaded ones, the oldest few."""
        uploads = 0
        for hotkey, check in sorted(self.held.items(), key=lambda item: (item[1].round, item[0])):
            opening = check.opening(hotkey, number)
            is_upload = opening is not None and opening.outcome == "uploaded"
            uploads += is_upload
            if opening and not (is_upload and uploads > MAX_UPLOADS):
                yield opening

    def release(self, hotkey: Hotkey, number: int) -> HeldCheck | None:
        """Remove and return a miner's check, if it was drawn in round `number`."""
        check = self.held.get(hotkey)
        if check is None or check.round != number:
            return None
        self.held = {other: each for other, each in self.held.items() if other != hotkey}
        return check


# --- Draw the local steps that are checked exactly.


def draw_steps(admitted: Iterable[AdmittedGradient], collateral: Mapping[Hotkey, float], seed: int) -> tuple[Draw, ...]:
    """Draw for each contribution with a log of steps whether it is checked, and if so the step of a random sequence.

    `collateral`: what each miner can lose beside its order; see `covered_chance`.
    `seed`: the round's secret.
    """
    rng = np.random.default_rng(seed)
    draws = []
    for each in sorted(admitted, key=lambda each: each.hotkey):
        # Each has its own luck. Open checks hold credit back, and a payout must not be left to the few without one.
        luck, place = rng.random(2)
        if each.steps and luck < covered_chance(each.issued.tokens, collateral.get(each.hotkey, 0.0)):
            ends = [step.end for step in each.steps.steps]
            index = bisect_right(ends, place * ends[-1])
            draws.append(Draw(each.hotkey, index, each.steps.steps[index].state))
    return tuple(draws)
