"""Find the rows that a site has held out of its own files, to measure the model of a run with sites on them."""

from contextlib import closing
from dataclasses import replace

from fedgpt2.api.origin import Origin
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.own import open_own
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.settings import Auto

__all__ = ["split_as_site"]


def split_as_site(origin: Origin, run: Manifest, typed: DataSource, tokenizer: Tokenizer) -> DataSource:
    """Return the settings that read a site's files, after checking that it holds rows out. Blocking.

    `run`: `origin.sites`. `typed`: names the files; in the run's directory, those of the host may be left out.
    Raises UsageError or CorpusError.
    """
    config = origin.split_as_trained(typed)
    if isinstance(config.source, Auto):
        raise UsageError(
            f"{origin.name} was trained by sites, which have kept their data; name your site's with --data.source, "
            "and add --only_held_out"
        )
    config = replace(config, cache=typed.cache, cache_gb=typed.cache_gb)
    try:
        with closing(open_own(config, run, tokenizer)) as data:
            holds_out = data.count_held_out(1)
    except CorpusError as error:
        if not isinstance(typed.source, Auto):
            raise
        raise CorpusError(f"the host's data in {origin.name}: {error}; name a file with --data.source") from error
    if not holds_out:
        raise UsageError(
            f"a site trains on all of {config.source}, and holds nothing out; name a file to measure with "
            "--data.source, and leave out --only_held_out"
        )
    return config
