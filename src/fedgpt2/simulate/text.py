"""Open the text of a simulation. The embedded corpus gets pages that suit the number of miners."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial

from fedgpt2.config import Data, ValidatorConfig
from fedgpt2.config.conditions import SCALE
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.pages import PageSource, Pool
from fedgpt2.data.sample import DealtSample, SampleSource
from fedgpt2.data.sources import divide, open_source
from fedgpt2.data.tokens import window_count
from fedgpt2.plan.schedule import most_windows
from fedgpt2.validator.run.chat_template import run_template
from fedgpt2.validator.run.directory import begun_manifest
from fedgpt2.validator.run.tokenizer import run_tokenizer

__all__ = ["open_text"]

_FEWEST_PAGES = 4  # of the embedded corpus in a dealt share; with fewer, the shares differ too much in length


def open_text(settings: ValidatorConfig) -> Corpus:
    """Open the text for resolved settings. Blocking. Raises as `open_source`, `run_tokenizer` and `divide` do."""
    data, begun = settings.data, begun_manifest(settings)
    source = open_source(data, begun, template=run_template(settings))
    divided = partial(
        divide,
        seq_len=settings.model.shape.window,
        seed=settings.run.seed,
        windows=most_windows(settings),
        tokenizer=run_tokenizer(settings, source),
        eval_windows=settings.run.eval_windows,
        begun=begun,
    )
    if begun and isinstance(source, DealtSample):
        return divided(source, replace(data, max_pages=data.max_pages or begun.max_pages, span=data.span or begun.span))
    if not begun and isinstance(source, SampleSource) and _can_deal(settings, source):
        order = data.windows or -(-most_windows(settings) // data.max_slots)
        return _one_pass(partial(divided, DealtSample(source, data.max_slots)), data, order)
    return divided(_enough_pages(source, data.max_slots * (data.max_pages or Data().max_pages)), data)


def _can_deal(settings: ValidatorConfig, source: SampleSource) -> bool:
    """Whether this is the scale model, which needs nearly all of the text, and the user has left the pages open."""
    data = settings.data
    enough = _FEWEST_PAGES * data.max_slots <= source.pools[Pool.ASSIGN]
    return SCALE.holds(settings) and enough and not data.max_pages and not data.span


def _one_pass(divided: Callable[[Data], Corpus], data: Data, order: int) -> Corpus:
    """Let each slot keep one page for as many rounds as the shortest page has `order` windows for."""
    counted = divided(replace(data, max_pages=1, span=1))
    pages = (counted.tokens(Pool.ASSIGN, page) for page in range(data.max_slots))
    windows = min(window_count(tokens, counted.manifest.seq_len) for tokens in pages)
    return divided(replace(data, max_pages=1, span=max(1, windows // order)))


def _enough_pages(source: PageSource, pages: int) -> PageSource:
    """Return the source; if the embedded corpus has fewer than `pages` pages, return it with smaller pages."""
    while isinstance(source, SampleSource) and source.pools[Pool.ASSIGN] < pages and source.page_documents > 1:
        source = replace(source, page_documents=source.page_documents // 2)
    return source
