"""Pages, the units in which text is fetched, and the manifest, which states the text of a run and how it is divided.

The validator's orders name pages by number. With the same manifest, a number means the same tokens to validator and
miner. docs/data-scheme.md defines pages and manifest.
"""

import json
import logging
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import blake3
import msgspec
import numpy as np

from fedgpt2.batch import MARKED
from fedgpt2.config import Data
from fedgpt2.data.reading import NO_SPLIT, REVISED, reading_of
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.base import Tokenizer, token_dtype
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER, MOST_WITH_ADDED
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.settings import Auto
from fedgpt2.types import AddedToken, Digest

__all__ = [
    "CONVERSATIONS",
    "DOCUMENTS",
    "EPOCHS",
    "MANIFEST_BYTES",
    "NEWEST",
    "SCHEMES",
    "Manifest",
    "PageSource",
    "Pool",
    "SourceFile",
    "build_manifest",
    "check_manifest",
    "check_page",
    "difference",
    "has_row_groups",
    "page_number",
    "pool_of",
    "pool_sizes",
    "read_manifest",
    "split_of",
    "usual_page_tokens",
]


_LOGGER = logging.getLogger(__name__)


class Pool(StrEnum):
    """The use of a page; every page is in exactly one pool."""

    ASSIGN = "assign"  # training by miners
    SCORE = "score"  # ranking of miners, and test of each optimizer step (loss gate); its windows are drawn secretly
    REPORT = "report"  # validation loss (val_loss), which decides no pay


class SourceFile(NamedTuple):
    """A file of a corpus, as the manifest lists it."""

    path: str  # relative, with forward slashes: the same on every machine
    size: int  # bytes
    sha256: str  # 64 lower-case hex characters


class PageSource(Protocol):
    """A corpus divided into pages, each a list of documents."""

    @property
    def name(self) -> str:
        """Kind of source, such as "text"; the manifest states it."""
        ...

    @property
    def page_documents(self) -> int:
        """Number of documents per page; 0 if it varies."""
        ...

    @property
    def page_tokens(self) -> int:
        """Approximate number of tokens per page if `page_documents` is 0; otherwise 0."""
        ...

    @property
    def pools(self) -> Mapping[Pool, int]:
        """Number of pages in each pool; each pool's pages are numbered from 0."""
        ...

    @property
    def attribution(self) -> str:
        """The line that the licence of the text requires programs to print; may be empty."""
        ...

    @property
    def store(self) -> Store | None:
        """Disk cache for tokenised pages; None if tokenising again is faster."""
        ...

    def files(self) -> list[SourceFile]:
        """The files as the manifest lists them, in path order."""
        ...

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Read the documents of a page, in order. Raises CorpusError if it does not exist or cannot be read.

        In a source named `DOCUMENTS`, the first is the rest of a document that began in an earlier page, or empty.
        """
        ...


def check_page(source: PageSource, pool: Pool, page: int) -> None:
    """Raise CorpusError unless the source has the page."""
    if not 0 <= page < source.pools[pool]:
        raise CorpusError(f"{source.name}: no shard {page} in the {pool} pool of {source.pools[pool]} shards")


def split_of(files: Iterable[SourceFile]) -> str:
    """Return `Manifest.split` for the files of a source."""
    return next((file.path for file in files if file.path in (REVISED, NO_SPLIT) and not file.size), "")


def pool_of(number: int) -> Pool:
    """Return the pool of page `number`, counted from 0: of every 20 pages, the 10th and 20th are held out."""
    return {9: Pool.SCORE, 19: Pool.REPORT}.get(number % 20, Pool.ASSIGN)


def pool_sizes(pages: int) -> Mapping[Pool, int]:
    """Return the number of pages in each pool, for a corpus of `pages` pages that `pool_of` divides into pools."""
    score, report = (pages + 10) // 20, pages // 20
    return {Pool.ASSIGN: pages - score - report, Pool.SCORE: score, Pool.REPORT: report}


def page_number(pool: Pool, page: int) -> int:
    """Convert a page's number in `pool` to its number in the corpus, for a corpus that `pool_of` divides into pools."""
    if pool is Pool.ASSIGN:
        group, place = divmod(page, 18)
        return 20 * group + place + (place >= 9)
    return 20 * page + (9 if pool is Pool.SCORE else 19)


VERSION = 1  # version of the manifest's fields
SCHEMES = (1, 2, 3, 4)  # versions of the rules in docs/data-scheme.md: documents, pages, tokens, assignment, windows
NEWEST = 3  # the scheme of other tokenisers than GPT-2's, and of files from which schemes 1 and 2 read other documents
EPOCHS = 4  # the scheme of new runs: shuffled epochs over the pages of an earlier scheme, or over packed conversations
CONVERSATIONS = "conversations"  # name of the source whose pages are whole sequences with marks (`Batch.marked`)
DOCUMENTS = "documents"  # name of the source whose pools are streams of documents; scheme 1 lacks it

_SHA256 = re.compile(r"[0-9a-f]{64}")
_DOCUMENT_TOKENS = 550  # in a document of about 2.5 KB
_PAGES = 8  # least pages of a slot, if the text has enough
_PLANNED_PAGES = 32  # the same if orders vary in size: a small order then uses much of the few pages that it fetches
MANIFEST_BYTES = 8 << 20  # maximum size of a manifest; a list of RefinedWeb's 5,534 files would take 0.7 MB
_MOST_PAGES = 1 << 32  # most pages of a pool; limits the memory that a miner allocates for a validator's manifest
_BUFFER_TOKENS = (1 << 23, 1 << 25)  # of a shuffle buffer: usually, and at most if its pages are large
_BUFFER_PAGES = (16, 1 << 13)  # the same in pages; a buffer may have twice as many
_EPOCH_FIELDS: Mapping[str, Any] = {"buffers": 0, "released_scheme": 0, "begin": None, "loss": "all"}  # before scheme 4
_BOUNDS = {
    "version": (VERSION, VERSION),
    "scheme": (min(SCHEMES), max(SCHEMES)),
    "seq_len": (1, 1 << 20),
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
    version: int = VERSION
    scheme: int = 1  # the lowest that has what the run needs, so that the most miners can take part
    added_tokens: tuple[AddedToken, ...] = ()  # that the tokeniser has beside GPT-2's; not in the bytes of scheme 1
    template: ChatTemplate | None = None  # a model's, if it has rendered conversations; else not in the bytes
    # only in the bytes of scheme 4, where `max_pages` and `span` serve only `released`
    buffers: int = 0  # shuffle buffers of an epoch
    released_scheme: int = 0  # the earlier scheme that has the same pages; 0: there is none
    begin: int | None = None  # the token that begins each document and sequence of plain text (BOS)
    loss: str = "all"  # which tokens of conversations are learnt: "assistant" or "all"

    def __post_init__(self) -> None:
        for name, (low, high) in _BOUNDS.items():
            if not low <= getattr(self, name) <= high:
                raise CorpusError(f"manifest: {name} is {getattr(self, name)}, not in {low}..{high}")
        if not _has_fields_of_scheme(self):
            raise CorpusError(f"manifest: its fields are not those of scheme {self.scheme}")
        _check_files(self)
        _check_pools(self)
        _check_tokens(self)

    @property
    def shuffled(self) -> bool:
        """Whether sequences are given out in shuffled epochs; otherwise each slot walks its own pages."""
        return self.scheme == EPOCHS

    @property
    def packed(self) -> bool:
        """Whether the pages are packed conversations, with a loss mask and document boundaries."""
        return self.source == CONVERSATIONS

    @property
    def split(self) -> str:
        """`REVISED` or `NO_SPLIT` if version 0.3 would divide the same files otherwise; else empty."""
        return split_of(self.files)

    @property
    def must_be_sent(self) -> bool:
        """Whether miners need the data from the validator: a model's chat template is a program that none runs."""
        return self.template is not None and not self.template.built_in

    def released(self) -> "Manifest | None":
        """Return the manifest of the same pages for peers that lack scheme 4; None if they cannot take part."""
        if not self.shuffled:
            return self
        if not self.released_scheme or self.epoch_spans < 1:
            return None
        return replace(self, scheme=self.released_scheme, **_EPOCH_FIELDS)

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
    def span_pages(self) -> int:
        """Number of pages that all slots together use in one span of rounds."""
        return self.max_slots * self.max_pages

    @cached_property
    def block_pages(self) -> int:
        """Number of neighbouring pages that are always assigned to the same slot.

        More than 1 only if pages are row groups of parquet files: neighbours share a footer, which is fetched once.
        """
        return self.max_pages if self.page_documents == 0 and self.source != DOCUMENTS else 1

    @cached_property
    def epoch_blocks(self) -> int:
        """Number of whole blocks of neighbouring pages for training; an epoch shuffles them."""
        return self.pools[Pool.ASSIGN] // self.block_pages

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

    def text_digest(self) -> Digest:
        """The digest with 1 for max_slots, max_pages and span, which may change during a run."""
        text = replace(self, max_slots=1, max_pages=1, span=1)
        return (text.released() or text).digest()  # a released follower that takes over goes on with the same run

    @cached_property
    def _bytes(self) -> bytes:
        fields = {name: value for name, value in asdict(self).items() if name != "added_tokens" or self.scheme > 1}
        if not self.shuffled:
            fields = {name: value for name, value in fields.items() if name not in _EPOCH_FIELDS}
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
            manifest = msgspec.json.decode(raw, type=cls)
        except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
            raise CorpusError(f"manifest: invalid JSON or fields ({error})") from error
        if manifest.to_bytes() != raw:
            raise CorpusError("manifest: not in canonical form")
        return manifest


def read_manifest(run: Path) -> Manifest | None:
    """Return the manifest that a run directory has; None if it is lost or damaged.

    Without it, a text is read as for a new run, and the digests in config.json tell whether that makes a difference.
    """
    try:
        return msgspec.json.decode((run / "manifest.json").read_bytes(), type=Manifest)
    except (OSError, ValueError, CorpusError):
        return None


def build_manifest(
    source: PageSource,
    config: Data,
    seq_len: int,
    seed: int,
    windows: int = 0,
    tokenizer: Tokenizer = GPT2_TOKENIZER,
    page_tokens: int = 0,
    begun: Manifest | None = None,
    *,
    shuffled: bool = False,
    released: bool = True,
    begin: int | None = None,
    loss: str = "all",
) -> Manifest:
    """Make the manifest of a run. If there is little text, a miner gets fewer pages than `--data.max_pages`.

    `windows`: those of the largest order; 0: `config.windows`. `page_tokens`: the usual tokens of a page; 0:
    `usual_page_tokens`. `begun`: the manifest of a resumed run, which keeps its scheme. `shuffled`: whether another run
    has scheme 4, with `begin` and `loss`; it always has if no `released` scheme reads these pages.
    Raises CorpusError if there are too many files or, before scheme 4, fewer pages than slots.
    """
    pages, windows = source.pools[Pool.ASSIGN], windows or config.windows or 1
    page_tokens = page_tokens or usual_page_tokens(source)
    wanted = config.max_pages or _needed_pages(page_tokens, config, windows * seq_len)
    max_pages = max(1, min(int(wanted), pages // config.max_slots))
    if max_pages < config.max_pages and not isinstance(config.max_pages, Auto):
        _LOGGER.warning(
            "small data set: %d shards for %d slots (--data.max_slots), so a miner gets at most %d at a time",
            pages,
            config.max_slots,
            max_pages,
        )
    reading = reading_of(source)
    new_rules = bool(reading.template) or (
        NEWEST in (begun.scheme, begun.released_scheme) if begun else reading.new_rules
    )
    scheme = _scheme(source.name, tokenizer.name, tokenizer.added, new_rules=new_rules)
    released = released and source.name != CONVERSATIONS
    epochs: dict[str, Any] = {}
    if not released or (begun.shuffled if begun else shuffled):
        epochs = {
            "buffers": min(begun.buffers, pages) if begun and begun.shuffled else _buffers(pages, page_tokens),
            "released_scheme": scheme if released else 0,
            "begin": begun.begin if begun else begin,
            "loss": loss,
        }
    manifest = Manifest(
        source=source.name,
        files=tuple(source.files()),
        tokenizer=tokenizer.name,
        seq_len=seq_len,
        seed=seed,
        max_slots=config.max_slots,
        max_pages=max_pages,
        span=config.span or _default_span(source, page_tokens, config, windows, seq_len, max_pages),
        page_documents=source.page_documents,
        pools=dict(source.pools),
        scheme=EPOCHS if epochs else scheme,
        added_tokens=tokenizer.added,
        template=reading.template,
        **epochs,
    )
    if len(manifest.to_bytes()) > MANIFEST_BYTES:
        raise CorpusError(f"{len(manifest.files):,} files are too many to list them for miners; join them into fewer")
    return manifest


def _scheme(source: str, tokenizer: str | TokenizerRef, added: tuple[AddedToken, ...], *, new_rules: bool) -> int:
    if isinstance(tokenizer, TokenizerRef) or (new_rules and source == DOCUMENTS):
        return NEWEST
    return 2 if source == DOCUMENTS or added else 1


def _has_fields_of_scheme(manifest: Manifest) -> bool:
    scheme = manifest.released_scheme if manifest.shuffled else manifest.scheme
    if not manifest.shuffled and any(getattr(manifest, name) != value for name, value in _EPOCH_FIELDS.items()):
        return False
    if not scheme:
        return True
    if manifest.packed or (manifest.template and (manifest.source, scheme) != (DOCUMENTS, NEWEST)):
        return False
    return scheme == _scheme(manifest.source, manifest.tokenizer, manifest.added_tokens, new_rules=scheme == NEWEST)


def _buffers(pages: int, page_tokens: int) -> int:
    """Return the number of shuffle buffers. Larger ones mix better, but more must be read before the first step."""
    usual, most = (tokens // max(1, page_tokens) for tokens in _BUFFER_TOKENS)
    least = max(2, min(_BUFFER_PAGES[0], most))
    return max(1, pages // min(max(least, usual), _BUFFER_PAGES[1]))


def has_row_groups(source: str) -> bool:
    """Whether the pages of the source with this name are row groups, which are large and may be on the hub."""
    return source == "refinedweb" or source.startswith("parquet:")


def _needed_pages(page_tokens: int, config: Data, tokens: int) -> int:
    """Return the pages that a slot needs for orders of `tokens` tokens, with a third more for pages below average."""
    needed = -(-4 * tokens * (config.span or 1) // (3 * page_tokens))
    return min(max(needed, _PAGES if config.windows else _PLANNED_PAGES), _BOUNDS["max_pages"][1])


def _default_span(source: PageSource, page_tokens: int, config: Data, order: int, seq_len: int, max_pages: int) -> int:
    """Return the number of rounds for which a slot (miner) keeps its pages; `order`: windows of the largest order.

    It is the number of rounds for which three quarters of a slot's pages would suffice if all had average size. So a
    miner trains on most of the text that it fetches, an order mixes many pages, and the last quarter is a reserve for
    pages below average size. With a fixed number of windows and pages of a few documents, it is 4, or less if the text
    is small, or if a round needs more windows than a fourth of the pages have. Pages of `DOCUMENTS` are small and
    cost little to read, so they too last at most 4 rounds.
    """
    if source.page_tokens == 0 and config.windows:
        windows = max_pages * page_tokens // seq_len
        return max(1, min(4, 4 * max_pages // (config.max_pages or _PAGES), windows // order))
    windows = page_tokens * max(1, max_pages * 3 // 4) // seq_len
    return min(max(1, windows // order), 4 if source.name == DOCUMENTS else _BOUNDS["span"][1])


def usual_page_tokens(source: PageSource) -> int:
    """Estimate GPT-2's tokens of a page without reading one."""
    return source.page_tokens or source.page_documents * _DOCUMENT_TOKENS


def check_manifest(manifest: Manifest, source: PageSource, tokenizer: Tokenizer = GPT2_TOKENIZER) -> None:
    """Raise Refused(WRONG_MANIFEST), with the first difference, unless the manifest describes source and tokeniser."""
    if manifest.tokenizer != tokenizer.name:
        raise Refused(Reason.WRONG_MANIFEST, f"tokenizer: {manifest.tokenizer} in the manifest, {tokenizer.name} here")
    if found := difference(manifest, source):
        raise Refused(Reason.WRONG_MANIFEST, found)


def difference(manifest: Manifest, source: PageSource) -> str | None:
    """Describe the first fact in which a source differs from what the manifest describes; None if there is none."""
    theirs = _facts(manifest.source, manifest.page_documents, manifest.files, manifest.pools)
    ours = _facts(source.name, source.page_documents, source.files(), source.pools)
    for fact in theirs | ours:
        there, here = theirs.get(fact, "missing"), ours.get(fact, "missing")
        if there != here:
            return f"{fact}: {there} in the manifest, {here} here"
    return None


def _facts(source: str, page_documents: int, files: Iterable[SourceFile], pools: Mapping[Pool, int]) -> dict[str, str]:
    """Describe, for error messages, the values that must agree between a manifest and a source."""
    entry = "text of the pool" if source == DOCUMENTS else "file"
    return {
        "source": source,
        "documents per page": str(page_documents),
        **{f"{entry} {file.path}": f"{file.size} bytes with sha256 {file.sha256}" for file in files},
        **{f"{pool} pool": f"{pages} pages" for pool, pages in pools.items()},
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
        if not manifest.buffers <= pools[Pool.ASSIGN] <= manifest.buffers * 2 * _BUFFER_PAGES[1]:
            raise CorpusError(f"manifest: {pools[Pool.ASSIGN]} pages do not suit {manifest.buffers} shuffle buffers")
    elif manifest.epoch_spans < 1:
        raise CorpusError(
            f"corpus too small: {pools[Pool.ASSIGN]} shards for {manifest.max_slots} slots of {manifest.max_pages}; "
            f"take more text or lower --data.max_slots to {max(1, pools[Pool.ASSIGN] // manifest.max_pages)}"
        )
