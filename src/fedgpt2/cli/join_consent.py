"""`fedgpt2 join` as a site in a terminal: show the run's terms and the rows under them, and ask before joining."""

from dataclasses import replace
from functools import partial

from fedgpt2 import event_loop
from fedgpt2.cli.site_questions import answered, ask
from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.config.site_restrictions import check_site
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.miner.site.terms_preview import check_data, show_offer
from fedgpt2.network.link.relay import require_iroh
from fedgpt2.network.link.validator_address import validator_address
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.wallet import open_hotkey, site_wallet
from fedgpt2.terminal import escaped


def agreed(config: MinerConfig, own: DataSource) -> MinerConfig | None:
    """Return the settings with the answers of the owner of `own`, and with the code of the terms; None for a no.

    Raises SetupError if the site cannot work under the terms, and what sealing its files raises.
    """
    check_site(config)
    wallet = site_wallet(config.wallet, own.source)
    # the faults of the files show at once, and not only when the host is there
    config = answered(config, lambda tried: check_data(replace(tried, wallet=wallet)))
    if config.terms.code:
        return config
    code = event_loop.run(partial(_show, replace(config, wallet=wallet)))
    if not code:
        return None
    try:
        answer = ask("Train on these rows under these terms? [y/N] ")
    except (EOFError, KeyboardInterrupt):
        print()
        return None
    return replace(config, terms=replace(config.terms, code=code)) if answer.lower() in ("y", "yes") else None


async def _show(config: MinerConfig, stop: Stop) -> str:
    """Print the terms and the data under them; return the terms' code, or nothing after a signal."""
    if validator_address(config.validator).via and config.use_relay:
        require_iroh("add --use_relay false, which works in the host's own network")
    signer = Signer(await off_loop(open_hotkey, config.wallet, create=True, notice=_say, is_quiet=True))
    try:
        return (await until_stopped(stop, show_offer(config, signer, _say, may_quote=True))).code
    except Stopped:
        return ""


def _say(line: str) -> None:
    print(escaped(line), flush=True)
