"""Fetch the terms of a run before a site joins it, and try the site's rows under them. Nothing of the rows is sent."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

from fedgpt2.config import DataSource, MinerConfig
from fedgpt2.config.data import NO_PERSON
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.sites.protected_rows import Units, read_units
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import PeerError, ProtocolError, Reason, Refused, SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.order_checks import check_shape
from fedgpt2.miner.site.consent import check_terms
from fedgpt2.miner.site.corpus import tokenizer_of
from fedgpt2.miner.site.privacy_account import statement
from fedgpt2.miner.site.terms_review import Review, terms_lines
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.max_seq_len import longest_on
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.network.link.connection_advice import why_not_connected
from fedgpt2.network.link.relay import Dialler, disclosure
from fedgpt2.network.link.reverse_caller import final_error, open_either
from fedgpt2.network.link.terms_offer import receive_offer
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.messages import Envelope, decode
from fedgpt2.protocol.sites import Offer
from fedgpt2.reporting.observe.formatting import many

_OFFER_BYTES = 16 << 20  # beside the tokeniser
_PAUSE = 2.0  # seconds between two calls of a host that is not there yet
_OF_PROTECTION = ("rows", "merged")  # subjects that a run without it decides otherwise


class Preview(NamedTuple):
    """How a site's rows are read under a run's terms."""

    lines: list[str]
    misfit: str  # see `Review.misfit`


def own_units(own: DataSource, *, is_protected: bool) -> Units:
    """Read a site's rows. Without protection, no column needs to name persons. Blocking. Raises as `read_units`."""
    return read_units(own if is_protected else replace(own, person=NO_PERSON))


async def fetch_offer(config: MinerConfig, signer: Signer, host: ValidatorAddress) -> tuple[Offer, RunTerms]:
    """Ask a host for the terms of its run. Raises OSError, PeerError, or CorpusError for a faulty manifest."""
    relay = Dialler(host.via) if host.via and config.use_relay else None
    try:
        opened = await open_either(signer, replace(host, wants_offer=True), relay)
        document = await receive_offer(opened, signer, _OFFER_BYTES + MOST_BYTES)
    finally:
        if relay:
            await relay.close()
    return await off_loop(_read_offer, config, host, bytes(document))


async def await_offer(
    config: MinerConfig, signer: Signer, host: ValidatorAddress, say: Callable[[str], None]
) -> tuple[Offer, RunTerms]:
    """Call a host until it shows its terms. Raises SetupError if it never will."""
    if host.via and config.use_relay:
        say(f"{disclosure(host.via.url)}; to refuse that, press Ctrl-C and add --use_relay false")
    said = ""
    while True:
        try:
            return await fetch_offer(config, signer, host)
        except (PeerError, OSError) as error:
            if final := final_error(error, host):
                raise final from error
            if isinstance(error, ProtocolError) or getattr(error, "reason", None) is Reason.WRONG_MANIFEST:
                raise SetupError(f"{host.party}: {getattr(error, 'detail', error)}") from error
            line = f"{host.party}: cannot fetch the terms: {why_not_connected(error, host.host)}; trying again"
        if line != said:
            say(line)
        said = line
        await asyncio.sleep(_PAUSE)


def _read_offer(config: MinerConfig, host: ValidatorAddress, document: bytes) -> tuple[Offer, RunTerms]:
    signed, _, file = document.partition(b"\n")
    offer = open_envelope(decode(signed, Envelope), "offer", Offer, signer=host.hotkey)
    try:
        check_shape(offer.model, config.limits, config.model.shape)
    except Refused as refusal:
        raise SetupError(f"the run's model: {refusal.detail}") from refusal
    manifest = Manifest.from_bytes(offer.manifest.encode())
    return offer, RunTerms(
        offer.model, manifest, offer.terms, tokenizer_of(manifest, memoryview(file) if file else None)
    )


def offer_lines(offer: Offer, run: RunTerms) -> list[str]:
    """Describe the terms that a host has sent."""
    return terms_lines(run, f"the terms of run {offer.run_id[:8]}, which has {many(offer.sites, 'site')}:")


def preview(config: MinerConfig, own: DataSource, run: RunTerms) -> Preview:
    """Try the site's data `own` under a run's terms. Blocking.

    Raises SetupError if the site would refuse the terms, and what reading its files raises.
    """
    try:
        check_terms(run, config)
    except Refused as refusal:
        raise SetupError(f"this site would refuse the run: {refusal.detail}") from refusal
    is_protected = run.manifest.is_protected
    units = own_units(own, is_protected=is_protected)
    longest = longest_on(run.model, str(resolve(config.device)))
    review = Review.of(units, run, min(run.manifest.seq_len, longest) if is_protected else longest)
    found = [each for each in review.lines() if is_protected or each[0] not in _OF_PROTECTION]
    if is_protected:
        found.append(("budget", statement(units, config.privacy)))
    lines = [f"{own.source} under these terms:", *(f"  {subject}: {line}" for subject, line in found)]
    return Preview(lines, review.misfit())
