"""What a rival is told, and how it answers. Both are files in its working folder."""

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

LIBRARIES = {  # the modules that each rival needs
    "plain": ("transformers", "peft"),
    "compiled": ("transformers", "peft"),
    "graphed": ("transformers", "peft"),
    "liger": ("transformers", "peft", "liger_kernel"),
    "unsloth": ("unsloth",),
}
PADDED = "padded"  # conversations of similar lengths, one in each row
FLAT = "flat"  # all in one row, with their positions and offsets

_ORDER = "order.json"
_FACTS = "facts.jsonl"


@dataclass(frozen=True, kw_only=True)
class Order:
    """A whole job, or a trial, which only times a few steps of each size in each layout."""

    rival: str
    is_trial: bool
    is_static: bool = False  # whether it is compiled for passes of one shape
    model: str  # a folder; empty: GPT-2 from scratch
    gpt2: list[int]  # its layers, heads and width
    data: str
    sequence: int  # tokens, for plain text
    rank: int
    rate: float
    layouts: list[str]
    steps: list[int]  # the tokens of each, without padding
    planned_tokens: int = 0  # at which the learning rate has decayed; the steps may end earlier
    small_pass: int  # tokens that it computes at a time to evaluate, to get ready for a trial, and in pretraining
    timed_seconds: float = 0.0  # of each measurement in a trial
    hurry_after: float = 0.0  # seconds after which a trial gets ready for no further layout

    def write(self, folder: Path) -> None:
        """Leave the order for a rival that starts in `folder`."""
        (folder / _ORDER).write_text(json.dumps(asdict(self)))

    @classmethod
    def read(cls) -> "Order":
        """Return the order of this process."""
        return cls(**json.loads(Path(_ORDER).read_text()))


def tell(**facts: object) -> None:
    """Report facts at once, so that they outlast a crash. They replace earlier ones of the same names."""
    line = json.dumps(facts)
    print(line, flush=True)
    with Path(_FACTS).open("a") as file:
        file.write(line + "\n")


def facts_in(folder: Path) -> dict[str, Any]:
    """Return what the rival in `folder` has reported so far."""
    path = folder / _FACTS
    whole_lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return {name: value for line in whole_lines for name, value in json.loads(line).items()}
