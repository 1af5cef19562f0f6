"""The text on which the benchmarks of the README's commands fine-tune, unless they are given a file."""

from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool


def speeches(characters: int | None = 1_100_000) -> str:
    """Return the last `characters` of the included speeches; by default as many as tiny Shakespeare has, None: all."""
    whole = "\n\n".join(SampleSource.load().texts[Pool.ASSIGN])
    return whole if characters is None else whole[-characters:]
