"""The two texts on which fine-tuning is measured, each divided into a file for training and held-out windows."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from fedgpt2.data.pages import Pool
from fedgpt2.data.sample import SampleSource
from fedgpt2.model.tokenizer.gpt2 import load

MODEL = "distilbert/distilgpt2"
WINDOW = 256  # predicted tokens
HELD_OUT = 12  # windows
_CUT = 2000  # characters that are taken out of the text for each held-out window
_SPEECHES = 1_100_000  # characters, as many as tiny Shakespeare has
_SHAKESPEARE = "86c4e6aa"  # the beginning of its SHA-256
Encode = Callable[[str], list[int]]


@dataclass(frozen=True)
class Text:
    """A text for training, and windows [n, WINDOW + 1] from evenly spaced places that were cut out of it."""

    training: str
    held_out: np.ndarray
    encode: Encode

    def shuffled(self) -> np.ndarray:
        """All windows of the text for training, [n, WINDOW + 1], in a fixed random order."""
        tokens = np.array(self.encode(self.training))
        windows = np.lib.stride_tricks.sliding_window_view(tokens, WINDOW + 1)[::WINDOW]
        return np.random.default_rng(0).permutation(windows)


def shakespeare(path: Path) -> str:
    """Read tiny Shakespeare, the file data/tinyshakespeare/input.txt of github.com/karpathy/char-rnn."""
    raw = path.read_bytes()
    if not hashlib.sha256(raw).hexdigest().startswith(_SHAKESPEARE):
        raise SystemExit(f"{path} is not tiny Shakespeare")
    return raw.decode()


def speeches() -> str:
    """The last State of the Union addresses of the embedded text: modern prose, which GPT-2 already knows well."""
    return "\n\n".join(SampleSource.load().texts[Pool.ASSIGN])[-_SPEECHES:]


def divide(text: str, encode: Encode | None = None) -> Text:
    """Hold out the end of each twelfth of a text. `encode`: the model's tokeniser, if that is not GPT-2's."""
    encode = encode or load().encode_ordinary
    size = len(text) // HELD_OUT
    parts = [text[i * size : (i + 1) * size] for i in range(HELD_OUT)]
    cuts = [part.rindex(" ", 0, size - _CUT) for part in parts]
    windows = [encode(part[cut:])[: WINDOW + 1] for part, cut in zip(parts, cuts, strict=True)]
    return Text("\n\n".join(part[:cut] for part, cut in zip(parts, cuts, strict=True)), np.array(windows), encode)
