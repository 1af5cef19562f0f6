"""Where a miner puts its answers for the validators on its machine."""

from collections.abc import Callable

from fedgpt2.network.link.shared_memory.bodies import SharedScratch
from fedgpt2.network.link.shared_memory.channel import Channel
from fedgpt2.protocol.shared_memory import Gradient
from fedgpt2.types import WorkId


class SharedAnswers:
    """The segment with a miner's latest answer, and the connections on which it is announced."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self.channels: dict[Channel, str] = {}  # each with the hotkey of its authenticated validator
        self._scratch = SharedScratch(say)

    def scratch_for(self, validator: str) -> SharedScratch | None:
        """Return the memory in which to encode an answer for `validator`; None if it is not connected."""
        return self._scratch if self._channels_of(validator) else None

    def announce(self, validator: str, work_id: WorkId, codec: str, header: bytes, data: memoryview) -> memoryview:
        """Share an answer if its `validator` is connected; return the data to keep in place of `data`. Blocking."""
        channels = self._channels_of(validator)
        shared = self._scratch.share(codec, header, data) if channels else None
        if shared is None:
            return data
        for channel in channels:
            channel.send(Gradient(work_id, shared.body), shared)
        return shared.data

    def _channels_of(self, validator: str) -> list[Channel]:
        connected = self.channels.copy()  # the event loop may change it meanwhile
        return [channel for channel, hotkey in connected.items() if hotkey == validator]
