"""The data sets and the base model of the world, and the command lines that people type for them."""

import json
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

import fedgpt2
from fedgpt2.config import Model
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.data.page_source import Pool
from tests.world.machines import play

PRESET = "1x2x64x64x512"  # of the base, and of pretraining
_RANK = 16
_QUESTION = 6  # characters


@dataclass(frozen=True)
class Line:
    """A command of the README, with the data and the length that it needs, and nothing else."""

    kind: str  # lora, tune or chat for `train --model.init`; pretrain for `train`; axons for `validator --axons`
    epochs: int = 0
    tokens: int = 0
    characters: int = 40_000  # of the data set

    @property
    def has_length(self):
        return bool(self.epochs or self.tokens)

    @property
    def parameters(self):
        """Those that it trains."""
        return Model(PRESET + f'+lora{{"rank":{_RANK}}}' * (self.kind == "lora")).shape.spec().parameters

    @property
    def speed(self):
        """The host's tokens a second, at which its first steps take two seconds each."""
        return 1024 if self.kind in ("pretrain", "axons") else 512

    def __str__(self):
        length = f"{self.epochs} epochs" if self.epochs else f"{self.tokens} tokens"
        return f"{self.kind}, {length if self.has_length else 'no length'}"


class Library:
    """Makes each file in `folder` when it is first needed."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self.folder.mkdir(parents=True, exist_ok=True)

    def text(self, characters=160_000):
        """Return a file with the beginning of the embedded corpus."""
        return self._file(f"text-{characters}.txt", lambda: _speeches()[:characters])

    def conversations(self, count):
        """Return a file of conversations, each of which nearly fills a sequence of the base."""
        return self._file(f"chat-{count}.jsonl", lambda: _as_conversations(_speeches(), count))

    def own_data(self, site, rows, characters):
        """Return a file of conversations with answers of about so many `characters`; each `site` has other text.

        `site`: a small number. With no `rows`, the file has so many characters of plain text.
        """
        text = " ".join(_speeches()[100_000 * site :][:100_000].split())
        if not rows:
            return self._file(f"site{site}-{characters}.txt", lambda: text[:characters])
        name = f"site{site}-{rows}x{characters}.jsonl"
        return self._file(name, lambda: _as_conversations(text, rows, _QUESTION + characters))

    def base(self, tokens=100_000, characters=160_000, preset=PRESET):
        """Return the folder of a model that has learnt so many tokens of the speeches."""
        name = f"{tokens}" if preset == PRESET else f"{tokens}-{preset}"
        folder = self.folder / f"base-{name}"
        if not folder.exists():
            flags = {"data.source": self.text(characters), "model.preset": preset, "tokens": tokens}

            async def pretrain(world):
                await world.machine(f"pretraining-{name}", 1e6).train(flags).wait()

            play(pretrain, self.folder)
            fedgpt2.export(self.folder / f"pretraining-{name}", folder)
        return str(folder)

    def flags(self, line):
        """Return the flags of a `Line`."""
        length = {name: value for name, value in (("epochs", line.epochs), ("tokens", line.tokens)) if value}
        shared = length if line.kind == "axons" else length | {"data.share": True, "validator.share_model": True}
        if line.kind in ("pretrain", "axons"):
            text = _part(_speeches(), is_test=False)[: line.characters]
            source = self._file(f"speeches-{line.characters}.txt", lambda: text)
            return shared | {"data.source": source, "model.preset": PRESET}
        text = _part(_manual(), is_test=False)[: line.characters]
        if line.kind == "chat":
            source = self._file(f"manual-{line.characters}.jsonl", lambda: _as_conversations(text, len(text) // 60))
        else:
            source = self._file(f"manual-{line.characters}.txt", lambda: text)
        flags = shared | {"data.source": source, "model.init": self.base(800_000, 1_500_000)}
        return flags | {"lora.rank": _RANK} if line.kind == "lora" else flags

    def test_text(self, line):
        """Return a file like the data set of a `Line`, of which no run has seen anything."""
        if line.kind in ("pretrain", "axons"):
            paragraphs = _part(_speeches()[: line.characters], is_test=True).split("\n\n")
            return self._file("test-of-speeches.txt", lambda: "\n\n".join(paragraphs[::6]))
        text = _part(_manual(), is_test=True)[:30_000]
        if line.kind == "chat":
            return self._file("test-manual.jsonl", lambda: _as_conversations(text, len(text) // 60))
        return self._file("test-manual.txt", lambda: text)

    def _file(self, name, content):
        file = self.folder / name
        if not file.exists():
            file.write_text(content(), encoding="utf-8")
        return str(file)


def _speeches():
    source = SampleSource.load()
    pages = (source.documents(Pool.ASSIGN, page) for page in range(source.pools[Pool.ASSIGN]))
    return "\n\n".join(text for page in pages for text in page)


def _manual():
    """Return the longer paragraphs of Python's language reference."""
    paragraphs = [" ".join(each.split()) for text in topics.values() for each in text.split("\n\n")]
    return "\n\n".join(each for each in dict.fromkeys(paragraphs) if len(each) > 120)


def _part(text, *, is_test):
    """Return every sixth paragraph of a text, or the others."""
    return "\n\n".join(each for place, each in enumerate(text.split("\n\n")) if (place % 6 == 0) == is_test)


def _as_conversations(text, count, length=60):
    text = " ".join(text.split())
    parts = [text[start : start + length] for start in range(0, length * count, length)]
    turns = [[("user", part[:_QUESTION]), ("assistant", part[_QUESTION:])] for part in parts if len(part) == length]
    rows = [{"messages": [{"role": role, "content": words} for role, words in each]} for each in turns]
    return "\n".join(map(json.dumps, rows))
