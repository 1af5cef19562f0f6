"""The commands in the documentation: blocks of shell code, and how the tests run them.

A comment before a block says so, for example `<!-- run: on=miner background -->`:

    on=NAMES       the machines, separated by commas; each has a home directory of its own
    prints=WORD    in later blocks, this word stands for the last word that the block prints (for a miner, its address)
    background     the command runs until another one is started in the background, or until the end of the page
    also           the command runs in the background too
    beside         the command runs until the one in the background ends
    miners=PORTS   miners listen on these ports, separated by commas
    make           run in the folder of the project
    needs=WHAT     cannot run in a test, because it needs a gpu, hub, chain, etcd, cheat, docker, systemd,
                   kubernetes, bucket, ollama or llama.cpp; only the flags are checked

LINK stands for the link that a command in the background has printed.
"""

import re
import shlex
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

__all__ = ["ROOT", "Block", "blocks"]

ROOT = Path(__file__).parents[2]
_BLOCK = re.compile(r"(?:<!-- run: (?P<how>[^\n]*) -->\n)?```sh\n(?P<text>.*?)```", re.DOTALL)


@dataclass(frozen=True)
class Block:
    """A block of shell code."""

    text: str
    how: Mapping[str, str]

    def commands(self) -> Iterator[list[str]]:
        """The words after `fedgpt2` of each command; torchrun may start it."""
        for line in self.text.replace("\\\n", " ").splitlines():
            words = shlex.split(line, comments=True)
            if words[:1] in (["fedgpt2"], ["torchrun"]):
                yield words[words.index("fedgpt2") + 1 :]


def blocks(page: Path) -> list[Block]:
    """The blocks of a page, in order."""
    found = []
    for match in _BLOCK.finditer(page.read_text()):
        pairs = (word.partition("=") for word in (match["how"] or "").split())
        found.append(Block(match["text"], {name: value for name, _, value in pairs}))
    return found
