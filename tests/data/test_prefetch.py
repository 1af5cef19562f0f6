"""Reading ahead: in order, once, never in the way."""

import contextlib
import threading
import zlib
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

from fedgpt2.data.corpus import Corpus
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.prefetcher import Prefetcher
from fedgpt2.data.sources import divide, open_corpus, open_source
from fedgpt2.errors import CorpusError
from fedgpt2.protocol.deal import Range
from tests.data.refinedweb import repository
from tests.data.row_groups.test_source import UNEVEN, config_of
from tests.support.waiting import FOREVER, TIMEOUT

KEY = bytes(32)


def test_jobs_run_in_order_the_urgent_ones_first():
    ran: list[int] = []
    gate, begun = threading.Event(), threading.Event()
    ahead = Prefetcher(threads=1)
    ahead.submit("gate", lambda: (begun.set(), gate.wait(TIMEOUT)))
    assert begun.wait(TIMEOUT)
    for number in range(3):
        ahead.submit(number, lambda n=number: ran.append(n), urgent=False)
        ahead.submit(number, lambda: ran.append(-1), urgent=False)  # waits already
    for number in range(10, 12):
        ahead.submit(number, lambda n=number: ran.append(n))
    assert not ahead.wait(0.05)
    gate.set()
    assert ahead.wait(TIMEOUT)
    assert ran == [10, 11, 0, 1, 2]


def test_a_failure_is_left_to_whoever_needs_the_page():
    ahead = Prefetcher()
    ran = []

    def fail() -> None:
        raise CorpusError("no network")

    for number in range(20):
        ahead.submit(number, fail)
    ahead.submit("last", lambda: ran.append(1))
    assert ahead.wait(TIMEOUT)
    ahead.submit("later", lambda: ran.append(2))  # the workers have ended; others begin
    assert ahead.wait(TIMEOUT)
    assert ran == [1, 2]


def test_closed_it_forgets_what_waits():
    ran: list[int] = []
    gate, begun = threading.Event(), threading.Event()
    ahead = Prefetcher(threads=1)
    ahead.submit("gate", lambda: (begun.set(), gate.wait(FOREVER)))
    assert begun.wait(TIMEOUT)
    ahead.submit(1, lambda: ran.append(1))
    ahead.close(0.05)  # it returns, although a job still runs
    ahead.submit(2, lambda: ran.append(2))
    gate.set()
    assert ahead.wait(TIMEOUT)
    assert ran == []


def test_the_next_round_finds_its_pages_here(serve, tmp_path: Path):
    hub = serve(repository(UNEVEN))
    corpus = open_corpus(config_of(tmp_path, span=2), seq_len=16, seed=2)
    corpus.prefetch(1, [0, 1], 4)
    assert corpus.prefetcher.wait(TIMEOUT)
    requests = len(hub.requests)
    shares = [corpus.assign(1, slot, 4) for slot in (0, 1)]
    assert len(hub.requests) == requests
    corpus.prefetch_next(1, [0, 1], 4)  # round 2 begins another span
    assert corpus.prefetcher.wait(TIMEOUT)
    assert len(hub.requests) > requests
    requests = len(hub.requests)
    later = [corpus.assign(2, slot, 4) for slot in (0, 1)]
    assert len(hub.requests) == requests
    assert not {p for share in shares for p in share.pages} & {p for share in later for p in share.pages}
    corpus.close()
    corpus.prefetch_next(3, [0, 1], 4)
    assert len(hub.requests) == requests


def test_closed_it_waits_for_no_page_that_others_fetch(serve, tmp_path: Path):
    serve(repository(UNEVEN))
    corpus = open_corpus(config_of(tmp_path), seq_len=16, seed=2)
    store, kind = corpus.source.store, corpus.cache.kind
    assert store is not None
    with contextlib.ExitStack() as held:
        for name in {zlib.crc32(f"{kind}/{page}".encode()) % 64: page for page in page_names(corpus)}.values():
            held.enter_context(store.lock("pages", f"{kind}/{name}"))
        corpus.prefetch(1, [0, 1], 4)
        corpus.prefetch_held_out()
        assert not corpus.prefetcher.wait(0.2)
        corpus.close()
        assert corpus.prefetcher.wait(0)
    assert not store.names(kind)


def page_names(corpus: Corpus) -> list[str]:
    """What the cache calls all pages."""
    return [f"{pool}-{page:08d}.u16" for pool, pages in corpus.manifest.pools.items() for page in range(pages)]


def test_held_out_pages_wait_for_nobody(serve, tmp_path: Path):
    hub = serve(repository(UNEVEN))
    corpus = open_corpus(config_of(tmp_path), seq_len=16, seed=2)
    corpus.prefetch_held_out()
    assert corpus.prefetcher.wait(TIMEOUT)
    requests = len(hub.requests)
    assert corpus.score_batch(corpus.score_picks(KEY, 3, [], 4)).tokens.shape == (4, 17)
    assert len(hub.requests) == requests


def test_the_embedded_corpus_is_not_read_ahead(corpus: Corpus):
    corpus.prefetch(1, range(16), 8)
    corpus.prefetch_next(1, range(16), 8)
    corpus.prefetch_held_out()
    assert corpus.prefetcher.wait(0)


def test_a_page_on_its_way_is_not_fetched_again(serve, tmp_path: Path):
    hub = serve(repository(UNEVEN))
    corpus = open_corpus(config_of(tmp_path), seq_len=16, seed=2)
    before = len(hub.requests)
    hub.bytes_per_second = 20_000
    corpus.prefetch(5, [0, 1], 4)
    share = corpus.assign(5, 0, 4)  # meets the prefetch in the middle
    assert corpus.prefetcher.wait(TIMEOUT)
    pages = {*share.pages, *corpus.assign(5, 1, 4).pages}
    assert len(hub.requests) - before == 2 * len(pages)


def test_the_buffers_of_all_miners_stay_in_memory_once_they_have_room(serve, tmp_path: Path, monkeypatch):
    serve(repository(UNEVEN))
    config = config_of(tmp_path)
    opened = divide(open_source(config), config, seq_len=16, seed=2, shuffled=True)
    corpus = Corpus(opened.source, replace(opened.manifest, buffers=4))
    corpus.cache.capacity = 0
    corpus.make_room(4)
    orders = [Range(buffer, 0, corpus.size(buffer)) for buffer in range(4)]
    first = corpus.sequences(orders)
    assert corpus.prefetcher.wait(TIMEOUT)
    monkeypatch.setattr(Store, "get", Mock(side_effect=AssertionError("a page was read from the disk")))
    assert corpus.sequences(orders).tobytes() == first.tobytes()
