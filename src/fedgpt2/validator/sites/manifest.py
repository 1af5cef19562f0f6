"""The manifest of a run with sites: how every site reads its files. Nothing in it depends on a file."""

from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import is_protected
from fedgpt2.data.dataset import NO_PAGES, RemoteData
from fedgpt2.data.manifest import PROTECTED_SITES, SITES, VERSION, Manifest
from fedgpt2.data.reading_rules import SPLIT_BY_DRAW
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.run.chat_template import run_template
from fedgpt2.run.directory import begun_manifest
from fedgpt2.run.ledger.site_groups import Group
from fedgpt2.run.tokenizer import run_tokenizer
from fedgpt2.setting_fields import Auto, plain
from fedgpt2.validator.settings_from_data import longest_sequence


def manifest_for(
    config: ValidatorConfig, tokenizer: Tokenizer, template: ChatTemplate, seq_len: int, begun: Manifest | None = None
) -> Manifest:
    """Return the manifest by which every site reads its files. Nothing in it depends on a file.

    `begun`: that of a resumed run, which keeps its split and its encoding, because sites have agreed to its bytes.
    """
    split = "" if is_protected(config) else SPLIT_BY_DRAW
    return Manifest(
        source=NO_PAGES.name,
        files=(),
        split=begun.split if begun else split,
        version=begun.version if begun else VERSION,
        tokenizer=tokenizer.name,
        seq_len=seq_len,
        seed=config.run.seed,
        max_slots=config.data.max_slots,
        max_pages=1,
        span=1,
        page_documents=0,
        pools=NO_PAGES.pools,
        scheme=PROTECTED_SITES if is_protected(config) else SITES,
        added_tokens=tokenizer.added if isinstance(tokenizer, GPT2Tokenizer) else (),
        template=template,
        buffers=1,
        begin=tokenizer.begin,
        loss=plain(config.data.loss),
    )


def first_length(config: ValidatorConfig, begun: Manifest | None) -> int:
    """Return the sequence length with which a start begins. Blocking. Raises DeviceError.

    No row may decide that of a protected run, so it is the longest that the host's device holds.
    """
    if begun:
        return begun.seq_len
    if is_protected(config) and (isinstance(config.data.seq_len, Auto) or not config.data.seq_len):
        return longest_sequence(config)
    return int(config.data.seq_len or config.model.shape.window)


def stored_manifest(sent: Manifest, group: Group | None) -> Manifest:
    """Return the manifest for the run's directory.

    Its template tells exports that the model has learnt to chat, and its `longest` lets evaluations keep rows whole.
    """
    if not (group and any(site.size.conversations for site in group.sites)):
        return replace(sent, template=None)
    return replace(sent, longest=max(site.longest for site in group.sites))


def first_data(config: ValidatorConfig) -> RemoteData:
    """Return the data with which a start begins. Blocking. Raises UsageError or RunDirectoryError."""
    tokenizer = run_tokenizer(config, NO_PAGES)
    begun = begun_manifest(config)
    manifest = manifest_for(config, tokenizer, run_template(config), first_length(config, begun), begun)
    return RemoteData(manifest, tokenizer)
