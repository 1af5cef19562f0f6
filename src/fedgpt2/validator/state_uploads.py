"""Fetch the miners' states that `exact_checks` recomputes, in the background, whether or not rounds go on."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from fedgpt2.errors import PeerError
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.protocol.streaming import LEAVING_SECONDS
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.open_checks import HeldCheck, OpenChecks
from fedgpt2.validator.audit.stored_checks import CheckFiles
from fedgpt2.validator.miners.collector import Collector

_ATTEMPTS = 3  # that fail in a row, a second apart, before a validator that ends gives up on an upload
_SHORT_PIECE = 1 << 19  # bytes; an answer may have to share its link with the rest of one piece
_TICK = 0.05  # seconds between two looks at a busy link


@dataclass(frozen=True, kw_only=True)
class StateUploads:
    """The uploads of a leader's open checks. Its tasks outlive the round, so it holds nothing of the training state."""

    checks: OpenChecks
    files: CheckFiles
    collector: Collector

    def pull(self) -> None:
        """Begin to fetch the states that are not on their way. Call it at the start, and after each round's draws."""
        for hotkey, check in self.checks.held.items():
            upload = check.upload
            if upload.is_running:
                upload.due += upload.share
            elif check.is_waiting:
                upload.is_running = True
                self.collector.spawn(self._fetch(hotkey, check))

    async def _fetch(self, hotkey: Hotkey, check: HeldCheck) -> None:
        """Fetch a state, except while the round waits for its miner's uplink; then store it, and confirm it."""
        upload = check.upload
        while check.is_waiting and self.checks.held.get(hotkey) is check:
            link = self.collector.link_to(hotkey)
            if link is None:
                upload.failures += 1
            elif self.collector.is_sending(hotkey) and not upload.failures:
                # The round waits for the other direction. Requests queue there, so each asks for an answer's bytes.
                await upload.pull(link.read_state, 2 * upload.share)
            elif self.collector.is_receiving(hotkey) and upload.have >= upload.due:
                await asyncio.sleep(_TICK)
            else:
                await upload.pull(link.read_state, min(upload.share, _SHORT_PIECE))
            if upload.failures:
                await asyncio.sleep(1)
        if upload.is_complete:
            await off_loop(self.files.note_upload, check)
            if link := self.collector.link_to(hotkey):
                with suppress(PeerError):  # a miner that is leaving then merely waits longer
                    await link.read_state(upload.digest, upload.have, 1)
        upload.is_running = False

    async def _wait(self, seconds: float) -> None:
        """Wait at most so many `seconds` for the states of the miners that can be reached."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                for check in self.checks.held.values():
                    while check.upload.is_running and check.upload.failures < _ATTEMPTS:  # noqa: ASYNC110
                        await asyncio.sleep(_TICK)

    async def complete_before_leaving(self, time_up: Stop, say: Callable[[str], None]) -> None:
        """Let the uploads end before the validator does, because their miners may be gone by its restart."""
        if self.collector.may_order and any(check.upload.is_running for check in self.checks.held.values()):
            say("fetching the weights for exact checks, within a minute; Ctrl-C again leaves at once")
            with suppress(Stopped):
                await until_stopped(time_up, self._wait(LEAVING_SECONDS))

    async def end(self, seconds: float) -> None:
        """Wait at most `seconds` for the states, and count the others as missing. For a run's last round."""
        await self._wait(seconds)
        for check in self.checks.held.values():
            check.upload.is_lost = not check.upload.is_complete

    async def end_unless_stopped(self, seconds: float, stop: Stop) -> None:
        """Like `end`, but after a `stop` it waits for another minute. Checks without a state then stay open."""
        try:
            await until_stopped(stop, self.end(seconds))
        except Stopped:
            await self._wait(LEAVING_SECONDS)
