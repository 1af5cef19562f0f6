"""The secret from which a round draws its random choices: held-out text, audits, and those of the aggregation rule."""

import hmac
from dataclasses import dataclass, field

from fedgpt2.types import Digest


@dataclass(frozen=True)
class RoundSeed:
    """The secret source of a round's random draws.

    Miners cannot predict the draws. Anybody can check them after the run, when `key` is no longer secret.
    """

    key: bytes = field(repr=False)  # the evaluation key, which is secret until the run is over
    round: int
    digests: tuple[Digest, ...]  # of the admitted contributions, in any order

    def for_rule(self) -> int:
        """Return the seed of the aggregation rule's random draws, 64 bits."""
        return int.from_bytes(self._derive(b"aggregate", "".join(sorted(self.digests)).encode("ascii"))[:8], "big")

    def for_audits(self) -> int:
        """Return the seed that decides which miners are audited, and on which parts of their data, 256 bits."""
        return int.from_bytes(self._derive(b"audit"), "big")

    def for_steps(self) -> int:
        """Return the seed that decides which local steps are checked exactly, and on which of their data, 256 bits."""
        return int.from_bytes(self._derive(b"steps"), "big")

    def for_gate(self) -> float:
        """Return a number in [0, 1); the loss gate tests the step if it is below the chance of a test."""
        return int.from_bytes(self._derive(b"gate")[:6], "big") / 2**48

    def for_log(self, name: str) -> float:
        """Return a number in [0, 1) for each `name`; a host checks a work log if it is below the chance of that."""
        return int.from_bytes(self._derive(b"log", name.encode())[:6], "big") / 2**48

    def _derive(self, purpose: bytes, more: bytes = b"") -> bytes:
        return hmac.digest(self.key, purpose + self.round.to_bytes(8, "big") + more, "sha256")
