"""The versions of the weights, as a validator encodes them for its miners.

The broadcast weights are the optimizer's weights after encoding and decoding, so the two differ with a lossy codec.

With `--codec.update`, miners that have the broadcast weights of an earlier round receive only the updates since then.
An update encodes the difference between the optimizer's weights and the broadcast weights. Its decoded value is added
to the broadcast weights, so what encoding loses is part of the next difference (error feedback).

New miners receive complete weights, encoded without loss, and the updates after them. The complete weights are those of
an earlier round and stay the same for many rounds, because a slow connection may need several rounds for them.
When they are renewed after a fragment, the validator and all miners round the broadcast weights to bf16, so
that they take half the bytes. The next updates make up for that, as for everything else that they leave out.

`saved_blobs` keeps all this in files, and `replica` receives it. Everything here blocks the calling thread.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import takewhile

import torch
from torch import Tensor

from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.digests import blob_digest, model_digest
from fedgpt2.protocol.messages import MAX_UPDATES, REQUIRED_CODEC, ROUNDED_CODEC, BlobRef
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.training import codec as codecs
from fedgpt2.training.codec import Codec, Payload, Scratch
from fedgpt2.training.weights.rounding import may_round, round_weights
from fedgpt2.types import Digest

_DIGEST_THREADS = (2, 8)  # fewest and most; more than eight would wait for the memory
_SMALL_BYTES = 16 << 20  # of weights; a fragment of more is many times as large as the longest list of updates
_UNAPPLIED = 2  # updates that a miner of the last round may lack: the newest, and one that its answer has overtaken


@dataclass(frozen=True)
class StateBlob:
    """Encoded weights or an encoded update; `ref` is how orders refer to it.

    Without updates, the encoded weights are valid only until the weights change.
    """

    ref: BlobRef
    body: Payload

    @property
    def parts(self) -> tuple[bytes, memoryview]:
        """Header and data."""
        return self.body.header, self.body.data


class WeightVersions:
    """The versions of the weights of a run; weights or updates are encoded once per round for all miners.

    `weights` are on the optimizer's device; call `advance` after changing them. The broadcast weights are there too.
    The host gets the encoded bytes and, for the digest, one copy of each version of the broadcast weights. On a CPU,
    with a lossless codec and no updates, the broadcast weights and an encoded fp32 body share the memory of `weights`.
    """

    def __init__(self, weights: FlatState, codec: Codec, update: Codec | None = None, *, compact: bool = False) -> None:
        """`codec`: for complete weights; `update`: for updates, or None.

        `compact`: send the complete weights in bf16 whenever that loses nothing.
        """
        self._usable = {update.name} if update else set()  # beside fragments, in the updates that `restore` takes over
        self._is_compact = compact
        self.weights = weights
        self.codec = codec
        self._update = update  # of the next step
        self._by_updates = update is not None  # whether the present broadcast weights are a sum of updates
        self._broadcast = weights if codec.relative_error == 0 and update is None else weights.clone()
        self._host = self._broadcast if weights.device.type == "cpu" else _on_host(weights)
        self._rounded = self._fetched = False  # whether `_broadcast` and `_host` are those of the present `weights`
        self.kept: tuple[StateBlob, ...] = ()  # with updates: the latest ones and complete weights, oldest first
        self._scratch = Scratch()
        self._digest: Digest | None = None
        self._blob: StateBlob | None = None

    def advance(self, spare: FlatState | None = None) -> None:
        """Update the broadcast weights after a change of `weights`; `spare`: memory on their device to compute in."""
        if self._update is not None:
            self._add_update(self._update, spare or self.weights.empty_like())
        else:
            self._end_updates()
        self._forget()

    def change_codec(self, update: Codec | None) -> None:
        """Send the next steps as updates in this codec; None: as complete weights. The present ones stay."""
        if update is not None and not self._by_updates:
            if self.on_device() is self.weights:
                self._broadcast = self.weights.clone()
                self._host = self._broadcast if self._host is self.weights else self._host
            self.kept, self._by_updates, self._blob = (), True, None
        self._update = update

    @property
    def exact(self) -> bool:
        """Whether the broadcast weights are `weights` themselves."""
        return self._broadcast is self.weights

    @property
    def lasting(self) -> bool:
        """Whether the present `blobs` stay valid when the weights change."""
        return self._by_updates

    def adopt(self, broadcast: FlatState, blob: StateBlob, digest: Digest, *, rounded: bool = False) -> None:
        """Instead of `advance`, take the broadcast weights of another validator, whose `weights` differ by rounding.

        `blob`: the update or the complete weights that it has sent; `rounded`: whether it has then rounded
        `broadcast` (`round_weights`); `digest`: that of the result.
        """
        if self._update is None:  # encoding `weights` might give other values, so the blob is saved with them
            self._end_updates()
            self.kept = (blob,) if self.codec.relative_error else ()
        elif blob.ref.base is not None:
            self._keep(blob)
        elif digest != self.digest():
            self.kept = ()
        self._broadcast.copy_(broadcast)
        if rounded:
            self._renew_rounded()
        self._forget()
        self._rounded, self._digest = True, digest
        self._blob = blob if self._update is None and self.codec.relative_error else None

    def _end_updates(self) -> None:
        """Let the broadcast weights follow from `weights` alone."""
        self.kept, self._by_updates = (), False
        if not self.codec.relative_error:
            self._host = self.weights if self._host is self._broadcast else self._host
            self._broadcast = self.weights

    def _forget(self) -> None:
        self._rounded = self._fetched = False
        self._digest = self._blob = None

    def restore(self, broadcast: Mapping[str, Tensor] | None, kept: Sequence[StateBlob] = ()) -> None:
        """Continue from a checkpoint whose weights are already in `weights`; `broadcast`, `kept`: saved with it.

        If the updates are in another codec, nothing of `kept` is used: miners may not know that codec.
        """
        same = all(each.ref.codec in self._usable or Fragment.named(each.ref.codec) for each in kept if each.ref.base)
        self.kept = tuple(kept) if self._update is not None and same else ()
        for name, view in self._broadcast.views.items():
            view.copy_((broadcast or self.weights.views)[name])
        self._forget()
        adopted = self.codec.relative_error and [each.ref.codec for each in kept] == [self.codec.name]  # see `adopt`
        if adopted and not self._by_updates:
            header, data = kept[0].parts
            layout = self.codec.open(header[PREFIX:], self.weights.schema, data.nbytes)
            self.codec.decode_into(layout, data, self._broadcast.flat)
            self.kept, self._blob, self._rounded = (kept[0],), kept[0], True

    def unsaved(self) -> FlatState | None:
        """Return the broadcast weights if a checkpoint needs them, since `weights` do not determine them; else None."""
        return self._broadcast if self._by_updates else None

    @one_at_a_time()
    def broadcast(self) -> FlatState:
        """The broadcast weights, on the CPU; read-only."""
        if not self._fetched:
            self._host.copy_(self.on_device())  # does nothing on a CPU
            self._fetched = True
        return self._host

    def on_device(self) -> FlatState:
        """The broadcast weights, on the device of `weights`; read-only."""
        if not self._rounded and not self._by_updates:
            codecs.round_trip(self.codec, self.weights.schema, self._broadcast.copy_(self.weights).flat)
        self._rounded = True
        return self._broadcast

    def send(self, weights: FlatState) -> None:
        """Replace `weights`, on any device, by what miners would decode if `weights` were sent to them next."""
        if self._update is None:
            codecs.round_trip(self.codec, weights.schema, weights.flat)
            return
        held = self._broadcast.to(weights.device).flat
        weights.flat.sub_(held)
        codecs.round_trip(self._update, weights.schema, weights.flat)
        weights.flat.add_(held)

    def digest(self) -> Digest:
        """Digest of the broadcast weights; orders and miners' answers state it as `parent`."""
        if self._digest is None:
            self._digest = self.digest_of(self.broadcast())
        return self._digest

    @staticmethod
    def digest_of(weights: FlatState) -> Digest:
        """Compute the digest of any weights, on any device."""
        return model_digest(weights.schema, weights.to("cpu").memory(), threads=_threads())

    @one_at_a_time()
    def blobs(self) -> tuple[StateBlob, ...]:
        """Return the encoded weights; with updates: what miners with older weights or none need, oldest first."""
        if self._by_updates:
            if all(each.ref.base for each in self.kept):
                self.kept = (*self.kept, self._for_newcomers())
            return self.kept
        if self._blob is None:
            source = self.weights if self.codec.relative_error else self.broadcast()
            self._blob = _named(self.codec, self.codec.encode(source.schema, source.flat, scratch=self._scratch))
        return (self._blob,)

    @one_at_a_time()
    def brief(self) -> tuple[StateBlob, ...]:
        """Return a shorter list than `blobs` for miners that have the last round's weights; none if that gains little.

        An order must name complete weights, and all updates after them. For adapters and other small models, that list
        can have more bytes than an update, while encoding the present weights costs next to nothing.
        """
        latest = self.blobs()[-_UNAPPLIED - 1 :]
        is_small = codecs.decoded_bytes(self.weights.schema) <= _SMALL_BYTES
        if not (is_small and self._by_updates and all(each.ref.base for each in latest)):
            return ()
        return (*latest[1:], self._for_newcomers())

    def complete(self, codec: Codec) -> StateBlob:
        """Encode the broadcast weights in a lossless `codec`; valid until they change. fp32 needs no copy."""
        weights = self.broadcast()
        return _named(codec, codec.encode(weights.schema, weights.flat))

    def _for_newcomers(self) -> StateBlob:
        """Encode the broadcast weights so that the result outlasts the next steps."""
        whole = self.broadcast()
        if self._is_compact and not whole.flat.view(torch.int16)[::2].any():  # the halves that bf16 drops
            return _compact(whole)
        exact = codecs.get(REQUIRED_CODEC, "state") if self.codec.relative_error else self.codec
        return _named(exact, exact.encode(whole.schema, whole.clone().flat))

    def _renew_rounded(self) -> None:
        """Round the broadcast weights, and keep them; older complete weights go, with the updates before them."""
        round_weights(self._broadcast)
        updates = [*takewhile(lambda each: each.ref.base, reversed(self.kept))]
        self.kept = (*reversed(updates), _compact(self._broadcast))

    def _add_update(self, codec: Codec, spare: FlatState) -> None:
        """Encode `weights` minus the broadcast weights as an update; add it, decoded, to the broadcast weights."""
        base, held = self.digest(), self._broadcast
        change = torch.sub(self.weights.flat, held.flat, out=spare.flat)
        body = codec.encode(held.schema, change)
        codec.decode_into(codec.open(body.header[PREFIX:], held.schema, body.data.nbytes), body.data, change)
        held.flat.add_(change)
        self._keep(_named(codec, body, base))
        if self.kept and may_round(self.kept[-1].ref) and all(each.ref.base for each in self.kept):
            self._renew_rounded()

    def _keep(self, update: StateBlob) -> None:
        """Keep an update; drop the oldest while there are more than 63, or they have as many bytes as the weights."""
        kept, whole = (*self.kept, update), codecs.decoded_bytes(self.weights.schema)
        lengths = [each.ref.length if each.ref.base else 0 for each in kept]
        while len(lengths) - lengths.count(0) > MAX_UPDATES or sum(lengths) >= whole:
            del lengths[0]
        self.kept = kept[len(kept) - len(lengths) :]


def _compact(rounded: FlatState) -> StateBlob:
    codec = codecs.get(ROUNDED_CODEC, "state")
    return _named(codec, codec.encode(rounded.schema, rounded.flat))


def _on_host(weights: FlatState) -> FlatState:
    """Allocate memory on the host for copies of `weights`."""
    return FlatState(weights.schema, host_buffer(weights.flat.nbytes, weights.device).view(torch.float32))


def _threads() -> int:
    return min(max(torch.get_num_threads(), _DIGEST_THREADS[0]), _DIGEST_THREADS[1])


def _named(codec: Codec, body: Payload, base: Digest | None = None) -> StateBlob:
    digest = blob_digest(body.header, body.data, threads=_threads())
    length = len(body.header) + body.data.nbytes
    return StateBlob(BlobRef(digest=digest, length=length, codec=codec.name, base=base), body)
