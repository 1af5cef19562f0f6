"""The models and data of the rows. Each is made once, and kept in a folder for other rows and later calls."""

import json
import multiprocessing
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path

import numpy as np
from tokenizers import Tokenizer

from benchmarks.gpu.models import chat_text, train_tokeniser, write_model, write_tokeniser
from benchmarks.gpu.rows import Row, Shape
from benchmarks.gpu.sources import conversations_of, source_files, texts_of
from fedgpt2.model.tokenizer import gpt2


@dataclass(frozen=True)
class Amounts:
    """How much data there is. `train` evaluates all of a held-out file only if it has at most 64 sequences."""

    vocabulary: int
    tokeniser_characters: int  # on which the tokeniser is trained
    conversations: int
    longest_conversation: int  # characters
    held_out_conversations: int
    text_characters: int
    passage: int  # characters that a held-out file gives to the held-out text
    passages: int
    question: int  # characters, at most


USUAL = Amounts(32_768, 5_000_000, 10_000, 3000, 64, 25_000_000, 1000, 110, 160)
FEW = Amounts(512, 50_000, 120, 500, 12, 100_000, 200, 24, 30)

_CHARACTERS_PER_TOKEN = 2.4  # of Python in GPT-2's tokens, with a margin
_FILES_IN_A_TASK = 25
_COUNTED_CONVERSATIONS = 1000  # which give the share of targets
_SITE_ROWS = 1000
_ANSWERS = 24
_ANY_LENGTH = 1 << 30


class Inputs:
    """The folder of inputs. A data set has train.jsonl and test.jsonl, which come from different source files."""

    def __init__(self, folder: Path, amounts: Amounts) -> None:
        self._folder = folder
        self._amounts = amounts

    def model(self, shape: Shape) -> Path:
        """Return the folder of a model."""
        return self._folder / shape.name

    def data(self, row: Row) -> Path:
        """Return the folder of a row's data. For pretraining it also has GPT-2's tokens, as train.bin and test.bin."""
        return self._folder / (f"corpus-{row.tokens}" if row.data == "corpus" else row.data)

    def target_share(self, row: Row) -> float:
        """Return the share of a row's tokens that are learnt; of a conversation, these are the answer's."""
        if row.data != "conversations" or not row.shape:
            return 1.0
        tokeniser = Tokenizer.from_file(str(self.model(row.shape) / "tokenizer.json"))
        with (self.data(row) / "train.jsonl").open() as lines:
            chats = [json.loads(line)["messages"] for line in islice(lines, _COUNTED_CONVERSATIONS)]
        prompts = sum(len(tokeniser.encode(chat_text(each[:-1], asks=True))) for each in chats)
        return 1 - prompts / sum(len(tokeniser.encode(chat_text(each))) for each in chats)

    def make(self, rows: Sequence[Row]) -> None:
        """Make what these rows need and the folder lacks. Models are written while the data is made."""
        shapes = {row.shape for row in rows if row.shape and not self.model(row.shape).exists()}
        with ThreadPoolExecutor() as threads:
            writing = [threads.submit(write_model, _draft(self.model(shape)), shape) for shape in shapes]
            for row in rows:
                if not self.data(row).exists():
                    self._writer(row)(_draft(self.data(row)))
                    _finish(self.data(row))
            if shapes:
                texts = _first(texts_of(self._files), self._amounts.tokeniser_characters)
                tokeniser = train_tokeniser(texts, self._amounts.vocabulary)
            for shape, job in zip(shapes, writing, strict=True):
                job.result()
                write_tokeniser(_draft_path(self.model(shape)), tokeniser)
                _finish(self.model(shape))

    @cached_property
    def _files(self) -> list[Path]:
        return source_files()

    def _writer(self, row: Row) -> Callable[[Path], None]:
        if row.data == "conversations":
            return self._write_conversations
        if row.data == "questions":
            return self._write_questions
        if row.data == "text":
            return partial(self._write_text, characters=self._amounts.text_characters)
        return partial(self._write_corpus, tokens=row.tokens)

    def _write_conversations(self, folder: Path) -> None:
        amounts = self._amounts
        of_files = _conversations(self._files, amounts)
        # one from each file, so that the held-out ones are varied
        held_out = [some[0] for some in islice(filter(None, of_files), amounts.held_out_conversations)]
        asked = {json.loads(row)["messages"][0]["content"] for row in held_out}
        unseen = (
            row for row in chain.from_iterable(of_files) if json.loads(row)["messages"][0]["content"] not in asked
        )
        _write_lines(folder / "test.jsonl", held_out)
        _write_lines(folder / "train.jsonl", dict.fromkeys(islice(unseen, amounts.conversations)))

    def _write_questions(self, folder: Path) -> None:
        """Write the rows of a site: short questions, each with one of a few answers. None is held out."""
        conversations = chain.from_iterable(conversations_of(text, _ANY_LENGTH) for text in texts_of(self._files))
        questions: set[str] = set()
        while len(questions) < _SITE_ROWS:
            questions.add(next(conversations)[0]["content"][: self._amounts.question])
        answered = (
            [{"role": "user", "content": each}, {"role": "assistant", "content": f"kind {number % _ANSWERS}"}]
            for number, each in enumerate(sorted(questions))
        )
        _write_lines(folder / "train.jsonl", (json.dumps({"messages": each}) for each in answered))

    def _write_text(self, folder: Path, characters: float) -> None:
        texts = texts_of(self._files)
        # from the middle, because many files begin with the same licence
        passages = [text[len(text) // 2 :][: self._amounts.passage] for text in islice(texts, self._amounts.passages)]
        _write_lines(folder / "test.jsonl", (json.dumps({"text": text}) for text in passages))
        _write_lines(folder / "train.jsonl", (json.dumps({"text": text}) for text in _first(texts, characters)))

    def _write_corpus(self, folder: Path, tokens: int) -> None:
        self._write_text(folder, max(tokens * _CHARACTERS_PER_TOKEN, self._amounts.text_characters))
        encoding = gpt2.load()

        def encode(line: str) -> bytes:
            return np.array([gpt2.EOT, *encoding.encode_ordinary(json.loads(line)["text"])], "<u2").tobytes()

        for name in ("train", "test"):
            with (folder / f"{name}.jsonl").open() as lines, ThreadPoolExecutor(os.cpu_count()) as threads:
                (folder / f"{name}.bin").write_bytes(b"".join(threads.map(encode, lines)))


def _conversations(files: list[Path], amounts: Amounts) -> Iterator[list[str]]:
    """Yield the conversations of one file after the other, as lines of JSON. Parsing is slow, so it has all cores."""
    parse = partial(_conversations_in, longest=amounts.longest_conversation)
    tasks = [files[first : first + _FILES_IN_A_TASK] for first in range(0, len(files), _FILES_IN_A_TASK)]
    if amounts.conversations < 1000:  # starting the processes would take longer
        yield from chain.from_iterable(map(parse, tasks))
        return
    processes = ProcessPoolExecutor(min(16, os.cpu_count() or 1), multiprocessing.get_context("spawn"))
    try:
        yield from chain.from_iterable(processes.map(parse, tasks))
    finally:
        processes.shutdown(cancel_futures=True)


def _conversations_in(files: list[Path], longest: int) -> list[list[str]]:
    return [[json.dumps({"messages": each}) for each in conversations_of(text, longest)] for text in texts_of(files)]


def _first(texts: Iterator[str], characters: float) -> Iterator[str]:
    """Yield texts until they have so many characters."""
    for text in texts:
        yield text
        characters -= len(text)
        if characters <= 0:
            return


def _write_lines(path: Path, lines: Iterable[str]) -> None:
    with path.open("w") as file:
        file.writelines(f"{line}\n" for line in lines)


def _draft_path(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.draft")


def _draft(folder: Path) -> Path:
    """Return an empty folder that `_finish` renames to `folder`, so that a stopped call leaves nothing half made."""
    draft = _draft_path(folder)
    shutil.rmtree(draft, ignore_errors=True)
    draft.mkdir(parents=True)
    return draft


def _finish(folder: Path) -> None:
    _draft_path(folder).rename(folder)
