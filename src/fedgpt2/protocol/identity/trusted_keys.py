"""Decide which hotkeys (public keys) to trust: the pinned ones, and those that were shown last time. No I/O."""

from collections.abc import Collection, Mapping

from fedgpt2.config.network import is_loopback
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.types import Hotkey


class KeyBook:
    """The hotkey that each axon (a miner's address) has shown, and the axon where each hotkey is connected.

    An axon must show the same key as last time, unless another key is pinned (`HOTKEY@host:port`) or `accept_new` is
    set. A hotkey can be connected at only one axon at a time.
    """

    def __init__(self, recorded: Mapping[str, Hotkey], reserved: Mapping[Hotkey, str] | None = None) -> None:
        """`recorded`: address -> key shown earlier; `reserved`: pinned hotkey -> the only address that may show it.

        The attribute `reserved` may be replaced when the addresses change.
        """
        self.reserved = reserved or {}
        self._recorded = dict(recorded)
        self._connected: dict[Hotkey, str] = {}

    def check(self, address: str, pinned: Hotkey | None, shown: Hotkey, accept_new: bool) -> bool:
        """Check the hotkey `shown` by `address` and mark it as connected. Return True if it is new and must be stored.

        Raises Refused(key_changed) or Refused(duplicate_hotkey).
        """
        old = self._recorded.get(address)
        expected = pinned or (None if accept_new else old)
        if expected is not None and shown != expected:
            hint = "" if pinned else "; accept the new key with --axons.accept_new"
            raise Refused(Reason.KEY_CHANGED, f"shows {shown}, {'pinned' if pinned else 'recorded'}: {expected}{hint}")
        holder = self.reserved.get(shown) or self._connected.get(shown, address)
        if holder != address:
            raise Refused(Reason.DUPLICATE_HOTKEY, f"{shown} is already at {holder}")
        self.release(address)
        self._connected[shown] = address
        self._recorded[address] = shown
        return shown != old

    def key_of(self, address: str) -> Hotkey | None:
        """Return the hotkey that `address` has last shown; None if it has shown none."""
        return self._recorded.get(address)

    def release(self, address: str) -> None:
        """Disconnect the hotkey at `address`, so that another address may show it; the record for `address` stays."""
        self._connected = {hotkey: holder for hotkey, holder in self._connected.items() if holder != address}


def require_validators(host: str, validators: Collection[str]) -> None:
    """Raise UsageError if a miner would accept requests from other machines without a list of allowed validators."""
    if not is_loopback(host) and not validators:
        raise UsageError(f"--axon.host {host}: open to other machines, so set --axon.validators")
