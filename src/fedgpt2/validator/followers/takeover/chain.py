"""Choose the leader on a subnet: validators with a permit claim terms in their commitments on the chain.

The highest term counts. Of two claims for it, that in the earlier block wins, then that with more stake. The chain
has no leases, so it cannot tell a leader that is gone from one that some validators cannot reach. Therefore a
validator takes over by itself only if it was in step with the leader; otherwise two that are cut apart would do so in
turn.
"""

import re
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager

from fedgpt2.errors import ChainError
from fedgpt2.network.chain.neurons import Neuron, check_permit
from fedgpt2.network.chain.subnet import Subnet
from fedgpt2.protocol.following import Mandate
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey
from fedgpt2.validator.followers.takeover.election import Election, ElectionError


class ChainElection(Election):
    """See `Election`. While the chain does not answer, the leader goes on and nobody takes over."""

    automatic = True

    def __init__(self, subnet: Subnet, signer: Signer, name: str, validators: Collection[str]) -> None:
        self._subnet = subnet
        self._signer = signer
        self._prefix = f"fedgpt2 leads {name} in term "
        self._validators = validators
        self._next = 0.0  # when the chain is read again
        self._found = Mandate()
        self._problem = ""  # why this validator cannot claim a term

    async def read(self) -> Mandate:
        """See `Election`. It asks the chain every `--chain.poll_seconds`."""
        if time.monotonic() >= self._next:
            with self._asking():
                await self._refresh()
        if self._problem:
            raise ElectionError(self._problem)
        return self._found

    async def claim(self, mandate: Mandate) -> bool:
        """See `Election`."""
        with self._asking():
            await self._refresh()
            if self._found.term < mandate.term:
                await self._subnet.commit(self._signer, f"{self._prefix}{mandate.term}")
                await self._refresh()
        return self._found == mandate

    async def _refresh(self) -> None:
        neurons = await self._subnet.neurons()
        self._found = self._winner(neurons, await self._subnet.commitments())
        check_permit(neurons, self._signer.hotkey)

    def _winner(self, neurons: Sequence[Neuron], commitments: Mapping[Hotkey, tuple[int, str]]) -> Mandate:
        claims = []
        for neuron in neurons:
            block, text = commitments.get(neuron.hotkey, (0, ""))
            claim = re.fullmatch(f"{re.escape(self._prefix)}([0-9]{{1,15}})", text)
            if claim and neuron.permit and neuron.hotkey in self._validators:
                claims.append((int(claim[1]), -block, neuron.stake, neuron.hotkey))
        term, *_, leader = max(claims, default=(0, 0, 0.0, None))
        return Mandate(term, leader)

    @contextmanager
    def _asking(self) -> Iterator[None]:
        try:
            yield
        except ChainError as error:
            self._problem = f"{self._subnet}: {error}"
            raise ElectionError(self._problem) from error
        else:
            self._problem = ""
        finally:
            self._next = time.monotonic() + self._subnet.config.poll_seconds
