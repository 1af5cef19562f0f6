"""Find the rows that a site has held out of its own files, to measure the model of a run with sites on them."""

from contextlib import closing
from dataclasses import replace

from fedgpt2.api.origin import Origin
from fedgpt2.config import DataSource
from fedgpt2.data.formats.base import Document
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.own import count_held_out, open_own
from fedgpt2.data.rows import read_rows
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.settings import Auto

__all__ = ["held_out_rows", "split_as_site"]


def _own_files(origin: Origin, typed: DataSource) -> DataSource:
    config = origin.split_as_trained(typed)
    if isinstance(config.source, Auto):
        raise UsageError(
            f"{origin.name} was trained by sites, which have kept their data; name your site's with --data.source, "
            "and add --only_held_out"
        )
    return replace(config, cache=typed.cache, cache_gb=typed.cache_gb)


def held_out_rows(origin: Origin, typed: DataSource) -> tuple[list[Document], str]:
    """Return the rows that a site of a protected run holds out, and the name of its files. Blocking.

    `typed`: as for `split_as_site`, which also says what is raised.
    """
    config = _own_files(origin, typed)
    rows = [row.content for row in read_rows(config) if row.is_held_out]
    if not rows:
        raise _holds_nothing_out(config)
    return rows, config.source


def split_as_site(origin: Origin, run: Manifest, typed: DataSource, tokenizer: Tokenizer) -> DataSource:
    """Return the settings that read an unprotected site's files, after checking that it holds rows out. Blocking.

    `run`: `origin.sites`. `typed`: names the files; in the run's directory, those of the host may be left out.
    Raises UsageError or CorpusError.
    """
    config = _own_files(origin, typed)
    try:
        with closing(open_own(config, run, tokenizer)) as data:
            holds_out = count_held_out(data, 1)
    except CorpusError as error:
        if not isinstance(typed.source, Auto):
            raise
        raise CorpusError(f"the host's data in {origin.name}: {error}; name a file with --data.source") from error
    if not holds_out:
        raise _holds_nothing_out(config)
    return config


def _holds_nothing_out(config: DataSource) -> UsageError:
    return UsageError(
        f"a site trains on all of {config.source}, and holds nothing out; name a file to measure with "
        "--data.source, and leave out --only_held_out"
    )
