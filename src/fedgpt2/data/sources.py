"""Open the text that `--data.source` names."""

from dataclasses import replace
from pathlib import Path

from fedgpt2.config import Data, DataSource
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.fitting import fitted_length
from fedgpt2.data.pages import Manifest, PageSource, build_manifest
from fedgpt2.data.sample import SampleSource
from fedgpt2.data.text import open_text
from fedgpt2.errors import UsageError

__all__ = ["corpus_for", "divide", "open_corpus", "open_source"]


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
    if Path(config.source).is_file():
        return open_text(replace(config, source=f"text:{config.source}"))
    known = "refinedweb, sample, parquet:GLOB, text:GLOB"
    raise UsageError(f"--data.source {config.source}: no such source; one of {known}")


def corpus_for(config: DataSource, manifest: Manifest) -> Corpus:
    """Open the text as a validator's manifest describes it.

    Raises Refused(WRONG_MANIFEST), with the first difference, if it is another text; else as `open_source` does.
    """
    return Corpus(open_source(config), manifest)


def open_corpus(
    config: Data, seq_len: int, seed: int, windows: int = 0, *, eval_windows: int = 16, begun: Manifest | None = None
) -> Corpus:
    """Open the text of a run and `divide` it. `begun`: the manifest of the run, if it is resumed.

    Raises UsageError for an unknown source, CorpusError for one that cannot be read or is too small.
    """
    return divide(open_source(config), config, seq_len, seed, windows, eval_windows=eval_windows, begun=begun)


def divide(
    source: PageSource,
    config: Data,
    seq_len: int,
    seed: int,
    windows: int = 0,
    *,
    eval_windows: int = 16,
    begun: Manifest | None = None,
) -> Corpus:
    """Build the manifest of a run, which states how the text is divided among the miners. Raises CorpusError.

    `seq_len`: most tokens per window; a text with fewer than `eval_windows` held-out windows of this length gets
    shorter ones. `--data.seq_len` replaces both. `windows`: those of the largest order, if they have `seq_len` tokens;
    0: `config.windows`.
    """
    length = config.seq_len or (begun.seq_len if begun else fitted_length(source, seq_len, eval_windows))
    if not config.seq_len and not config.windows:  # a planned order has the same tokens in shorter windows
        windows = windows * seq_len // length
    return Corpus(source, build_manifest(source, config, length, seed, windows))
