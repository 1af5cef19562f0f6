"""Open the text of a simulation. A stored one keeps the pages that suited its number of miners."""

from dataclasses import replace
from functools import partial

from fedgpt2.config import Data, Gradient, ValidatorConfig
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.sample import DealtSample, SampleSource
from fedgpt2.data.sources import divide, open_source
from fedgpt2.event_loop import off_loop
from fedgpt2.training.gradient.registry import takes_masks
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.run.chat_template import run_template
from fedgpt2.validator.run.directory import begun_manifest
from fedgpt2.validator.run.epochs import shuffles
from fedgpt2.validator.run.length import longest_sequence
from fedgpt2.validator.run.masks import NamedPeer
from fedgpt2.validator.run.tokenizer import run_tokenizer

__all__ = ["limited_miners", "open_text"]


def open_text(settings: ValidatorConfig, *, masks: bool = True, revised: bool = True) -> Corpus:
    """Open the text for resolved settings. Blocking. Raises as `open_source`, `run_tokenizer` and `divide` do."""
    data, begun = settings.data, begun_manifest(settings)
    shuffled = begun.shuffled if begun else shuffles(settings)
    template = run_template(settings, masks=masks)
    source = open_source(data, begun, template=template, whole=masks and shuffled, revised=revised)
    divided = partial(
        divide,
        seq_len=settings.model.shape.window,
        seed=settings.run.seed,
        windows=max_order_windows(settings),
        tokenizer=run_tokenizer(settings, source),
        eval_windows=settings.run.eval_windows,
        begun=begun,
        shuffled=shuffled,
        longest=longest_sequence(settings),
    )
    if begun and isinstance(source, DealtSample):
        return divided(source, replace(data, max_pages=data.max_pages or begun.max_pages, span=data.span or begun.span))
    if shuffled:
        return divided(source, data)
    return divided(_enough_pages(source, data.max_slots * (data.max_pages or Data().max_pages)), data)


async def limited_miners(gradient: Gradient) -> list[NamedPeer]:
    """Return one peer that stands for the simulated miners if their gradient plugin takes no masks; otherwise none."""
    if await off_loop(takes_masks, gradient):
        return []
    return [NamedPeer(gradient.plugin or gradient.strategy, lambda data: not data.packed)]


def _enough_pages(source: PageSource, pages: int) -> PageSource:
    """Return the source; if the embedded corpus has fewer than `pages` pages, return it with smaller pages."""
    while isinstance(source, SampleSource) and source.pools[Pool.ASSIGN] < pages and source.page_documents > 1:
        source = replace(source, page_documents=source.page_documents // 2)
    return source
