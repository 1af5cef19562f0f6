"""The manifest, which states the data set of a run, how it is read into pages, and in which order these are used.

The validator's orders name pages by number. With the same manifest, a number means the same tokens to validator and
miner. docs/data-scheme.md defines it, and `new_manifest` chooses its values for a run.

A new rule for reading or splitting data needs a field here, set wherever the rule makes a difference. Otherwise peers
and resumed runs would read other pages unnoticed.
"""

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import blake3
import msgspec
import numpy as np

from fedgpt2.batch import MARKED
from fedgpt2.data import manifest_version_1 as version_1
from fedgpt2.data.page_source import (
    CONVERSATIONS,
    DOCUMENTS,
    PageSource,
    Pool,
    SourceFile,
)
from fedgpt2.data.reading_rules import SPLITS, Reading, reading_of
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, MOST_WITH_ADDED
from fedgpt2.model.tokenizer.interface import Tokenizer, token_dtype
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.system.storage.files import write_durably
from fedgpt2.types import AddedToken, Digest

VERSION = 2  # of the fields of a new run's manifest; `manifest_version_1` has the other
SLOTS = 1  # the data scheme of minimal miners, in which each slot walks its own pages (docs/data-scheme.md)
EPOCHS = 4  # the scheme of runs: shuffled epochs over any pages, or over packed conversations (spec/data.md)
SCHEMES = (SLOTS, EPOCHS)  # in which miners get orders; a stored run's manifest may also have 2 or 3
SITES = 5  # the scheme of runs with sites, whose manifest says how to read data, and lists none; only sites announce it
PROTECTED_SITES = 6  # the same if the sites protect their rows, which they then read by `data.sites.own_records`

_SHA256 = re.compile(r"[0-9a-f]{64}")
MANIFEST_BYTES = 8 << 20  # maximum size of a manifest; a list of RefinedWeb's 5,534 files would take 0.7 MB
_MOST_PAGES = 1 << 32  # most pages of a pool; limits the memory that a miner allocates for a validator's manifest
BUFFER_PAGES = (16, 1 << 13)  # the same in pages; a buffer may have twice as many
# The values that the fields of scheme 4 have in a manifest of slots
_EPOCH_FIELDS: Mapping[str, Any] = {
    "buffers": 0,
    "suits_slots": False,
    "further_rules": False,
    "begin": None,
    "loss": "all",
    "trained_on_held_out": False,
    "longest": 0,
}
_RULE_FIELDS = ("split", "free_header", "all_row_groups", "further_rules", "suits_slots")  # in the bytes of version 2
_OPTIONAL_FIELDS = ("trained_on_held_out", "longest")  # in the bytes only if they are set
BOUNDS = {
    "version": (1, VERSION),
    "scheme": (SLOTS, PROTECTED_SITES),
    "seq_len": (1, 1 << 20),
    "longest": (0, 1 << 20),
    "seed": (0, (1 << 53) - 1),  # every JSON reader represents these integers exactly
    "max_slots": (1, 1 << 20),
    "max_pages": (1, 4096),  # the most that an order can list
    "span": (1, 1 << 20),
    "page_documents": (0, 1 << 32),
}


@dataclass(frozen=True)
class Manifest:
    """States which text a run uses and how miners share it. It is public; every order contains its digest.

    A slot is a miner's number in the run. Its pages stay the same for a span of rounds. Raises CorpusError for values
    out of bounds, and for a corpus with fewer pages than all slots together need in one span.
    """

    source: str
    files: tuple[SourceFile, ...]
    tokenizer: str | TokenizerRef  # `Tokenizer.name`
    seq_len: int  # tokens predicted per window
    seed: int
    max_slots: int  # maximum number of miners that can have different pages at the same time
    max_pages: int  # maximum number of pages that a slot has at a time
    span: int  # number of rounds for which a slot keeps its pages
    page_documents: int  # documents per page; 0 if it varies
    pools: Mapping[Pool, int]  # number of pages in each pool
    version: int = 1  # of the encoding; a manifest of slots always has 1
    scheme: int = SLOTS
    added_tokens: tuple[AddedToken, ...] = ()  # that the tokeniser has beside GPT-2's; not in the bytes of scheme 1
    template: ChatTemplate | None = None  # a model's, if it has rendered conversations; else not in the bytes
    split: str = ""  # with the next two, the rules by which the files were read; see `Reading`
    free_header: bool = False
    all_row_groups: bool = False
    # only in the bytes of scheme 4, where `max_pages` and `span` serve only `by_slots`
    buffers: int = 0  # shuffle buffers of an epoch
    suits_slots: bool = False  # whether the pages are large enough for slots, in which no sequence spans two
    further_rules: bool = False  # whether `DOCUMENTS` were divided by the further rules of spec/data.md
    begin: int | None = None  # the token that begins each document and sequence of plain text (BOS)
    loss: str = "all"  # which tokens of conversations are learnt: "assistant" or "all"
    # whether another split may have trained on these pools, so that no validation loss may be reported; in the bytes
    # only if it is true
    trained_on_held_out: bool = False
    longest: int = 0  # the most tokens predicted in a long sequence (`batch`); 0, and not in the bytes, without any

    def __post_init__(self) -> None:
        for name, (low, high) in BOUNDS.items():
            if not low <= getattr(self, name) <= high:
                raise CorpusError(f"manifest: {name} is {getattr(self, name)}, not in {low}..{high}")
        if not _has_fields_of_scheme(self):
            raise CorpusError(f"manifest: its fields are not those of scheme {self.scheme}")
        _check_files(self)
        _check_pools(self)
        _check_tokens(self)

    @property
    def slot_scheme(self) -> int:
        """The lowest of data schemes 1 to 3 that has these pages; 0 if they do not suit slots."""
        if self.shuffled and not self.suits_slots:
            return 0
        return version_1.lowest_scheme(
            self.source,
            own_tokenizer=self.own_tokenizer is not None,
            added_tokens=bool(self.added_tokens),
            further_rules=self.has_further_rules,
        )

    @property
    def has_further_rules(self) -> bool:
        """`further_rules`, which a manifest of slots states by its scheme."""
        return self.further_rules if self.shuffled else self.scheme == version_1.FURTHER_RULES

    @property
    def has_sites(self) -> bool:
        """Whether the run's miners each read data of their own."""
        return self.scheme in (SITES, PROTECTED_SITES)

    @property
    def is_protected(self) -> bool:
        """Whether the run's sites protect their rows by differential privacy."""
        return self.scheme == PROTECTED_SITES

    @property
    def packed(self) -> bool:
        """Whether the pages are packed conversations, with a loss mask and document boundaries."""
        return self.source == CONVERSATIONS

    @property
    def widest(self) -> int:
        """The most tokens that a model reads of one sequence."""
        return self.longest or self.seq_len

    @property
    def files_with_rules(self) -> list[SourceFile]:
        """The files as version 1 lists them. Hashes that runs have stored depend on this list."""
        return version_1.with_rules(
            self.files, split=self.split, free_header=self.free_header, all_row_groups=self.all_row_groups
        )

    @property
    def must_be_sent(self) -> bool:
        """Whether miners need the data from the validator: a model's chat template is a program that none runs."""
        return self.template is not None and not self.template.built_in

    @property
    def own_tokenizer(self) -> TokenizerRef | None:
        """The reference to the run's tokenizer.json; None if the tokeniser is GPT-2's."""
        return self.tokenizer if isinstance(self.tokenizer, TokenizerRef) else None

    @property
    def dtype(self) -> np.dtype[np.unsignedinteger[Any]]:
        """The type of the tokens of a page."""
        if self.packed:
            return MARKED
        return token_dtype(self.own_tokenizer.size if self.own_tokenizer else MOST_WITH_ADDED)

    @property
    def keeps_tail(self) -> bool:
        """Whether the tokens after a page's last whole window are used too, in a window that ends with the page."""
        return self.source == DOCUMENTS

    @property
    def shuffled(self) -> bool:
        """Whether sequences are given out in shuffled epochs; otherwise each slot walks its own pages."""
        return self.scheme >= EPOCHS

    def by_slots(self) -> "Manifest | None":
        """Return the manifest that gives minimal miners the same pages by slots; None if they cannot take part."""
        if not self.shuffled:
            return self
        return self._in_slots() if self.slot_scheme == SLOTS else None

    def _in_slots(self) -> "Manifest | None":
        if not self.slot_scheme or self.epoch_spans < 1:
            return None
        return replace(self, version=1, scheme=self.slot_scheme, **_EPOCH_FIELDS)

    @property
    def span_pages(self) -> int:
        """Number of pages that all slots together use in one span of rounds."""
        return self.max_slots * self.max_pages

    @cached_property
    def epoch_spans(self) -> int:
        """Number of spans in an epoch, at least 1. Each epoch shuffles the pages for training anew."""
        return self.pools[Pool.ASSIGN] // self.span_pages

    def to_bytes(self) -> bytes:
        """The manifest as canonical JSON: UTF-8, keys sorted, no white space, no numbers but integers."""
        return self._bytes

    def digest(self) -> Digest:
        """BLAKE3 hash of `to_bytes()`, in hex."""
        return self._digest

    def content_digest(self) -> Digest:
        """A digest that is the same in both versions of the encoding, as a seed must be."""
        return replace(self, version=1).digest()

    def text_digest(self) -> Digest:
        """A digest that ignores the version, and max_slots, max_pages and span, which may change during a run."""
        text = replace(self, version=1, max_slots=1, max_pages=1, span=1)
        if self.has_sites:  # whether a site has conversations or long ones may change too
            text = replace(text, template=None, longest=0)
        return (text._in_slots() or text).digest()

    @cached_property
    def _bytes(self) -> bytes:
        fields = {name: value for name, value in asdict(self).items() if name != "added_tokens" or self.scheme > 1}
        if self.version == 1:
            fields = {name: value for name, value in fields.items() if name not in _RULE_FIELDS}
            fields["files"] = self.files_with_rules
            if self.shuffled:
                fields[version_1.SLOT_SCHEME] = self.slot_scheme
        if not self.shuffled:
            fields = {name: value for name, value in fields.items() if name not in _EPOCH_FIELDS}
        fields = {name: value for name, value in fields.items() if value or name not in _OPTIONAL_FIELDS}
        if template := fields.pop("template"):
            fields["template"] = msgspec.to_builtins(template)
        text = json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=False)
        return text.encode("utf-8")

    @cached_property
    def _digest(self) -> Digest:
        return Digest(blake3.blake3(self._bytes).hexdigest())

    @classmethod
    def from_bytes(cls, raw: bytes) -> "Manifest":
        """Parse canonical JSON. Raises CorpusError for anything else."""
        try:
            manifest = decode_manifest(raw)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise CorpusError(f"manifest: invalid JSON or fields ({error})") from error
        if manifest.to_bytes() != raw:
            raise CorpusError("manifest: not in canonical form")
        return manifest


class _SlotScheme(msgspec.Struct):
    """The key of version 1 that is no field of a `Manifest`."""

    number: int = msgspec.field(default=0, name=version_1.SLOT_SCHEME)


def decode_manifest(raw: bytes) -> Manifest:
    """Parse a manifest of either version, which need not be canonical. Raises CorpusError and msgspec's errors."""
    manifest = msgspec.json.decode(raw, type=Manifest)  # alone, this would take the rules of version 1 for files
    if manifest.version > 1:
        return manifest
    slot_scheme = msgspec.json.decode(raw, type=_SlotScheme).number
    return replace(manifest, **version_1.fields_of(manifest.files, manifest.source, slot_scheme))


def read_manifest(run: Path) -> Manifest | None:
    """Return the manifest that a run directory has; None if it is lost or damaged.

    Without it, a text is read as for a new run, and the digests in config.json tell whether that makes a difference.
    """
    try:
        return decode_manifest((run / "manifest.json").read_bytes())
    except (OSError, ValueError, CorpusError):
        return None


def write_manifest(run: Path, manifest: Manifest) -> None:
    """Write the manifest into a run directory. Raises DiskFullError or RunDirectoryError."""
    write_durably(run / "manifest.json", msgspec.json.format(manifest.to_bytes(), indent=2) + b"\n")


def _has_fields_of_scheme(manifest: Manifest) -> bool:
    if manifest.split not in SPLITS:
        return False
    if not manifest.shuffled:
        if manifest.version > 1 or manifest.scheme != manifest.slot_scheme:
            return False
        if any(getattr(manifest, name) != value for name, value in _EPOCH_FIELDS.items()):
            return False
    if manifest.longest and not (manifest.longest > manifest.seq_len and (manifest.packed or manifest.has_sites)):
        return False
    if not manifest.slot_scheme:
        return True
    may_have_template = manifest.source == DOCUMENTS and manifest.slot_scheme == version_1.FURTHER_RULES
    return not manifest.packed and (may_have_template or not manifest.template)


def check_manifest(manifest: Manifest, source: PageSource, tokenizer: Tokenizer = GPT2_TOKENIZER) -> None:
    """Raise Refused(WRONG_MANIFEST), with the first difference, unless the manifest describes source and tokeniser."""
    if manifest.tokenizer != tokenizer.name:
        raise Refused(Reason.WRONG_MANIFEST, f"tokenizer: {manifest.tokenizer} in the manifest, {tokenizer.name} here")
    if found := difference(manifest, source):
        raise Refused(Reason.WRONG_MANIFEST, found)


def difference(manifest: Manifest, source: PageSource) -> str | None:
    """Describe the first fact in which a source differs from what the manifest describes; None if there is none."""
    theirs = _facts(manifest.source, manifest.page_documents, manifest.files, manifest.pools) | _rules(manifest)
    ours = _facts(source.name, source.page_documents, source.files(), source.pools) | _rules(reading_of(source))
    for fact in theirs | ours:
        there, here = theirs.get(fact, "missing"), ours.get(fact, "missing")
        if there != here:
            return f"{fact}: {there} in the manifest, {here} here"
    return None


def has_same_held_out(manifest: Manifest, source: PageSource) -> bool:
    """Whether a source holds out what the manifest describes; the data for training may differ."""
    if manifest.source not in (DOCUMENTS, CONVERSATIONS):  # any change of the files may move the held-out pages
        return difference(manifest, source) is None
    return {file for file in manifest.files if file.size and file.path != Pool.ASSIGN.value} <= {*source.files()}


def _facts(source: str, page_documents: int, files: Iterable[SourceFile], pools: Mapping[Pool, int]) -> dict[str, str]:
    """Describe, for error messages, the values that must agree between a manifest and a source."""
    entry = "text of the pool" if source == DOCUMENTS else "file"
    return {
        "source": source,
        "documents per page": str(page_documents),
        **{f"{entry} {file.path}": f"{file.size} bytes with sha256 {file.sha256}" for file in files},
        **{f"{pool} pool": f"{pages} pages" for pool, pages in pools.items()},
    }


def _rules(reading: Manifest | Reading) -> dict[str, str]:
    """Do as `_facts` for the rules of reading."""
    return {
        "split": reading.split or "usual",
        "header of a table": "free" if reading.free_header else "plain",
        "row groups": "all" if reading.all_row_groups else "as assumed",
    }


def _check_files(manifest: Manifest) -> None:
    named = [manifest.tokenizer] if isinstance(manifest.tokenizer, str) else []
    if not all(_SHA256.fullmatch(text) for text in (*named, *(file.sha256 for file in manifest.files))):
        raise CorpusError("manifest: a sha256 is not 64 lower-case hex characters")
    paths = [file.path for file in manifest.files]
    if paths != sorted(set(paths)) or any(file.size < 0 for file in manifest.files):
        raise CorpusError("manifest: files are not in path order, or one is repeated or has a negative size")


def _check_tokens(manifest: Manifest) -> None:
    added, end, most = manifest.added_tokens, GPT2_TOKENIZER.end_of_text, MOST_WITH_ADDED
    size = manifest.own_tokenizer.size if manifest.own_tokenizer else most
    if manifest.begin is not None and not 0 <= manifest.begin < size:
        raise CorpusError(f"manifest: the tokeniser has no token {manifest.begin} to begin a text")
    if added and manifest.own_tokenizer:
        raise CorpusError("manifest: only GPT-2's tokeniser has added tokens beside it")
    if not all(0 <= token.id < most and token.id != end and token.content for token in added):
        raise CorpusError(f"manifest: an added token is empty, is the end of text, or has no id below {most}")


def _check_pools(manifest: Manifest) -> None:
    pools = manifest.pools
    if set(pools) != set(Pool):
        raise CorpusError(f"manifest: pools are {', '.join(sorted(pools))}, not {', '.join(Pool)}")
    for pool, pages in pools.items():
        if not 1 <= pages <= _MOST_PAGES:
            raise CorpusError(f"manifest: the {pool} pool has {pages} pages, not 1 to {_MOST_PAGES}")
    if manifest.shuffled:
        if not manifest.buffers <= pools[Pool.ASSIGN] <= manifest.buffers * 2 * BUFFER_PAGES[1]:
            raise CorpusError(f"manifest: {pools[Pool.ASSIGN]} pages do not suit {manifest.buffers} shuffle buffers")
    elif manifest.epoch_spans < 1:
        raise CorpusError(
            f"corpus too small: {pools[Pool.ASSIGN]} shards for {manifest.max_slots} slots of {manifest.max_pages}; "
            f"take more text or lower --data.max_slots to {max(1, pools[Pool.ASSIGN] // manifest.max_pages)}"
        )
