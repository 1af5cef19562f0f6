"""Pages (shards), the units in which a data set is fetched, and the three pools into which they are divided.

docs/data-scheme.md defines both.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import NamedTuple, Protocol

from fedgpt2.data.disk_cache import Store
from fedgpt2.errors import CorpusError

CONVERSATIONS = "conversations"  # name of the source whose pages are whole sequences with marks (`Batch.marked`)
DOCUMENTS = "documents"  # name of the source whose pools are streams of documents; scheme 1 lacks it
PAGE_DOCUMENTS = 8  # of running text in scheme 1
LEAST_DOCUMENTS = 160  # of such a text, for a page in each pool
_DOCUMENT_TOKENS = 550  # in a document of about 2.5 KB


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


def has_row_groups(source: str) -> bool:
    """Whether the pages of the source with this name are row groups, which are large and may be on the hub."""
    return source == "refinedweb" or source.startswith("parquet:")


def usual_page_tokens(source: PageSource) -> int:
    """Estimate GPT-2's tokens of a page without reading one."""
    return source.page_tokens or source.page_documents * _DOCUMENT_TOKENS
