"""Open the data set of a stored run again, and measure simple models on its held-out part."""

from fedgpt2.api.runs import StoredRun
from fedgpt2.config import Data
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import CorpusError
from fedgpt2.run.migration.rows import data_as_read
from fedgpt2.run.settings import stored_model
from fedgpt2.run.tokenizer import stored_tokenizer


def simple_models(run: StoredRun) -> tuple[float, float]:
    """Return the losses of a unigram and a bigram model on a run's held-out windows, in nats per token.

    Raises CorpusError if the text cannot be read, or has changed since the run.
    """
    corpus = corpus_of(run)
    windows = corpus.validation(run.facts["settings"]["run"]["eval_windows"])
    return corpus.simple_losses(windows)


def corpus_of(run: StoredRun) -> Corpus:
    """Open the data of a run. Raises CorpusError if it cannot be read, or has changed since the run."""
    settings = run.facts["settings"]
    chosen = {name: run.facts[name] for name in ("max_pages", "span") if run.facts.get(name)}  # as in the manifest
    stored = {name: tuple(value) if isinstance(value, list) else value for name, value in settings["data"].items()}
    config = data_as_read(Data(**stored | chosen | {"kept_rows": ""}), run.path)
    begun = read_manifest(run.path)
    tokenizer = stored_tokenizer(run.path, stored_model(settings, run.shape))
    corpus = open_corpus(config, run.shape.window, run.facts["seed"], tokenizer=tokenizer, begun=begun)
    if corpus.manifest.digest() != run.facts["manifest_digest"]:
        raise CorpusError("the data set has changed since the run")
    return corpus
