"""Confirm that a site's files are split as they were while it trained, if no kept records say so. Blocking.

A site reads its files anew at each start, so another release may hold out rows that it has trained on. What the site
has noted at home tells whether they are read as before. The functions raise CorpusError, UsageError or SetupError.
"""

from contextlib import closing
from dataclasses import replace
from pathlib import Path

from fedgpt2.config import DataSource
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.sites.learnt_rows import is_noted, lesson_of
from fedgpt2.data.sites.own_data import open_own, read_own, size_of
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.miner.site.consent import fingerprint_keys
from fedgpt2.miner.site.data_sets import open_account
from fedgpt2.miner.site.earlier_accounts import has_same_split
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.site_groups import read_groups
from fedgpt2.run.migration.converted_copy import readable
from fedgpt2.run.tokenizer import tokenizer_of


def is_split_as_trained(config: DataSource, sites: Manifest, run_id: str, hosted: Path | None) -> bool:
    """Whether it is certain that no row which `config` now holds out was trained on in the run `run_id`.

    `hosted`: the directory of that run, if these are the files of its host.
    """
    if sites.is_protected:
        with open_account(is_trial=True) as account:
            return has_same_split(account, run_id, read_records(config).sealed())
    return _has_declared(config, sites, hosted) if hosted else _has_noted(config, run_id)


def _has_declared(config: DataSource, sites: Manifest, run: Path) -> bool:
    """Whether the host's site has always declared the fingerprint that these files have."""
    with (
        readable(run, lambda _line: None, ranking=None) as folder,
        closing(Ledger(folder / "ledger.sqlite", reading=True)) as ledger,
    ):
        groups = read_groups(ledger, ledger.last_round())
    own = [site for group in groups for site in group.sites if (run / "miners" / site.hotkey).is_dir()]
    if len({site.size.fingerprint for site in own}) != 1:
        return False
    site = own[-1]
    with closing(open_own(config, replace(sites, longest=site.longest), tokenizer_of(run, sites))) as data:
        keys = fingerprint_keys(run / "miners" / site.hotkey)
        return any(size_of(data, key).fingerprint == site.size.fingerprint for key in keys)


def _has_noted(config: DataSource, run_id: str) -> bool:
    """Whether the site has noted the same rows, and their sides follow from their texts alone."""
    source = read_own(config)
    if not isinstance(source, PreparedSource) or source.header.account.held_out_files:
        return False
    return is_noted(run_id, lesson_of(run_id, config, source.sides()))
