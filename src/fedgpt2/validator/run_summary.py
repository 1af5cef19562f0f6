"""What observers, such as the console, are told of a run at its start and at its end."""

from collections.abc import Mapping, Sequence

from fedgpt2.batch import Batch
from fedgpt2.data.corpus import local
from fedgpt2.data.dataset import DataSet
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool, has_row_groups
from fedgpt2.model.device.memory import peak_memory
from fedgpt2.reporting.observe.among_friends import is_among_friends
from fedgpt2.reporting.observe.observer import Observer, RunStart
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.stored_end import EndCause, RunEnd
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.plan.schedule import stops_early
from fedgpt2.validator.ranking.rank import by_place
from fedgpt2.validator.ranking.table import Table, ranks
from fedgpt2.validator.step.training_state import Training

_SMALL_PAGES = 2000  # for texts of up to so many pages, simple models are fitted at the start, which takes about 1 s
_LAST_FITTED: dict[tuple[str, bytes], tuple[float, float]] = {}  # their losses, by manifest and held-out windows


def run_start(ctx: RunContext, axons: Sequence[str], done: int) -> RunStart:
    """Return the data for observers at the start; `done`: last finished round. Blocking: it may fit simple models."""
    config = ctx.config
    corpus = ctx.corpus
    unigram, bigram = (
        _simple_losses(corpus, ctx.report) if len(ctx.report) and _small(corpus.manifest) else (None, None)
    )
    return RunStart(
        run_dir=str(ctx.directory.path),
        model=config.model.title,
        model_name=config.model.name,
        parameters=ctx.training.weights.flat.numel(),
        source=config.data.source,
        axons=tuple(axons),
        rounds=config.rounds,
        tokens=config.tokens,
        stops_early=stops_early(config) and bool(len(ctx.report)),
        extra_tokens=ctx.workload.lengthening.tokens,
        resumed_after=done,
        trained=ctx.workload.tokens,
        aggregation=config.aggregation.rule,
        unigram_loss=unigram,
        bigram_loss=bigram,
        text_tokens=corpus.training_tokens(),
        among_friends=is_among_friends(config),
    )


def _simple_losses(corpus: DataSet, report: Batch) -> tuple[float, float]:
    """Return the held-out losses of a unigram and a bigram model. They are kept, so that no takeover waits for them."""
    key = corpus.manifest.digest(), report.tobytes()
    if (losses := _LAST_FITTED.get(key)) is None:
        losses = local(corpus).simple_losses(report)
        _LAST_FITTED.clear()
        _LAST_FITTED[key] = losses
    return losses


def _small(manifest: Manifest) -> bool:
    """Whether the text is small enough to fit simple models to all of it at start-up."""
    pages = _SMALL_PAGES if manifest.page_documents else _SMALL_PAGES // 3  # those of streams are larger
    return manifest.pools[Pool.ASSIGN] <= pages and not has_row_groups(manifest.source)


def run_end(directory: RunDirectory, training: Training, table: Table, cause: EndCause) -> RunEnd:
    """Return the data for observers, such as the console, at the end of the run. Blocking."""
    rounds = directory.ledger.last_round()
    best = training.best.state if training.best else None
    is_earlier = best is not None and not best.is_tie
    return RunEnd(
        run_dir=str(directory.path),
        rounds=rounds,
        peak_mb=peak_memory() / 1e6,
        verified_tokens={line.hotkey: line.total for line in by_place(ranks(table)) if line.total},
        cause=cause,
        kept_round=best.round if best and is_earlier else rounds,
        kept_loss=best.loss if best and is_earlier else None,
    )


def recall_names(names: Mapping[Hotkey, str], observer: Observer) -> None:
    """Report the stored names in their order, whichever miners were the first to connect after a restart."""
    for hotkey, name in names.items():
        observer.named(hotkey, "")
        observer.named(hotkey, name)
