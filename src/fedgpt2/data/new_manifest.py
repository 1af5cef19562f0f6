"""Choose the values of a run's manifest: its data scheme, its shuffle buffers, and the pages of a slot."""

import logging
from typing import Any

from fedgpt2.config import Data
from fedgpt2.data.manifest import (
    BOUNDS,
    BUFFER_PAGES,
    EPOCHS,
    MANIFEST_BYTES,
    VERSION,
    Manifest,
    difference,
)
from fedgpt2.data.manifest_version_1 import lowest_scheme
from fedgpt2.data.page_source import (
    CONVERSATIONS,
    DOCUMENTS,
    PageSource,
    Pool,
    has_row_groups,
    usual_page_tokens,
)
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.reading_rules import reading_of
from fedgpt2.errors import CorpusError
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.setting_fields import Auto
from fedgpt2.types import AddedToken

_LOGGER = logging.getLogger(__name__)

_PAGES = 8  # least pages of a slot, if the text has enough
_PLANNED_PAGES = 32  # the same if orders vary in size: a small order then uses much of the few pages that it fetches
_BUFFER_TOKENS = (1 << 23, 1 << 25)  # of a shuffle buffer: usually, and at most if its pages are large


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
    suits_slots: bool = True,
    begin: int | None = None,
    loss: str = "all",
) -> Manifest:
    """Make the manifest of a run. If there is little text, a miner gets fewer pages than `--data.max_pages`.

    `source`, `config`: the data set, and its settings.
    `seq_len`: the tokens of a sequence.
    `seed`: decides the order of the data.
    `windows`: the sequences of the largest order; 0: `config.windows`.
    `tokenizer`: the run's.
    `page_tokens`: the usual tokens of a page; 0: `usual_page_tokens`.
    `begun`: the manifest of a resumed run.
    `shuffled`: True for scheme 4, which every run has; False for the slots of minimal miners.
    `suits_slots`: whether every page holds a sequence; if not, the manifest has scheme 4 in any case.
    `begin`, `loss`: the fields of these names, for scheme 4.

    Raises CorpusError if there are too many files or, before scheme 4, fewer pages than slots.
    """
    pages = source.pools[Pool.ASSIGN]
    windows = windows or config.windows or 1
    page_tokens = page_tokens or usual_page_tokens(source)
    max_pages = _slot_pages(config, pages, page_tokens, windows * seq_len)

    reading = reading_of(source)
    same = begun if begun and difference(begun, source) is None else None  # the pages may come from another format
    further_rules = source.name == DOCUMENTS and (same.has_further_rules if same else reading.further_rules)
    slot_scheme = lowest_scheme(
        source.name,
        own_tokenizer=isinstance(tokenizer.name, TokenizerRef),
        added_tokens=bool(tokenizer.added),
        further_rules=further_rules,
    )
    suits_slots = suits_slots and source.name != CONVERSATIONS
    epochs: dict[str, Any] = {}
    if shuffled or not suits_slots:
        epochs = {
            "buffers": same.buffers if same and same.shuffled else _buffers(pages, page_tokens),
            "version": same.version if same else VERSION,  # a stored run keeps its bytes
            "suits_slots": suits_slots,
            "further_rules": further_rules,
            "begin": begun.begin if begun else begin,
            "loss": loss,
            "trained_on_held_out": bool(begun and begun.trained_on_held_out),
            "longest": source.longest if isinstance(source, PreparedSource) else 0,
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
        scheme=EPOCHS if epochs else slot_scheme,
        added_tokens=tokenizer.added,
        template=reading.template,
        split=reading.split,
        free_header=reading.free_header,
        all_row_groups=reading.all_row_groups,
        **epochs,
    )
    if len(manifest.to_bytes()) > MANIFEST_BYTES:
        raise CorpusError(f"{len(manifest.files):,} files are too many to list them for miners; join them into fewer")
    return manifest


def _buffers(pages: int, page_tokens: int) -> int:
    """Return the number of shuffle buffers. Larger ones mix better, but more must be read before the first step."""
    usual, most = (tokens // max(1, page_tokens) for tokens in _BUFFER_TOKENS)
    least = max(2, min(BUFFER_PAGES[0], most))
    return max(1, pages // min(max(least, usual), BUFFER_PAGES[1]))


def _slot_pages(config: Data, pages: int, page_tokens: int, order_tokens: int) -> int:
    """Return the pages that a slot has at a time: enough for `order_tokens`, within its share of all `pages`."""
    wanted = config.max_pages or _needed_pages(page_tokens, config, order_tokens)
    max_pages = max(1, min(int(wanted), pages // config.max_slots))
    if max_pages < config.max_pages and not isinstance(config.max_pages, Auto):
        _LOGGER.warning(
            "small data set: %d shards for %d slots (--data.max_slots), so a miner gets at most %d at a time",
            pages,
            config.max_slots,
            max_pages,
        )
    return max_pages


def _needed_pages(page_tokens: int, config: Data, tokens: int) -> int:
    """Return the pages that a slot needs for orders of `tokens` tokens, with a third more for pages below average."""
    needed = -(-4 * tokens * (config.span or 1) // (3 * page_tokens))
    return min(max(needed, _PAGES if config.windows else _PLANNED_PAGES), BOUNDS["max_pages"][1])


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
    return min(max(1, windows // order), 4 if source.name == DOCUMENTS else BOUNDS["span"][1])


_MOST_SOUGHT = 16  # added tokens; to search a large text for more takes too long


def occurring_tokens(source: PageSource, added: tuple[AddedToken, ...]) -> tuple[AddedToken, ...]:
    """Return a model's `added` tokens; but none if the text is known to have none, as with a token for padding.

    The run can then keep scheme 1. Raises CorpusError if the text cannot be read.
    """
    if not added or len(added) > _MOST_SOUGHT or has_row_groups(source.name):
        return added
    texts = (text for pool in Pool for page in range(source.pools[pool]) for text in source.documents(pool, page))
    return added if any(token.content in text for text in texts for token in added) else ()
