"""Measure how batches mix a data set that must be downloaded, and what it costs to prepare a local one. Prints JSON.

The first part has 5,534 parquet files of 175 row groups with 1,000 documents, as RefinedWeb is assumed to have. All are
one local file, whose reads are counted. Four equal miners train `small` with its default batches, in data scheme 1
(slots) and in scheme 4 (epochs). The second part runs `fedgpt2 data verify` on 10 MB and on 100 MB of JSON lines.
"""

import json
import tempfile
from collections.abc import Sequence
from contextlib import closing
from itertools import cycle, islice
from pathlib import Path
from statistics import median_low
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.bench.report import commit, hardware
from benchmarks.record import cpu_seconds
from benchmarks.timing import timed
from fedgpt2.config import ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.files.shards import Shards, read_range
from fedgpt2.data.page_source import Pool, SourceFile
from fedgpt2.data.row_groups.source import open_parquet
from fedgpt2.data.sources import divide
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.protocol.deal import Deck
from fedgpt2.validator.plan.schedule import max_order_windows, round_tokens

FILES = 5534
GROUPS = 175
ROWS = 1000
MINERS = 4
LENGTHS = {"short": 10_000_000, "long": 500_000_000}  # tokens of a run
DOCUMENTS = SampleSource.load().texts[Pool.ASSIGN]


class Remembering(GPT2Tokenizer):
    """Tokenises each of the few different documents once, which saves this benchmark many minutes."""

    def __init__(self) -> None:
        super().__init__()
        self._known = dict(zip(DOCUMENTS, super().encode_each(DOCUMENTS), strict=True))

    def encode_each(self, texts: Sequence[str]) -> list[Tokens]:
        return [self._known[text] for text in texts]


def write_shard(path: Path) -> None:
    """Fill a file with the included speeches, again and again."""
    documents = cycle(DOCUMENTS)
    with pq.ParquetWriter(path, pa.schema({"content": pa.string()}), use_dictionary=False) as writer:
        for _ in range(GROUPS):
            writer.write_table(pa.table({"content": list(islice(documents, ROWS))}))


def stream(shard: Path, cache: Path, *, shuffled: bool) -> dict[str, Any]:
    """Assign the orders of a run; return the row groups and files in a batch, and the bytes fetched per token."""
    fetched = []

    def read(file: SourceFile, start: int, stop: int) -> bytes:
        fetched.append(stop - start)
        return read_range(shard, file.size, start, stop)

    entries = [SourceFile(f"{number:05}.parquet", shard.stat().st_size, f"{number:064x}") for number in range(FILES)]
    source = open_parquet(Shards("web", entries, read), "content", Store.open(str(cache), 20), "web", remote=True)
    config = resolve(ValidatorConfig())
    seq_len = config.model.shape.window
    found: dict[str, Any] = {}
    batches = []
    trained = 0
    deck = Deck()
    with closing(divide(source, config.data, seq_len, 1, max_order_windows(config), shuffled=shuffled)) as corpus:
        corpus.cache.tokenizer = Remembering()
        for name, end in LENGTHS.items():
            while trained < end:
                windows = round_tokens(config, trained) // seq_len // MINERS
                if shuffled:
                    deal = corpus.deal(deck, dict.fromkeys(range(MINERS), windows))
                    deck = deal.rest
                    ranges = [each for order in deal.orders.values() for each in order]
                    batches.append({page for each in ranges for page, _ in corpus.epochs.locate(each)})
                else:
                    shares = [corpus.assign(len(batches) + 1, slot, windows) for slot in range(MINERS)]
                    batches.append({page for share in shares for page in share.pages})
                trained += MINERS * windows * seq_len
            corpus.prefetcher.wait(600)
            files = [{source.place(Pool.ASSIGN, page).file for page in pages} for pages in batches]
            found[name] = {
                "row_groups": median_low(map(len, batches)),
                "files": median_low(map(len, files)),
                "bytes_per_token": sum(fetched) / trained,
                "used": trained / corpus.cache.fetched,
            }
    return found


def prepare(folder: Path, documents: int) -> dict[str, float]:
    """Return the CPU time and the peak memory for reading and tokenising so many different documents."""
    folder.mkdir()
    with (folder / "my.jsonl").open("w") as file:
        for number, text in enumerate(islice(cycle(DOCUMENTS), documents)):
            print(json.dumps({"text": f"{number} {text}"}), file=file)
    before = cpu_seconds()
    measured, _ = timed(["-m", "fedgpt2", "data", "verify", "--data.source", "my.jsonl"], folder)
    return {"cpu_seconds": cpu_seconds() - before, "mb": 1000 * measured["gb"]}


def main() -> None:
    """Run and print."""
    document: dict[str, Any] = {"commit": commit(), "hardware": hardware()}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_shard(folder / "shard.parquet")
        for scheme in ("slots", "epochs"):
            document[scheme] = stream(folder / "shard.parquet", folder / scheme, shuffled=scheme == "epochs")
        document["once"] = prepare(folder / "once", 4000)
        document["tenfold"] = prepare(folder / "tenfold", 40_000)
    print(json.dumps(document))


if __name__ == "__main__":
    main()
