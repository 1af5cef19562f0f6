"""Tell a miner that has restarted from a second machine with the same hotkey, such as the clone of a virtual machine.

Each start of a miner names itself by a random *instance*. When a new instance calls, the validator closes a
connection of the earlier one. If that is still running, it replaces the connection at once, and keeps the hotkey.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

from fedgpt2.errors import Reason, Refused
from fedgpt2.types import Hotkey

__all__ = ["INSTANCE", "Instances"]

INSTANCE = "X-Fedgpt2-Instance"
_RETURN_SECONDS = 2.5  # in which a running miner replaces a connection


@dataclass
class _Holder:
    instance: str
    called: asyncio.Event = field(default_factory=asyncio.Event)  # since it was challenged
    challenged_until: float = 0.0


class Instances:
    """Knows which instance holds each hotkey."""

    def __init__(self, challenge: Callable[[Hotkey], bool]) -> None:
        """`challenge` closes at least one open connection of a hotkey, and returns whether there was any."""
        self._challenge = challenge
        self._holders: dict[Hotkey, _Holder] = {}

    def holds(self, hotkey: Hotkey, instance: str) -> bool:
        """Whether no other instance holds the hotkey."""
        return hotkey not in self._holders or self._holders[hotkey].instance == instance

    async def claim(self, hotkey: Hotkey, instance: str) -> None:
        """Let an authenticated instance hold its hotkey. Raises Refused(duplicate_hotkey) if another one keeps it."""
        holder = self._holders.setdefault(hotkey, _Holder(instance))
        if holder.instance == instance:
            holder.called.set()
            return
        now = asyncio.get_running_loop().time()
        if now >= holder.challenged_until:  # the calls of one instance share a challenge
            holder.called.clear()
            holder.challenged_until = now + (_RETURN_SECONDS if self._challenge(hotkey) else 0.0)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(holder.challenged_until):
                await holder.called.wait()
        if holder.called.is_set():
            raise Refused(Reason.DUPLICATE_HOTKEY, "another machine is connected with the same hotkey")
        if self._holders[hotkey] is holder:
            self._holders[hotkey] = _Holder(instance)
