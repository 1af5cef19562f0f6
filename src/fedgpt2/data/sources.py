"""Open the text that `--data.source` names."""

from fedgpt2.config import Data, DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.pages import PageSource, build_manifest
from fedgpt2.data.sample import SampleSource
from fedgpt2.data.text import open_text
from fedgpt2.errors import UsageError

__all__ = ["open_corpus", "open_source"]


def open_source(config: DataSource) -> PageSource:
    """Open the source that `--data.source` names.

    Raises UsageError for an unknown source, CorpusError if its text or the cache cannot be read.
    """
    match config.source.split(":", 1):
        case ["sample"]:
            return SampleSource.load()
        case ["text", glob] if glob:
            return open_text(config)
        case ["refinedweb"]:
            from fedgpt2.data.parquet import open_refinedweb  # imported here, since importing pyarrow takes 0.5 s

            return open_refinedweb(config)
        case ["parquet", glob] if glob:
            from fedgpt2.data.parquet import open_parquet

            return open_parquet(config)
    known = "refinedweb, sample, parquet:GLOB, text:GLOB"
    raise UsageError(f"--data.source {config.source}: no such source; one of {known}")


def open_corpus(config: Data, seq_len: int, seed: int, windows: int = 0) -> Corpus:
    """Open the text of a run and build its manifest, which states how the text is divided among the miners.

    `seq_len`: tokens per training window, unless `--data.seq_len` sets it. `windows`: those of the largest order; 0:
    `config.windows`. Raises UsageError for an unknown source, CorpusError for one that cannot be read or is too small.
    """
    source = open_source(config)
    return Corpus(source, build_manifest(source, config, config.seq_len or seq_len, seed, windows))
