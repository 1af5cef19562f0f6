"""Choose the relay that a run's links name, and wait at it for as long as they do."""

import asyncio
import secrets
from collections.abc import Callable

from fedgpt2.errors import SetupError
from fedgpt2.network.link.relay import (
    disclosure,
    endpoint_id,
    nearest_public_relay,
    require_iroh,
    serve_relayed,
)
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.protocol.identity.invitation_links import relay_url
from fedgpt2.run.invitations import Invitations, Relay
from fedgpt2.validator.miners.collector import Collector

_PUBLIC = "public"
_OFF = "off"
_KEY_BYTES = 32
_NO_PUBLIC = "no public relay responds, so the links do not get one; they need an internet connection without a proxy"


def checked_relay(text: str, flag: str) -> str:
    """Return the value of `flag` as it is stored. Raises UsageError, or SetupError if it needs iroh in vain."""
    setting = text if text in ("", _PUBLIC, _OFF) else relay_url(text, flag)
    if setting not in ("", _OFF):
        require_iroh(f"leave out {flag}")
    return setting


async def relay_for(
    setting: str, invitations: Invitations, say: Callable[[str], None], invite: str = "fedgpt2 invite"
) -> Relay | None:
    """Return the relay of a run with these `invitations`, and say first what using it means. Raises SetupError.

    `setting`: a `checked_relay`. The run keeps its relay if that is empty or unchanged, or if it asks for a public
    relay and none responds. It always keeps its key. `invite`: the run's `invite_command`.
    """
    kept = invitations.relay
    if setting == _OFF or not (setting or kept):
        return None
    if kept and setting in ("", kept.setting):
        require_iroh("end the use of this run's relay with --validator.relay off")
        say(disclosure(kept.url))
        return kept
    say(disclosure("one of those of n0, who make iroh" if setting == _PUBLIC else setting))
    url = setting
    if setting == _PUBLIC:
        nearest = await nearest_public_relay()
        if not nearest:  # The links would name a guess for the rest of the run, however far away that relay is.
            say(f"{_NO_PUBLIC}. To try again, enter: {invite} --relay public")
            return await relay_for("", invitations, say, invite)
        url = relay_url(nearest, _PUBLIC)
    key = bytes.fromhex(invitations.relay_key or secrets.token_hex(_KEY_BYTES))
    after = max((each.number for each in invitations.handed_out()), default=0)
    return Relay(setting=setting, url=url, endpoint=endpoint_id(key), key=key.hex(), after=after)


class RelayKeeper:
    """Serves the callers of one relay at a time, in a task of the collector."""

    def __init__(
        self,
        listener: ReverseListener,
        collector: Collector,
        say: Callable[[str], None],
        invite: str = "fedgpt2 invite",
    ) -> None:
        """`invite`: the run's `invite_command`."""
        self._listener = listener
        self._collector = collector
        self._say = say
        self._invite = invite
        self.relay: Relay | None = None
        self._serving: asyncio.Task[None] | None = None

    def use(self, relay: Relay | None) -> None:
        """From now on, wait at this relay, or at none."""
        if relay == self.relay:
            return
        if self._serving:
            self._serving.cancel()
        self.relay = relay
        self._serving = self._collector.spawn(self._serve(relay)) if relay else None

    async def _serve(self, relay: Relay) -> None:
        try:
            require_iroh(f"enter {self._invite} --relay off")
            await serve_relayed(self._listener, relay.url, bytes.fromhex(relay.key), self._say)
        except SetupError as error:  # the training goes on, and the links' address still works
            self._say(str(error))
