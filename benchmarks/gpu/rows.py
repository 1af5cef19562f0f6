"""The rows of the table: which model trains on which data, for how long, and what we aim at."""

from dataclasses import dataclass, replace
from functools import partial
from typing import Literal

SEQUENCE = 1024  # tokens in a sequence of plain text, as `train` chooses them on a GPU


@dataclass(frozen=True)
class Shape:
    """The sizes of a Llama."""

    name: str
    layers: int
    width: int
    inner: int
    heads: int
    key_heads: int
    vocabulary: int
    is_tied: bool = True


SMOLLM2_135M = Shape("135m", layers=30, width=576, inner=1536, heads=9, key_heads=3, vocabulary=49_152)
LLAMA_1B = Shape("1b", layers=16, width=2048, inner=8192, heads=32, key_heads=8, vocabulary=128_256)
LLAMA_8B = Shape("8b", layers=32, width=4096, inner=14_336, heads=32, key_heads=8, vocabulary=128_256, is_tied=False)
TINY = Shape("tiny", layers=2, width=32, inner=64, heads=2, key_heads=1, vocabulary=512)


@dataclass(frozen=True, kw_only=True)
class Row:
    """A job that all programs do."""

    name: str
    data: Literal["conversations", "questions", "text", "corpus"]
    shape: Shape | None  # None: GPT-2 from scratch
    rank: int = 0  # of LoRA; 0: all weights are trained
    tokens: int  # the length of the run
    seconds: float | None  # after which our run gets a Ctrl-C, so that a slow card takes no longer
    step: int  # tokens in a step of the rivals, if no run of ours tells them
    rates: tuple[float, ...]  # the rivals' learning rates
    target: float  # least ratio of our tokens a second to the fastest rival's
    gb: float  # that a rival holds on the card between its steps
    step_gb: float  # an estimate of what it holds during a whole `step`
    small_pass: int  # tokens that a rival computes at a time while others are getting ready on the same card
    sequence: int = SEQUENCE
    gpt2: tuple[int, int, int] = (12, 12, 768)  # layers, heads and width, if there is no `shape`


_lora = partial(Row, data="conversations", rank=16, step=8192)

# In fine-tuning, the rivals have the learning rates that `train` would choose for AdamW. From 1B parameters on, the
# bare products take about half of a compiled rival's step or more, so nobody can be twice as fast.
_ROWS = (
    _lora(
        name="lora-135m",
        shape=SMOLLM2_135M,
        tokens=12_000_000,
        seconds=150,
        rates=(1.2e-3,),
        target=2.0,
        gb=1.2,
        step_gb=8.0,
        small_pass=1024,
    ),
    _lora(
        name="lora-1b",
        shape=LLAMA_1B,
        tokens=4_000_000,
        seconds=150,
        rates=(4.5e-4,),
        target=1.3,
        gb=3.5,
        step_gb=22.0,
        small_pass=1024,
    ),
    Row(
        name="full-135m",
        data="text",
        shape=SMOLLM2_135M,
        tokens=16_000_000,
        seconds=150,
        step=32_768,
        rates=(1.6e-4,),
        target=2.0,
        gb=2.5,
        step_gb=30.0,
        small_pass=2048,
    ),
    _lora(
        name="lora-8b",
        shape=LLAMA_8B,
        tokens=1_400_000,
        seconds=200,
        rates=(2.25e-4,),
        target=1.2,
        gb=17.5,
        step_gb=64.0,
        small_pass=512,
    ),
    Row(
        name="pretrain",
        data="corpus",
        shape=None,
        tokens=100_000_000,
        seconds=None,
        step=65_536,
        rates=(6e-4, 1.2e-3, 2.4e-3),
        target=1.0,
        gb=3.0,
        step_gb=14.0,
        small_pass=16_384,
    ),
)
ROWS = {row.name: row for row in _ROWS}


def tiny(row: Row) -> Row:
    """Return the row with a model and a length that a CPU manages in seconds. Its times mean nothing."""
    shape = TINY if row.shape else None
    small = replace(row, shape=shape, gpt2=(2, 2, 32), sequence=128, tokens=12_000, step=1024, small_pass=512)
    return replace(small, rates=(3e-3,))
