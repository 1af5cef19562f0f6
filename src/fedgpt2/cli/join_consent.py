"""`fedgpt2 join` as a site in a terminal: show the run's terms and the rows under them, and ask before joining."""

import os
import sys
from dataclasses import replace
from functools import partial

from fedgpt2 import event_loop
from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.config.site_restrictions import check_site
from fedgpt2.config.site_terms import AgreedTerms
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.miner.site.consent import site_wallet
from fedgpt2.miner.site.terms_preview import await_offer, offer_lines, own_units, preview
from fedgpt2.network.link.relay import require_iroh
from fedgpt2.network.link.validator_address import validator_address
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.terminal import escaped


def can_ask() -> bool:
    """Whether a person reads the output, and can type an answer. A background job would be halted for reading."""
    return sys.stdin.isatty() and sys.stdout.isatty() and os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()


def agreed(config: MinerConfig, own: DataSource) -> MinerConfig | None:
    """Return the settings with the code of the terms, once the owner of `own` has agreed to them; else None.

    Raises SetupError if the site cannot work under the terms, and what reading its files raises.
    """
    check_site(config)
    code = event_loop.run(partial(_show, config, own))
    if not code:
        return None
    try:
        answer = input("Train on these rows under these terms? [y/N] ")
    except (EOFError, KeyboardInterrupt):
        print()
        return None
    return replace(config, terms=AgreedTerms(code)) if answer.strip().lower() in ("y", "yes") else None


async def _show(config: MinerConfig, own: DataSource, stop: Stop) -> str:
    """Print the terms and the rows under them; return the terms' code, or nothing after a signal."""
    host = validator_address(config.validator)
    if host.via and config.use_relay:
        require_iroh("add --use_relay false, which works in the host's own network")
    try:
        # the faults of the files show at once, and not only when the host is there
        await until_stopped(stop, off_loop(own_units, own, is_protected=config.privacy.is_on))
        wallet = site_wallet(config.wallet, own.source)
        signer = Signer(await off_loop(open_hotkey, wallet, create=True, notice=_say, is_quiet=True))
        offer, run = await until_stopped(stop, await_offer(config, signer, host, _say))
        _say(*offer_lines(offer, run))
        shown = await until_stopped(stop, off_loop(preview, config, own, run))
    except Stopped:
        return ""
    _say(*shown.lines)
    if shown.misfit:
        _say(f"WARNING: {shown.misfit}")
    return run.code


def _say(*lines: str) -> None:
    print(*map(escaped, lines), sep="\n", flush=True)
