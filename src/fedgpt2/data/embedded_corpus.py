"""The embedded corpus: the State of the Union addresses (speeches), 1790-2021 (10.8 MB, 2.1 million tokens).

The speeches are numbered in order of year. `pool_of` decides by this number whether a speech is used for training or
held out. scripts/build_corpus.py makes the file with the speeches.
"""

import hashlib
import lzma
from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from importlib.resources import files

from fedgpt2.data.disk_cache import Store
from fedgpt2.data.page_source import Pool, SourceFile, check_page, pool_of
from fedgpt2.data.reading_report import LAST, Account
from fedgpt2.errors import CorpusError

SAMPLE_FILE = SourceFile("sotu.txt", 10_766_592, "df284feca0a0009a6fb753aaf0197dcd7dced331391fa3cc8003a8e14bbbea92")


@dataclass(frozen=True)
class SampleSource:
    """The embedded corpus in pages of 8 documents. Each purpose (`Pool`), such as training, has its own pages.

    Documents left over are not used.
    """

    texts: Mapping[Pool, tuple[str, ...]]  # documents of each pool
    name: str = "sample"
    page_documents: int = 8
    page_tokens: int = 0
    attribution: str = ""
    store: Store | None = None  # no disk cache: tokenising again is faster than reading one

    @classmethod
    @cache
    def load(cls) -> "SampleSource":
        """Read the embedded file; the first call takes about 0.2 s. Raises CorpusError if it is damaged."""
        texts: dict[Pool, list[str]] = {pool: [] for pool in Pool}
        for number, address in enumerate(_read().removeprefix("# ").split("\n# ")):
            texts[pool_of(number)] += address.rstrip("\n").split("\n")[1:]  # the first line is year and speaker
        return cls({pool: tuple(documents) for pool, documents in texts.items()})

    @property
    def pools(self) -> Mapping[Pool, int]:
        """Number of pages for each purpose (`Pool`), such as training."""
        return {pool: len(documents) // self.page_documents for pool, documents in self.texts.items()}

    def files(self) -> list[SourceFile]:
        """The file with the speeches; size and SHA-256 are those of the uncompressed text."""
        return [SAMPLE_FILE]

    def account(self) -> Account:
        """Count the documents by their use."""
        used = {pool: pages * self.page_documents for pool, pages in self.pools.items()}
        last = sum(map(len, self.texts.values())) - sum(used.values())
        return Account(trained=used[Pool.ASSIGN], held_out=used[Pool.SCORE] + used[Pool.REPORT], left_out={LAST: last})

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Return the documents of a page. Raises CorpusError if there is no such page."""
        check_page(self, pool, page)
        return list(self.texts[pool][page * self.page_documents : (page + 1) * self.page_documents])


def _read() -> str:
    asset = files("fedgpt2.data") / "assets" / "sotu.xz"
    try:
        raw = lzma.decompress(asset.read_bytes())
    except (OSError, EOFError, lzma.LZMAError) as error:
        raise CorpusError(f"{asset}: cannot be read ({error}); install fedgpt2 again") from error
    if hashlib.sha256(raw).hexdigest() != SAMPLE_FILE.sha256:
        raise CorpusError(f"{asset}: is damaged; install fedgpt2 again")
    return raw.decode("utf-8")
