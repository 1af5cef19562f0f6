"""Fetch the terms of a run before a site joins it, and try the site's rows under them. Nothing of the rows is sent."""

import asyncio
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import NamedTuple

from fedgpt2.config import DataSource, MinerConfig, path_of
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.reading_report import Account
from fedgpt2.data.sites.own_data import documents_of, read_own
from fedgpt2.data.sites.sealed_set import PERSON, Record, SealedSet, Unit
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import PeerError, ProtocolError, Reason, Refused, SetupError
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.order_checks import check_shape
from fedgpt2.miner.site.consent import Consent, check_terms
from fedgpt2.miner.site.corpus import tokenizer_of
from fedgpt2.miner.site.sealing import OwnSet, Sealing, trial_sealing
from fedgpt2.miner.site.shared_noise import check_members, own_name
from fedgpt2.miner.site.terms_review import QUOTING, Review, terms_lines
from fedgpt2.model.device.selection import resolve
from fedgpt2.model.max_seq_len import longest_on
from fedgpt2.model.tokenizer.ref import MOST_BYTES
from fedgpt2.network.link.connection_advice import why_not_connected
from fedgpt2.network.link.relay import Dialler, disclosure
from fedgpt2.network.link.reverse_caller import final_error, open_either
from fedgpt2.network.link.terms_offer import receive_offer
from fedgpt2.network.link.validator_address import ValidatorAddress, validator_address
from fedgpt2.protocol.identity.signing import Signer, open_envelope
from fedgpt2.protocol.identity.wallet import has_hotkey, open_hotkey
from fedgpt2.protocol.messages import Envelope, decode
from fedgpt2.protocol.sites import Offer
from fedgpt2.reporting.observe.formatting import many

_OFFER_BYTES = 16 << 20  # beside the tokeniser
_PAUSE = 2.0  # seconds between two calls of a host that is not there yet


class Preview(NamedTuple):
    """How a site's rows are read under a run's terms."""

    lines: list[str]
    misfit: str  # see `Review.misfit`


def tried_sealing(config: MinerConfig) -> AbstractContextManager[Sealing]:
    """Return a context with the data that the site with these settings and its key would start with. Blocking.

    Nothing is written. Raises as `Sealing` does.
    """
    own = config.own_data or config.data
    if not has_hotkey(config.wallet):
        return trial_sealing(own, config.privacy)
    key = open_hotkey(config.wallet, create=False, notice=lambda _line: None)
    folder = path_of("--run.dir", config.run.dir) / Signer(key).hotkey
    return trial_sealing(own, config.privacy, folder, Consent.of(config, folder).run_id)


def check_data(config: MinerConfig) -> OwnSet | None:
    """Raise what a site's start would for its data; return its sealed set, if it has one. Blocking."""
    if not config.privacy.is_on:
        read_own(config.own_data or config.data)
        return None
    with tried_sealing(config) as sealing:
        return sealing.present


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


def preview(config: MinerConfig, run: RunTerms, *, may_quote: bool = True) -> Preview:
    """Try a site's data under a run's terms. `may_quote`: whether the lines may have its text. Blocking.

    Raises SetupError if the site would refuse the terms, and as `tried_sealing` does.
    """
    files = config.own_data or config.data
    longest = longest_on(run.model, str(resolve(config.device)))
    if run.manifest.is_protected:
        longest = min(longest, run.manifest.seq_len)
        with tried_sealing(config) as sealing:
            own, further = sealing.present, [("budget", sealing.statement())]
    else:
        own, further = _unprotected(files), []
    try:
        check_members(run.terms, config)
        check_terms(run, config, has_persons=own is None or own.sealed.noun == PERSON)
    except Refused as refusal:
        raise SetupError(f"this site would refuse the run: {refusal.detail}") from refusal
    if own is None:
        return Preview(["this site has answered all rounds of the run"], "")
    review = Review.of(own, run, longest)
    hidden = (*QUOTING * (not may_quote), *["units"] * (not run.manifest.is_protected))
    lines = [f"  {subject}: {line}" for subject, line in (*review.lines(), *further) if subject not in hidden]
    return Preview([f"{files.source} under these terms:", *lines], review.misfit())


def _unprotected(files: DataSource) -> OwnSet:
    """Return each document of some files as a unit, only to show how it fits the terms."""
    source = read_own(files)
    records = (Record(each, place=getattr(each, "place", "")) for each in documents_of(files))
    units = [Unit(str(number).encode(), [record]) for number, record in enumerate(records)]
    report = source.header.account if isinstance(source, PreparedSource) else Account()
    return OwnSet("", "", SealedSet("row", units), report)


async def show_offer(config: MinerConfig, signer: Signer, say: Callable[[str], None], *, may_quote: bool) -> RunTerms:
    """Wait for the terms of the run that a site's link names, and show them with its data. Raises as `preview` does."""
    await off_loop(own_name, config, signer.hotkey)
    offer, run = await await_offer(config, signer, validator_address(config.validator), say)
    for line in offer_lines(offer, run):
        say(line)
    shown = await off_loop(preview, config, run, may_quote=may_quote)
    for line in (*shown.lines, *[f"WARNING: {shown.misfit}"] * bool(shown.misfit)):
        say(line)
    return run
