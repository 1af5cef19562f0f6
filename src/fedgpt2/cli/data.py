"""`fedgpt2 data verify | prefetch`: inspect the text of a run, and fill its cache."""

import tempfile
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace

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

from fedgpt2.api.automatic_export import exported_init
from fedgpt2.api.settings import warn
from fedgpt2.batch import Batch
from fedgpt2.cli.command_settings import DataSettings, PrefetchSettings, VerifySettings
from fedgpt2.config import DataSource, Run, SiteTerms, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.config.site_restrictions import check_shared_noise
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.epochs import buffer_pages
from fedgpt2.data.example import example_of
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.prepared_file import PreparedSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.row_groups.source import ParquetSource
from fedgpt2.data.sites.own_data import report_on
from fedgpt2.data.sites.terms import RunTerms
from fedgpt2.data.sources import divide, is_local, notices, open_source, split_notice
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.model.tokenizer.interface import Tokenizer, Tokens
from fedgpt2.protocol.deal import Deck
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.run.chat_template import new_template
from fedgpt2.run.tokenizer import new_tokenizer
from fedgpt2.setting_fields import part_of
from fedgpt2.terminal import escaped
from fedgpt2.units import volume
from fedgpt2.validator.plan.schedule import max_order_windows
from fedgpt2.validator.settings_from_data import longest_sequence, with_length

_MOST_LABELS = 200


def verify(settings: VerifySettings) -> int:
    """Describe the data set, account for its documents, count an epoch, read some pages, and check the cache."""
    if settings.data.sites:
        return _verify_own(settings)
    if settings.terms != SiteTerms() or settings.data.person_column or settings.data.record:
        flags = "--data.person, --data.record and the flags of --terms"
        raise UsageError(f"{flags} are for a site; add --data.sites with their number")
    _, corpus = open_new(settings)
    with closing(corpus):
        source = corpus.source
        _print_line("source", source.shards.name if isinstance(source, ParquetSource) else source.name)
        _print_licence(corpus)
        if isinstance(corpus.source, ParquetSource | SampleSource):
            for subject, line in corpus.source.account().lines().items():
                _print_line(subject, line)
        else:
            print_notices(corpus)
        if split := split_notice(settings.data, corpus.source):
            _print_line("held out", split)
        if is_local(settings.data, corpus.source):
            _print_example(corpus.page_batch(Pool.ASSIGN, 0), corpus.tokenizer)
        _print_epoch(corpus, remote=settings.data.source == "refinedweb" or "hf://" in settings.data.source)
        if corpus.manifest.packed:
            _print_answers(settings.data, corpus.manifest.template)
        describe(corpus)
        _read_pages(corpus, settings.pages)
        _verify_cache(corpus)
    return 0


def _verify_own(settings: VerifySettings) -> int:
    """Describe the data set as a site reads it, which trains on all of a small one."""
    from fedgpt2.validator.sites.estimates import first_corpus, open_as_host  # imports torch

    with tempfile.TemporaryDirectory() as empty:  # as for a new run
        config = replace(_resolved(settings), run=Run(dir=empty, seed=settings.seed), terms=settings.terms)
        check_shared_noise(config)
        if config.terms.persons and not config.data.person_column:
            raise UsageError("--terms.persons: name the column with the persons' ids by --data.person")
        if config.privacy.is_on:
            _print_protected(config)
            return 0
        _, data = open_as_host(config, first_corpus(config), is_length_typed=bool(settings.data.seq_len))
    with closing(data):
        for line in report_on(data):
            print(escaped(line))
        _print_example(data.sample(), data.tokenizer)
    if not settings.data.seq_len:
        print("the run's sequences may get another length, because it must suit all sites")
    return 0


def _print_protected(config: ValidatorConfig) -> None:
    """Print how a protected site reads its files under the host's terms, and what its rows have spent."""
    from fedgpt2.miner.site.sealing import trial_sealing  # these import torch
    from fedgpt2.miner.site.terms_review import Review
    from fedgpt2.training.privacy.assumption import least_rows
    from fedgpt2.validator.sites.estimates import first_corpus
    from fedgpt2.validator.sites.terms import terms_for

    corpus = first_corpus(config)
    run = RunTerms(config.model.shape, corpus.manifest, terms_for(config, None), corpus.tokenizer)
    with trial_sealing(part_of(config.data, DataSource), config.privacy) as sealing:
        own, budget = sealing.present, sealing.statement()
    assert own, "a site without a folder has no run that has ended"  # noqa: S101
    review = Review.of(own, run, corpus.manifest.seq_len)
    needed = f"; {least_rows(config.data.sites, config.privacy.limit, config.terms.most_hostile)}"
    for subject, line in review.lines():
        _print_line(subject, line + needed * (subject == "units"))
    _print_line("budget", budget)
    if misfit := review.misfit():
        _print_line("warning", misfit)


def prefetch(settings: PrefetchSettings) -> int:
    """Fill the cache with the pages that equal miners need in the given rounds; with `held_out`, also those pages."""
    config, corpus = open_new(settings)
    _print_licence(corpus)
    if settings.slots > config.data.max_slots:
        raise UsageError(f"--slots {settings.slots}: --data.max_slots is {config.data.max_slots}; raise it")
    windows = config.data.windows or -(-max_order_windows(config) // settings.slots)
    wanted = dict.fromkeys(range(settings.slots), windows)
    pages = [(pool, page) for pool in (Pool.SCORE, Pool.REPORT) for page in range(corpus.manifest.pools[pool])]
    deck = Deck()
    fetched: set[int] = set()
    with closing(corpus), _progress() as progress:
        # the earlier rounds decide where the first one begins; the cache knows the size of each buffer that was read
        rounds = range(min(1, settings.first), settings.first + settings.rounds)
        for number in progress.track(rounds, description="fetching for rounds"):
            deal = corpus.deal(deck, wanted)
            deck = deal.rest
            buffers = {each.buffer for ranges in deal.orders.values() for each in ranges}
            for buffer in buffers - fetched if number >= settings.first else ():
                fetched.add(buffer)
                for page in buffer_pages(corpus.manifest, buffer):
                    corpus.cache.length(Pool.ASSIGN, page)
        for pool, page in progress.track(pages if settings.held_out else [], description="fetching held-out shards"):
            corpus.tokens(pool, page)
    store = corpus.cache.store
    kept = f"kept in {store.folder}" if store is not None else "this data set is not cached"
    _print_line("fetched", f"{corpus.cache.fetched:,} tokens for {settings.rounds * settings.slots} shares; {kept}")
    return 0


def open_new(settings: DataSettings) -> tuple[ValidatorConfig, Corpus]:
    """Return the settings and the data that `fedgpt2 train` would have in a new run on this machine."""
    config = _resolved(settings)
    with _progress(TaskProgressColumn()) as progress:
        task = progress.add_task("reading the data set", total=1.0)

        def report(share: float) -> None:
            progress.update(task, completed=share)

        source = open_source(config.data, None, report, new_template(config.model))
        corpus = divide(
            source,
            config.data,
            config.model.shape.window,
            settings.seed,
            max_order_windows(config),
            tokenizer=new_tokenizer(config, source),
            eval_windows=config.run.eval_windows,
            longest=longest_sequence(config),
            progress=report,
        )
    return with_length(config, corpus.manifest), corpus


def _resolved(settings: DataSettings) -> ValidatorConfig:
    model = settings.model
    device = settings.device.split(",")[0]
    if model.origin:  # only then does the device decide the sequence length
        from fedgpt2.model.device import selection  # these import torch
        from fedgpt2.model.pretrained.initial_model import sized

        model = sized(exported_init(model, warn))
        device = str(selection.resolve(device))
    return resolve(ValidatorConfig(model=model, data=settings.data, device=device, privacy=settings.privacy))


def print_notices(corpus: Corpus) -> None:
    """Print how a user's files were read."""
    for line in () if corpus.source.attribution else notices(corpus.source):
        _print_line(*line.split(": ", 1))


def _print_example(batch: Batch, tokenizer: Tokenizer) -> None:
    if example := example_of(batch, tokenizer):
        _print_line("example", example)


def _print_answers(data: DataSource, template: ChatTemplate | None) -> None:
    """Count the last answers of the conversations, if they are so few that they are labels."""
    files = Files.of(data, lambda _: None)
    answers: Counter[str] = Counter()
    for chat in read_chats(files.by(replace(files.rules, template=template))):
        answers[chat.messages[-1].content] += 1
        if len(answers) > _MOST_LABELS:
            return
    if answers.total() >= 2 * len(answers) > 0:
        _print_line("labels", ", ".join(f"{label[:40]!r} {times:,}" for label, times in answers.most_common()))


def _print_epoch(corpus: Corpus, *, remote: bool) -> None:
    """Print the size of an epoch; it is estimated for row groups that would have to be downloaded."""
    seq_len = corpus.manifest.seq_len
    counted = None
    if not (remote and isinstance(corpus.source, ParquetSource)):
        with _progress(TaskProgressColumn()) as progress:
            task = progress.add_task("counting the tokens", total=1.0)
            counted = corpus.count_epoch(lambda share: progress.update(task, completed=share))
    sequences = corpus.training_tokens() // seq_len
    about = "about " if counted is None else ""
    _print_line("epoch", f"{about}{sequences * seq_len:,} tokens in {sequences:,} sequences of {seq_len:,}")


def _print_licence(corpus: Corpus) -> None:
    """Print the attribution that the licence of the text requires."""
    if corpus.source.attribution:
        _print_line("licence", corpus.source.attribution)


def describe(corpus: Corpus) -> None:
    """Print files, schema, row groups, pools and manifest."""
    source, manifest = corpus.source, corpus.manifest
    if isinstance(source, ParquetSource):
        _describe_files(source)
    else:
        files = sum(source.header.account.readings.values()) if isinstance(source, PreparedSource) else 1
        _print_line("files", f"{files:,}, {volume(sum(file.size for file in source.files()))} after reading")
    pools = ", ".join(f"{pages:,} {pool}" for pool, pages in manifest.pools.items())
    usual = f"; about {source.page_tokens:,} tokens a shard" if isinstance(source, ParquetSource) else ""
    _print_line("shards", f"{pools}{usual}")
    if own := manifest.own_tokenizer:
        _print_line("tokeniser", f"{own.digest}, {own.size:,} tokens")
    _print_line("scheme", str(manifest.scheme))
    _print_line(
        "manifest",
        f"{manifest.digest()}, {len(manifest.to_bytes())} bytes: seq_len {manifest.seq_len}, "
        f"{many(manifest.buffers, 'shuffle buffer')}",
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


def _read_pages(corpus: Corpus, count: int) -> None:
    """Read the first `count` pages of each `Pool`; print how many documents, tokens and windows they have."""
    todo = [(pool, page) for pool in Pool for page in range(min(count, corpus.manifest.pools[pool]))]
    tokens = documents = windows = 0
    with _progress() as progress:
        for pool, page in progress.track(todo, description="reading shards"):
            stream = corpus.tokens(pool, page)
            tokens += len(stream)
            documents += _documents(corpus, stream)
            windows += len(corpus.page_batch(pool, page))
    _print_line("read", f"{len(todo)} shards: {documents:,} documents, {tokens:,} tokens, {windows:,} sequences")


def _documents(corpus: Corpus, page: Tokens) -> int:
    batch = Batch.from_marked(page) if corpus.manifest.packed else Batch(page)
    if batch.starts is None:
        return int((page == corpus.tokenizer.end_of_text).sum())
    return len(set(batch.starts.cumsum()[batch.learnt].tolist()))  # padding has no learnt token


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
    _print_line("cache", f"{store.folder}: {whole} shards of this data set, {volume(size)}{damaged}")


def _range(values: Sequence[int]) -> str:
    low, high = min(values), max(values)
    return f"{low:,}" if low == high else f"{low:,} to {high:,}"


def _print_line(name: str, text: str) -> None:
    print(f"{name:11}{escaped(text)}", flush=True)


def _progress(done: ProgressColumn | None = None) -> Progress:
    """Make a progress bar on stderr; it shows nothing if stderr is no terminal."""
    columns = (TextColumn("{task.description}"), BarColumn(), done or MofNCompleteColumn(), TimeRemainingColumn())
    console = Console(stderr=True)
    return Progress(*columns, console=console, transient=True, disable=not console.is_terminal)
