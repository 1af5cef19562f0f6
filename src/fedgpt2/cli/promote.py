"""`fedgpt2 promote`: make a running validator the leader of a run that has several."""

import sys
from dataclasses import replace
from functools import partial

from fedgpt2 import event_loop
from fedgpt2.config import PeerLimits, PromoteSettings
from fedgpt2.errors import PeerError, Reason, SetupError, UsageError
from fedgpt2.event_loop import Stop, Stopped, until_stopped
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.axon_client import open_session
from fedgpt2.protocol.following import Standing
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.validator.followers.takeover.peers import ValidatorClient

_INTERRUPTED = 130


def run(settings: PromoteSettings) -> int:
    """Promote the validator, and print its term. Raises UsageError, or SetupError if it does not take over."""
    if not settings.validator or (address := parse(settings.validator, "--validator")).connects_itself:
        raise UsageError("name the validator by its port in --takeover.validators, such as --validator 8087")
    signer = Signer(open_hotkey(settings.wallet, create=False, notice=partial(print, file=sys.stderr)))

    async def main(stop: Stop) -> Standing:
        return await until_stopped(stop, _promote(settings, replace(address, hotkey=None), signer))

    try:
        standing = event_loop.run(main)
    except Stopped:
        return _INTERRUPTED
    print(f"{standing.sender} leads in term {standing.mandate.term}, after round {standing.progress.round}")
    return 0


async def _promote(settings: PromoteSettings, address: Address, signer: Signer) -> Standing:
    async with open_session(PeerLimits()) as session:
        client = ValidatorClient(session, signer, address, PeerLimits())
        try:
            there = (await client.standing()).sender
        except PeerError as error:
            advice = "start the validator with --takeover.validators, and name its port in that list"
            raise SetupError(f"{address}: {error}; {advice}") from error
        if there != signer.hotkey:
            raise UsageError(
                f"{address} has the hotkey {there}; choose that one with --wallet.name and --wallet.hotkey"
            )
        client.receiver = signer.hotkey
        try:
            return await client.promote(settings.term, force=settings.force)
        except PeerError as error:
            why = error.detail if error.reason in (Reason.BUSY, Reason.STALE_TERM) else error
            raise SetupError(f"{address} has not taken over: {why}") from error
