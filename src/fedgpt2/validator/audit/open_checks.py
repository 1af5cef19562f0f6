"""The exact checks that are drawn, and wait for their miners to upload the weights of the drawn step.

That *state* is fetched piece by piece beside the later rounds, and compared with the digest that its miner has signed.
Until then, the validator keeps the step and the last broadcast weights; `stored_checks` does so across a restart.
"""

from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

import torch
from blake3 import blake3
from msgspec import UNSET

from fedgpt2.errors import PeerError, Reason
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.messages import BlobRef, Order
from fedgpt2.protocol.pay import MAX_UPLOADS, Draw, Opening
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.step_log import (
    NO_DISTANCE,
    STATE,
    STATE_PIECE_BYTES,
    LoggedStep,
    upload_share,
)
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.codec.distance import add_distance, state_bytes
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.audit.exact import DrawnStep

ReadState = Callable[[str, int, int], Awaitable[bytes]]  # see `Link.read_state`
DEADLINE = 128  # rounds after its draw in which a state must arrive; at its slowest, an upload takes 41
_RECENT = 3  # rounds whose weights a step can begin from: its own, and two more if its miner worked ahead in duplex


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

    def forget(self, hotkeys: Collection[Hotkey]) -> None:
        """Drop the checks of these miners without a result."""
        self.held = {hotkey: check for hotkey, check in self.held.items() if hotkey not in hotkeys}

    def release(self, hotkey: Hotkey, number: int) -> HeldCheck | None:
        """Remove and return a miner's check, if it was drawn in round `number`."""
        check = self.held.get(hotkey)
        if check is None or check.round != number:
            return None
        self.forget({hotkey})
        return check
