"""`fedgpt2 data verify | prefetch | show`: inspect the text of a run, and fill its cache."""

from collections.abc import Sequence
from pathlib import Path

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    TaskProgressColumn,
    TextColumn,
    TimeRemainingColumn,
)
from rich.table import Table

from fedgpt2.api.run_export import exported_init
from fedgpt2.api.settings import warn
from fedgpt2.cli.commands import DataSettings, PrefetchSettings, ShowSettings, VerifySettings
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.data.account import Account
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.pages import PageSource, Pool
from fedgpt2.data.parquet import ParquetSource
from fedgpt2.data.prepared import PreparedSource
from fedgpt2.data.sample import SampleSource
from fedgpt2.data.sources import divide, notices, open_source
from fedgpt2.data.tokens import Tokens, window_count
from fedgpt2.errors import EmptyShareError, UsageError
from fedgpt2.observe.text import volume
from fedgpt2.plan.planner import FIRST_WINDOWS
from fedgpt2.plan.schedule import most_windows
from fedgpt2.validator.run.chat_template import new_template
from fedgpt2.validator.run.tokenizer import new_tokenizer

__all__ = ["prefetch", "show", "verify"]

_EXCERPT = 160  # characters of a window that are shown


def verify(settings: VerifySettings) -> int:
    """Describe the text and account for its documents, read `settings.pages` pages of each pool, check the cache."""
    corpus = _open(settings)
    _describe(corpus)
    for subject, line in _account(corpus.source).lines().items():
        _print_line(subject, line)
    _read_pages(corpus, settings.pages)
    _verify_cache(corpus)
    return 0


def prefetch(settings: PrefetchSettings) -> int:
    """Fill the cache with the pages that miners need in the given rounds; with `held_out`, also the held-out pages."""
    corpus = _open(settings)
    _print_licence(corpus)
    config = _resolved(settings)
    windows = config.data.windows or -(-most_windows(config) // settings.slots)  # planned orders: for equal miners
    rounds = range(settings.first, settings.first + settings.rounds)
    shares = [(round, slot) for round in rounds for slot in range(settings.slots)]
    pages = [(pool, page) for pool in (Pool.SCORE, Pool.REPORT) for page in range(corpus.manifest.pools[pool])]
    for round, slot in shares:
        corpus.prefetch(round, [slot], windows)
    empty = 0
    with _progress() as progress:
        for round, slot in progress.track(shares, description="fetching for rounds"):
            try:
                corpus.assign(round, slot, windows)
            except EmptyShareError:
                empty += 1
        for pool, page in progress.track(pages if settings.held_out else [], description="fetching held-out pages"):
            corpus.tokens(pool, page)
    corpus.close()
    store = corpus.cache.store
    kept = f"kept in {store.folder}" if store is not None else "this text is not cached"
    none = f"; {empty} slots have no text" if empty else ""
    _print_line("fetched", f"{corpus.cache.fetched:,} tokens for {len(shares)} shares; {kept}{none}")
    return 0


def show(settings: ShowSettings, *numbers: str) -> int:
    """Print which windows (training examples) a slot (miner) gets in a round, from which pages, and how some begin."""
    if len(numbers) != 2 or not all(word.isascii() and word.isdecimal() for word in numbers):
        raise UsageError("give two whole numbers, the round and the slot")
    round, slot = map(int, numbers)
    corpus = _open(settings)
    _describe(corpus)
    for line in () if corpus.source.attribution else notices(corpus.source):
        _print_line(*line.split(": ", 1))
    share = corpus.assign(round, slot, _resolved(settings).data.windows or FIRST_WINDOWS)
    table = Table(title=f"round {round}, slot {slot}: {share.n_windows} windows of {corpus.manifest.seq_len} tokens")
    for column in ("page", "file", "row group", "windows used", "of"):
        table.add_column(column, justify="left" if column in ("file", "windows used") else "right", overflow="fold")
    for page, chosen in zip(share.pages, share.windows, strict=True):
        total = _windows(corpus, corpus.tokens(Pool.ASSIGN, page))
        table.add_row(str(page), *_place(corpus, page), " ".join(map(str, chosen)), str(total))
    console = Console()
    console.print(table)
    for number, window in enumerate(corpus.windows(share)[: settings.text]):
        text = " ".join(corpus.tokenizer.decode(window.tolist()).decode(errors="replace").split())
        console.print(f"window {number}: {text[:_EXCERPT]}…", markup=False, highlight=False)
    return 0


def _open(settings: DataSettings) -> Corpus:
    config = _resolved(settings)
    with _progress(TaskProgressColumn()) as progress:
        task = progress.add_task("reading the text", total=1.0)
        template = new_template(config.model)
        source = open_source(config.data, None, lambda share: progress.update(task, completed=share), template)
        sizes = config.model.shape.window, settings.seed, most_windows(config)
        return divide(source, config.data, *sizes, tokenizer=new_tokenizer(config, source))


def _resolved(settings: DataSettings) -> ValidatorConfig:
    """Return the settings of a new run of this model on this text."""
    model = settings.model
    if model.origin:
        from fedgpt2.pretrained.folder import sized  # imports torch

        model = sized(exported_init(model, warn))
    return resolve(ValidatorConfig(model=model, data=settings.data))


def _print_licence(corpus: Corpus) -> None:
    """Print the attribution that the licence of the text requires."""
    if corpus.source.attribution:
        _print_line("licence", corpus.source.attribution)


def _describe(corpus: Corpus) -> None:
    """Print source, licence, files, schema, row groups, pools and manifest."""
    source, manifest = corpus.source, corpus.manifest
    _print_line("source", source.shards.name if isinstance(source, ParquetSource) else source.name)
    _print_licence(corpus)
    if isinstance(source, ParquetSource):
        _describe_files(source)
    else:
        files = sum(source.header.account.readings.values()) if isinstance(source, PreparedSource) else 1
        _print_line("files", f"{files:,}, {volume(sum(file.size for file in source.files()))}")
    pools = ", ".join(f"{pages:,} {pool}" for pool, pages in manifest.pools.items())
    usual = f"; about {source.page_tokens:,} tokens a page" if isinstance(source, ParquetSource) else ""
    _print_line("pages", f"{pools}{usual}")
    if own := manifest.own_tokenizer:
        _print_line("tokeniser", f"{own.digest}, {own.size:,} tokens")
    _print_line("scheme", str(manifest.scheme))
    _print_line(
        "manifest",
        f"{manifest.digest()}, {len(manifest.to_bytes())} bytes: windows of {manifest.seq_len} tokens, a page lasts "
        f"{manifest.span} rounds, {manifest.max_slots} slots, at most {manifest.max_pages} pages each",
    )


def _describe_files(source: ParquetSource) -> None:
    entries, footers, files = source.shards.entries, source.probed_footers, source.files()
    listing = f"listing sha256 {files[0].sha256}" if len(files) == 1 else "each with its sha256 in the manifest"
    _print_line("files", f"{len(entries):,}, {volume(sum(entry.size for entry in entries))}; {listing}")
    columns = ", ".join(f"{name} {kind}" for name, kind in footers[0].columns)
    _print_line("schema", f"{columns}; text in {source.column}")
    groups = [group for footer in footers for group in footer.groups]
    _print_line(
        "row groups",
        f"{_range([len(footer.groups) for footer in footers])} a file, {_range([group.rows for group in groups])} rows "
        f"each, {_range([(group.stop - group.start) // 1000 for group in groups])} kB of compressed text "
        f"(footers of {len(footers)} files; written by {footers[0].writer})",
    )


def _account(source: PageSource) -> Account:
    if isinstance(source, PreparedSource):
        return source.header.account
    if isinstance(source, ParquetSource | SampleSource):
        return source.account()
    raise TypeError(f"a new run has no source of the type {type(source).__name__}")


def _read_pages(corpus: Corpus, count: int) -> None:
    """Read the first `count` pages of each `Pool`; print how many documents, tokens and windows they have."""
    todo = [(pool, page) for pool in Pool for page in range(min(count, corpus.manifest.pools[pool]))]
    tokens = documents = windows = 0
    with _progress() as progress:
        for pool, page in progress.track(todo, description="reading pages"):
            stream = corpus.tokens(pool, page)
            tokens += len(stream)
            documents += int((stream == corpus.tokenizer.end_of_text).sum())
            windows += _windows(corpus, stream)
    _print_line("read", f"{len(todo)} pages: {documents:,} documents, {tokens:,} tokens, {windows:,} windows")


def _windows(corpus: Corpus, tokens: Tokens) -> int:
    return window_count(tokens, corpus.manifest.seq_len, tail=corpus.manifest.keeps_tail)


def _verify_cache(corpus: Corpus) -> None:
    """Check every cached page of this text against its digest; remove damaged pages."""
    store, kind = corpus.cache.store, corpus.cache.kind
    if store is None:
        return
    names, whole, size = store.names(kind), 0, 0
    with _progress() as progress:
        for name in progress.track(names, description="checking the cache"):
            data = store.get(kind, name)
            if data is None:
                store.remove(kind, name)
            whole += data is not None
            size += len(data or b"")
    damaged = f"; {len(names) - whole} were damaged and removed" if whole < len(names) else ", all intact"
    _print_line("cache", f"{store.folder}: {whole} pages of this text, {volume(size)}{damaged}")


def _place(corpus: Corpus, page: int) -> tuple[str, str]:
    """Return file name and row group of a page, as far as it has them."""
    source = corpus.source
    if isinstance(source, PreparedSource):
        return source.file_of(page), ""
    if not isinstance(source, ParquetSource):
        return "", ""
    place = source.place(Pool.ASSIGN, page)
    return Path(source.shards.entries[place.file].path).name, str(place.group)


def _range(values: Sequence[int]) -> str:
    low, high = min(values), max(values)
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


def _print_line(name: str, text: str) -> None:
    print(f"{name:11}{text}", flush=True)


def _progress(done: ProgressColumn | None = None) -> Progress:
    """Make a progress bar on stderr; it shows nothing if stderr is no terminal."""
    columns = (TextColumn("{task.description}"), BarColumn(), done or MofNCompleteColumn(), TimeRemainingColumn())
    console = Console(stderr=True)
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
