"""Write a JSON object for each event of a run, for programs that collect logs."""

from collections.abc import Callable
from datetime import UTC, datetime

import msgspec

from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer, Waiting
from fedgpt2.setting_fields import plain
from fedgpt2.types import Hotkey

_LEFT_OUT = ("miners", "evidence")  # long; rounds.jsonl has them


class JsonLines(Observer):
    """Writes one line per event: an object with `time`, `event` (a method of `Observer`) and the data of the event."""

    def __init__(self, write: Callable[[str], None]) -> None:
        self._write = write

    def round_done(self, record: RoundRecord) -> None:
        """Write the record of a round without its miners, but with the number of admitted ones."""
        data = {
            name: value for name, value in msgspec.to_builtins(record, enc_hook=plain).items() if name not in _LEFT_OUT
        }
        admitted = sum(miner.admitted for miner in record.miners)
        self.event("round_done", data | {"miners": len(record.miners), "admitted": admitted})

    def waiting(self, message: str) -> None:
        """Write the line, and the miners that are awaited."""
        wait = message if isinstance(message, Waiting) else Waiting(message)
        self.event("waiting", {"text": str(wait), "awaited": list(wait.awaited), "held_up": wait.is_held_up})

    def named(self, hotkey: Hotkey, name: str) -> None:
        """Write a miner's name, if it has one."""
        if name:
            self.event("named", {"hotkey": hotkey, "name": name})

    def event(self, name: str, value: object) -> None:
        """Write an event."""
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        data = {"text": str(value)} if isinstance(value, str) else msgspec.to_builtins(value)
        self._write(msgspec.json.encode({"time": now, "event": name, **data}).decode())
