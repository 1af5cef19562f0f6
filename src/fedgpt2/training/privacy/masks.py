"""Pairwise masks, under which a host can read only the sum of all members' answers.

Each pair of members derives a stream from X25519. One adds it to its answer and the other subtracts it, modulo 2^16
(Bonawitz et al., "Practical Secure Aggregation for Privacy-Preserving Machine Learning", 2017,
https://eprint.iacr.org/2017/281). A run waits for every member, so there are no secret shares for drop-outs.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import blake3
import msgspec
import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import ChaCha20
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.identity.signing import Signer, verify
from fedgpt2.protocol.messages import signed_bytes
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import Confirmation, Schedule, Terms

WORD = np.dtype("<u2")


@dataclass(frozen=True)
class Member:
    """A site's place among those that share their noise."""

    hotkey: str
    terms: Terms  # with the members that its owner has named
    agreement: str  # a digest of the run, its host and these terms
    secret: bytes = field(repr=False)  # for this run; its X25519 key and its noise follow from it

    def confirmation(self, signer: Signer) -> Confirmation:
        """Return its public key, signed for this agreement only."""
        key = self._public_key()
        return Confirmation(key, signer.seal_text("confirmation", _statement(self.agreement, key)).signature)

    def keys(self, confirmations: Sequence[Confirmation]) -> dict[str, str]:
        """Return the public key of each member, by its hotkey. Raises Refused unless each has signed the agreement."""
        if len(confirmations) != len(self.terms.members):
            raise _refusal(f"the host shows {len(confirmations)} keys for {len(self.terms.members)} members")
        signed = dict(zip(self.terms.hotkeys, confirmations, strict=True))
        for hotkey, confirmation in signed.items():
            check_confirmation(confirmation, hotkey, self.agreement)
        if signed[self.hotkey].key != self._public_key():
            detail = (
                "this site has confirmed the run with a secret that its account no longer has; "
                "go on where that account is, or ask the host for a new run"
            )
            raise Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.RECORD_LOST)
        return {hotkey: confirmation.key for hotkey, confirmation in signed.items()}

    def masked(self, answer: bytes, keys: Mapping[str, str], schedule: Schedule, step: int) -> bytes:
        """Return the 16-bit integers of an `answer` with the masks of a `step`. `keys`: as that method returns them."""
        values = np.frombuffer(answer, WORD).copy()
        zeros = bytes(len(answer))
        for other, key in keys.items():
            if other != self.hotkey:
                nonce = bytes(4) + step.to_bytes(12, "little")  # the first four bytes count the blocks
                cipher = Cipher(ChaCha20(self._stream_key(other, key, schedule), nonce), mode=None)
                mask = np.frombuffer(cipher.encryptor().update(zeros), WORD)
                values += mask if self.hotkey < other else -mask
        return values.tobytes()

    def noise_key(self, schedule: Schedule) -> bytes:
        """Return the secret of its noise. Even a restored backup then never puts other noise under the same masks."""
        return self._derived("noise", self.agreement, schedule)

    def _public_key(self) -> str:
        return X25519PrivateKey.from_private_bytes(self._derived("masks")).public_key().public_bytes_raw().hex()

    def _stream_key(self, other: str, key: str, schedule: Schedule) -> bytes:
        # Masks cancel only under one schedule, or a host could make the others' noise small beside one site's sum.
        # They name the pair, or a member who copies the key of another would cancel that one's mask.
        about = msgspec.json.encode([self.agreement, schedule, sorted([self.hotkey, other])])
        return HKDF(SHA256(), length=32, salt=None, info=about).derive(_shared(self._derived("masks"), key))

    def _derived(self, *purpose: object) -> bytes:
        return blake3.blake3(msgspec.json.encode(purpose), key=self.secret).digest()


def check_confirmation(confirmation: Confirmation, hotkey: str, agreement: str) -> None:
    """Raise Refused unless the member `hotkey` has signed a usable key for this `agreement`."""
    message = signed_bytes("confirmation", _statement(agreement, confirmation.key))
    if not verify(hotkey, message, bytes.fromhex(confirmation.signature)):
        raise _refusal(
            f"the key that the host shows for member {hotkey[:8]} is not signed by it for these members and terms; "
            "compare your --terms.members and the terms' code with its owner"
        )
    try:
        _shared(bytes(32), confirmation.key)
    except ValueError as error:  # a point of small order
        raise _refusal(f"member {hotkey[:8]} has signed a key that hides nothing") from error


def _shared(secret: bytes, key: str) -> bytes:
    return X25519PrivateKey.from_private_bytes(secret).exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(key)))


def _statement(agreement: str, key: str) -> str:
    return f"{agreement} {key}"


def _refusal(detail: str) -> Refused:
    return Refused(Reason.BAD_SIGNATURE, detail, public=PublicDetail.NOT_CONFIRMED)
