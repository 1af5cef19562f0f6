"""A site's consent to work for one run of one validator.

The first order binds the consent, and a file keeps it across restarts. Each link has a file of its own, because a new
link is a new consent.
"""

import hashlib
import secrets
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from fedgpt2.config import MinerConfig
from fedgpt2.data.manifest import PROTECTED_SITES, SITES
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.errors import Reason, Refused, RunDirectoryError, UsageError
from fedgpt2.model.tokenizer.safe_kinds import unknown_part
from fedgpt2.network.link.validator_address import validator_addresses
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import site_request
from fedgpt2.protocol.work_log import log_request
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.terminal import shell_command


class _Stored(Struct, frozen=True):
    validator: str
    run_id: str
    key: Annotated[str, Meta(pattern="^[0-9a-f]{64}\\Z")]  # of the fingerprint; it never leaves this machine


def _read(file: Path) -> _Stored:
    try:
        with disk_errors(file):
            return msgspec.json.decode(file.read_bytes(), type=_Stored)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged ({error}); delete it, and start again") from error


def fingerprint_keys(folder: Path) -> list[bytes]:
    """Return the keys with which the site in a miner's `folder` has declared its data. Raises RunDirectoryError."""
    return [bytes.fromhex(_read(file).key) for file in folder.glob("consent*.json")]


class Consent:
    """Decides whom a site answers, and with what. Only `bind` waits for the disk."""

    def __init__(self, folder: Path, link_secret: str = "", *, needs_protection: bool = True) -> None:
        """Read an earlier consent from the miner's `folder`. Blocking. Raises RunDirectoryError.

        `needs_protection`: False if the site has typed `--privacy.epsilon off`.
        """
        self.schemes = (PROTECTED_SITES,) if needs_protection else (SITES, PROTECTED_SITES)  # of runs that it joins
        name = f"consent-{hashlib.sha256(link_secret.encode()).hexdigest()[:8]}" if link_secret else "consent"
        self._file = folder / f"{name}.json"
        found = {file: _read(file) for file in folder.glob("consent*.json")}
        self._stored = found.get(self._file)
        self._keys = {(each.validator, each.run_id): each.key for each in found.values()}

    @classmethod
    def of(cls, config: MinerConfig, folder: Path) -> "Consent":
        """Return the consent of the site with these settings. Blocking. Raises RunDirectoryError."""
        called = validator_addresses(config.validator) if config.validator else []
        return cls(folder, "".join(each.secret for each in called), needs_protection=config.privacy.is_on)

    @property
    def run_id(self) -> str:
        """The run to which the site has agreed; empty before its first order."""
        return self._stored.run_id if self._stored else ""

    def check_caller(self, caller: str, *, is_readable: bool) -> None:
        """Raise Refused for another validator than the agreed one, and for a connection that others could read."""
        if is_readable:
            detail = "a site takes no unencrypted connections from other machines"
            raise Refused(Reason.UNKNOWN_CALLER, detail, public=PublicDetail.UNENCRYPTED)
        if self._stored and caller != self._stored.validator:
            raise self._other_run(self._stored)

    def check_order(self, order: Order) -> None:
        """Raise PeerError unless `order` is one for a site, and asks for nothing that would reveal more of its data."""
        request = site_request(order)
        if request is None:
            detail = "this run has no sites, so --data.own is not used; ask its host for a run with --data.sites"
            raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.ONLY_OWN_DATA)
        if request.terms is None:
            raise Refused(Reason.BAD_MESSAGE, "the order does not state the run's terms")
        if request.terms.epsilon is None and SITES not in self.schemes:
            raise Refused(Reason.UNSUPPORTED_STRATEGY, PublicDetail.PROTECTS_ROWS, public=PublicDetail.PROTECTS_ROWS)
        names_more_text = len(order.parts) > 1
        if order.strategy != STRATEGY or names_more_text or order.pages or log_request(order):
            detail = "a site sends neither work logs nor the results of local steps, and takes no data"
            raise Refused(Reason.UNSUPPORTED_STRATEGY, detail, public=PublicDetail.ONLY_OWN_DATA)

    def bind(self, order: Order) -> bytes:
        """Agree to the run of `order` if it is the first; raise Refused if it is another. Blocking, and not reentrant.

        Returns the secret key of the data's fingerprint, by which that run notices changed data, but cannot confirm a
        guess of it. Also raises DiskFullError or RunDirectoryError.
        """
        if self._stored is None:
            # with a new link to the same run, the same data must have the same fingerprint
            key = self._keys.get((order.sender, order.run_id)) or secrets.token_hex(32)
            stored = _Stored(order.sender, order.run_id, key)
            write_durably(self._file, msgspec.json.encode(stored), mode=0o600)
            self._stored = stored
        if (order.sender, order.run_id) != (self._stored.validator, self._stored.run_id):
            raise self._other_run(self._stored)
        return bytes.fromhex(self._stored.key)

    def _other_run(self, stored: _Stored) -> Refused:
        detail = (
            f"this site has agreed to run {stored.run_id[:8]} of validator {stored.validator[:12]} only; "
            f"to agree to another, start it again after: {shell_command('rm', self._file)}"
        )
        return Refused(Reason.UNKNOWN_CALLER, detail, public=PublicDetail.OTHER_RUN)


def lacking_code(run: RunTerms) -> UsageError:
    """Return the error with which a site ends that has shown the terms, if nobody has agreed to them."""
    return UsageError(
        f"nobody at a terminal has agreed to these terms, so this site has sent nothing of its data; to agree, add "
        f"--terms.code {run.code}"
    )


def check_terms(run: RunTerms, config: MinerConfig, *, has_persons: bool) -> None:
    """Raise Refused unless a site with this `config` works under the terms of a `run`. No record has a part in that.

    `has_persons`: whether the site's owner has named persons as its units.
    """
    is_protected = run.manifest.is_protected
    if is_protected != (run.terms.epsilon is not None) or (is_protected and not run.model.lora):
        raise Refused(Reason.BAD_MESSAGE, "the run's terms do not fit its manifest or its model")
    if config.privacy.is_on and not is_protected:
        raise Refused(Reason.UNSUPPORTED_STRATEGY, PublicDetail.PROTECTS_ROWS, public=PublicDetail.PROTECTS_ROWS)
    if is_protected and (part := unknown_part(run.tokenizer)):
        detail = f"the model's tokeniser could tell a word by its time, because of {part}; the host must choose another"
        raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.TERMS_REFUSED)
    if run.terms.persons and not has_persons:
        detail = (
            "the host demands that persons are protected; name the column with their ids by --data.person, "
            "or if there is none, check that this is the right file"
        )
        raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.NO_PERSONS)
    if not run.digest.startswith(config.terms.digits):
        detail = (
            f"the run's terms have the code {run.code}, not {config.terms.code}; "
            "to read them, enter this command with `doctor join` in place of `join`"
        )
        raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.TERMS_REFUSED)
