"""`bench data`: measure whether text is read as fast as a model trains on it.

The text is the sample text of this package, in a parquet file like those of RefinedWeb. The rows of the result:
`fedgpt2` reads pages for the first time (it decodes, tokenises, caches and assigns them). `cached` reads them from the
disk cache. `nano`, or the chosen preset, computes gradients on one thread. `assignments` looks up which pages miners
get, for a corpus of RefinedWeb's size.
"""

import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import median

import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.bench.compute_worker import Ours
from benchmarks.bench.report import Row, interleave, report
from benchmarks.bench.settings import BenchSettings
from benchmarks.bench.worker import memory
from fedgpt2.config import Data, Model
from fedgpt2.data.corpus import Corpus
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.slot_assignment import assigned_page
from fedgpt2.data.sources import divide
from fedgpt2.model.tokenizer.interface import Tokens

_GROUPS, _GROUP_ROWS = 16, 250
_PAGES = 4  # pages read per turn
_LOOK_UPS = 100_000
_WINDOWS = 16  # windows for the gradient
_TARGET_RATIO, _TARGET_LOOK_UPS = 20, 100_000
_REFINEDWEB_PAGES = {Pool.ASSIGN: 5532 * 175, Pool.SCORE: 175, Pool.REPORT: 175}


def run(settings: BenchSettings) -> int:
    """Run the benchmark and print the results; return the exit code. Raises UsageError for an unknown preset."""
    preset, shape = settings.preset, Model(settings.preset).shape
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _write(folder / "rows.parquet")
        config = Data(
            source=f"parquet:{folder}/rows.parquet", cache=str(folder / "cache"), max_slots=1, max_pages=_PAGES, span=1
        )
        corpus = _open(config, shape.block_size)
        windows, fetched = _read(corpus)[:_WINDOWS], corpus.cache.fetched
        model, turns = Ours(shape, threads=1), count()

        def first_read() -> Tokens:
            """Read pages with an empty cache."""
            cache = str(folder / f"cache-{next(turns)}")
            return _read(_open(replace(config, cache=cache), shape.block_size))

        candidates: dict[str, Callable[[], object]] = {
            "fedgpt2": first_read,
            "cached": lambda: _read(Corpus(corpus.source, corpus.manifest)),
            preset: lambda: model.compute(windows),
            "assignments": lambda: _look_up(corpus.manifest),
        }
        seconds = interleave(candidates, settings.repeats)
    amounts = dict(zip(candidates, (fetched, fetched, _WINDOWS * shape.block_size, _LOOK_UPS), strict=True))
    rates = {name: [amounts[name] / time for time in times] for name, times in seconds.items()}
    rows = []
    for name, times in seconds.items():
        unit = "assignments_per_s" if name == "assignments" else "tokens_per_s"
        rows.append(Row(name, times, memory()["peak_mb"], {unit: round(median(rates[name]))}))
    report("data", rows, as_json=settings.json, notes=_notes(preset, rates))
    return 0


def _open(config: Data, seq_len: int) -> Corpus:
    """Open the file by row groups, as RefinedWeb is."""
    return divide(Files.of(config, lambda _: None).row_groups("content"), config, seq_len, seed=1)


def _write(path: Path) -> None:
    """Write documents of the sample text, each twice, to a parquet file with row groups of 250 rows."""
    texts = SampleSource.load().texts
    documents = [text for pool in Pool for text in texts[pool]][: _GROUPS * _GROUP_ROWS]
    table = pa.table({"content": documents, "url": [f"http://example.org/{i}" for i in range(len(documents))]})
    pq.write_table(pa.concat_tables([table, table]), path, row_group_size=_GROUP_ROWS, compression="snappy")


def _read(corpus: Corpus) -> Tokens:
    """Read all windows of the pages assigned to one miner (slot 0) in round 0."""
    return corpus.batch(corpus.assign(0, 0, 1 << 30)).tokens


def _look_up(manifest: Manifest) -> None:
    large = replace(manifest, max_slots=16, max_pages=8, span=440, pools=_REFINEDWEB_PAGES)
    for number in range(_LOOK_UPS):
        assigned_page(large, number, number % 16, number % 8)


def _notes(preset: str, rates: Mapping[str, Sequence[float]]) -> list[str]:
    """Return two results with their targets: how much faster reading is than training, and assignments a second."""
    ratio = median(ours / theirs for ours, theirs in zip(rates["fedgpt2"], rates[preset], strict=True))
    return [
        f"data is prepared {ratio:.0f} times as fast as {preset} uses it on one thread; target {_TARGET_RATIO}",
        f"{median(rates['assignments']):,.0f} assignments a second; target {_TARGET_LOOK_UPS:,}",
    ]
