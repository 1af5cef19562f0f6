"""Fetch the weights with which a new run begins, with a progress bar, and so that Ctrl-C ends the download."""

from collections.abc import Callable
from functools import partial
from typing import TypeVar

import numpy as np

from fedgpt2.batch import Batch
from fedgpt2.config import Model, ValidatorConfig, path_of
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.page_source import has_row_groups
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.pretrained.bases.fetching import check_consent
from fedgpt2.model.pretrained.bases.origin import restore_base
from fedgpt2.model.pretrained.initial_model import initial_weights, with_base
from fedgpt2.model.pretrained.new_tokens import with_untrained_tokens
from fedgpt2.model.pretrained.tokenizer import added_ids
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.waiting import announced
from fedgpt2.run.run_info import read_info

T = TypeVar("T")


async def fetch_initial_weights(model: Model, stop: Stop, observer: Observer) -> FlatState | None:
    """Return the weights that `--model.init` names, if any. Raises Stopped, and what `initial_weights` raises."""
    return await _fetch(initial_weights, model, stop, observer)


async def fetch_base(config: ValidatorConfig, corpus: DataSet, stop: Stop, observer: Observer) -> Model:
    """Fetch the adapters' base, if any; return the model with its digest, and with the new tokens of `corpus`.

    Raises Stopped, UsageError or SetupError.
    """
    adapters = config.model.shape.lora
    if not adapters:
        return config.model
    check_consent(config.base)
    run = path_of("--run.dir", config.run.dir)

    def fetched(model: Model, progress: Callable[[float], None]) -> Model:
        if not adapters.base:
            data = partial(_local_data, corpus)
            return with_untrained_tokens(with_base(model, progress), corpus.tokenizer, data, corpus.manifest.template)
        begun = read_info(run)
        former = begun.identity.init if begun else None
        restore_base(adapters.base, run, (*config.base.allow, model.init, former or ""), progress)
        return model

    return await _fetch(fetched, config.model, stop, observer)


def _local_data(corpus: DataSet) -> list[Batch]:
    """Return the beginning of the training data; none of a data set that would have to be downloaded."""
    if not isinstance(corpus, Corpus):  # no site's file may decide for the others
        return [Batch.of(np.array([[0, 0, *_written_by(corpus.manifest.template, corpus.tokenizer)]]))]
    return [] if has_row_groups(corpus.manifest.source) else list(corpus.counted_pages())


def _written_by(template: ChatTemplate | None, tokenizer: Tokenizer) -> list[int]:
    """Return the added tokens that a template can write."""
    texts = [template.source, *(text for name, text in template.tokens if name in template.source)] if template else []
    return [token for text, token in added_ids(tokenizer).items() if any(text in each for each in texts)]


async def _fetch(
    fetch: Callable[[Model, Callable[[float], None]], T], model: Model, stop: Stop, observer: Observer
) -> T:
    async with announced(f"fetching the weights of {model.init or 'the base model'}", observer.waiting) as show:

        def progress(share: float) -> None:
            # Python waits for the hub's threads when it exits, so they must end too.
            if stop.is_set():
                raise Stopped
            show(share)

        return await until_stopped(stop, off_loop(fetch, model, progress))
