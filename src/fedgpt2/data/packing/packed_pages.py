"""Write the pages of packed conversations, once, as a file in the cache (`data.preparation.prepared_file`).

1. Tokenise the rendered conversations. Their lengths decide the sequence length (`best_fit`).
2. Shorten those that are too long, and leave out those with nothing to learn (`examples`).
3. Shuffle each pool, and pack it into rows of `Batch.marked`. A long sequence fills several (`Batch.from_rows`).

The tokens wait in temporary files. Memory holds a page, and a few numbers for each conversation.
"""

import json
import os
from array import array
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import accumulate, islice, pairwise
from typing import IO

import blake3
import msgspec
import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import MARKED, Batch
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.packing.best_fit import SequenceLengths, sequence_lengths, shuffled_rows
from fedgpt2.data.packing.examples import Example, examples_of, in_pieces, shortened
from fedgpt2.data.page_source import CONVERSATIONS, Pool
from fedgpt2.data.preparation.prepared_file import Header, PreparedSource, append_header, append_table
from fedgpt2.data.preparation.spool import Progress
from fedgpt2.data.reading_report import COPIES, CUT_AT_TURN, CUT_IN_TURN, NO_ANSWER, NO_ROOM, Account, Packing
from fedgpt2.data.reading_rules import NO_SPLIT
from fedgpt2.data.token_cache import identity
from fedgpt2.errors import TooSmallError
from fedgpt2.model.tokenizer.interface import Tokenizer

_VERSION = 4  # raise it whenever the same conversations would give another file
_PACKED = "packed"  # the kind of files in the cache
_PAGE_TOKENS = 1 << 14
_TOKENISING = 0.8  # its share of the time


def pack(
    source: PreparedSource,
    tokenizer: Tokenizer,
    *,
    seq_len: int,
    longest: int = 0,
    is_open: bool = False,
    seed: int = 0,
    loss: str = "assistant",
    begin: int | None = None,
    progress: Progress | None = None,
) -> PreparedSource:
    """Return the `CONVERSATIONS` of a `RENDERED` source. Blocking.

    `seq_len`, `longest`, `loss` and `begin`: see `Manifest`. With `is_open`, the conversations decide both lengths, up
    to `longest`, and `seq_len` is the one that suits the device. Raises CorpusError, also if a pool would have nothing
    to learn.
    """
    store = source.store
    facts = [_VERSION, identity(source, tokenizer), source.reading.split, loss, begin]
    with store.lock(_PACKED, _key(facts)), ExitStack() as files:
        packer = _Packer(source, tokenizer, loss, begin, progress or (lambda _: None), files)
        if is_open:
            choice = _key([*facts, "lengths", seq_len, longest])
            chosen = store.get(_PACKED, choice) or json.dumps(packer.fitted_lengths(seq_len, longest)).encode()
            store.put(_PACKED, choice, chosen)
            seq_len, longest = json.loads(chosen)
        longest = longest if longest > seq_len else 0
        name = _key([*facts, seq_len, seed, *[longest] * bool(longest)])
        path = store.folder / _PACKED / name
        with store.reading(_PACKED, name) as file:
            packed = None if file is None else PreparedSource.open(file, path, store)
        if packed is None:
            with store.writing(_PACKED, name) as draft:
                packer.write(draft.file, seq_len, longest, seed)
                draft.keep()
                packed = PreparedSource.open(draft.file, path, store)
    if packed is None:
        raise store.forgetful()
    # Other files may have given the same conversations, so the cached file says nothing of how they were read.
    account = source.header.account.after(packed.header.account)
    header = msgspec.structs.replace(packed.header, account=account, reading=source.reading)
    return replace(packed, header=header, unpacked=source)


def packed_for(run: Manifest, source: PreparedSource, tokenizer: Tokenizer, longest: int = 0) -> PreparedSource:
    """Do as `pack`, with the values of the manifest `run`. With `longest`, the data decides the lengths up to that."""
    return pack(
        source,
        tokenizer,
        seq_len=run.seq_len,
        longest=longest or run.longest,
        is_open=bool(longest),
        seed=run.seed,
        loss=run.loss,
        begin=run.begin,
    )


def packed_batch(texts: Sequence[str], tokenizer: Tokenizer, manifest: Manifest) -> Batch:
    """Return some documents in sequences of the `manifest`, as `pack` would put them. Raises TokenizerError."""
    room, most = manifest.seq_len + 1, manifest.widest + 1
    examples: list[Example] = []
    for example in examples_of([texts], tokenizer, manifest.loss, manifest.begin):
        if example.turns is None:
            examples += in_pieces(example, room, manifest.begin)
        else:
            examples.append(shortened(example, most) if len(example) > most else example)
    examples = [each for each in examples if each.learnt.any()]
    rows = shuffled_rows(np.array(list(map(len, examples)), np.int64), room, manifest.seed)
    return Batch.from_rows(_words([[examples[number] for number in row] for row in rows], room, tokenizer.end_of_text))


def _key(facts: object) -> str:
    return blake3.blake3(json.dumps(facts).encode()).hexdigest()[:32]


class _ExampleFile:
    """A list of examples in a temporary file."""

    def __init__(self, file: IO[bytes]) -> None:
        self.lengths = array("q")
        self.plain = array("b")  # whether each is plain text
        self._offsets = array("q", [0])
        self._file = file

    def append(self, example: Example) -> None:
        """Add an example at the end."""
        fields = example.tokens.astype(MARKED).tobytes(), example.learnt.tobytes(), example.turns
        self._offsets.append(self._offsets[-1] + self._file.write(msgspec.msgpack.encode(fields)))
        self.lengths.append(len(example))
        self.plain.append(example.turns is None)

    def __len__(self) -> int:
        return len(self.lengths)

    def __getitem__(self, number: int) -> Example:
        self._file.flush()
        start, stop = self._offsets[number : number + 2]
        tokens, learnt, turns = msgspec.msgpack.decode(os.pread(self._file.fileno(), stop - start, start))
        return Example(np.frombuffer(tokens, MARKED), np.frombuffer(learnt, np.bool_), turns)


@dataclass
class _Packer:
    """Takes the three steps, and counts what they change. It tokenises only when a step needs it."""

    source: PreparedSource
    tokenizer: Tokenizer
    loss: str
    begin: int | None
    progress: Progress
    files: ExitStack  # removes the temporary ones
    _left_out: Counter[str] = field(default_factory=Counter)  # conversations, by reason
    _removed: Counter[Pool] = field(default_factory=Counter)  # the same by the pool of `source`
    _cut: Counter[str] = field(default_factory=Counter)
    _lost_targets: int = 0
    _longest: int = 0  # tokens of the longest conversation that does not fit

    def fitted_lengths(self, usual: int, longest: int) -> SequenceLengths:
        """Return the lengths that suit the examples; see `sequence_lengths`."""
        lengths = np.concatenate([each.lengths for each in self._tokenised.values()])
        plain = np.concatenate([each.plain for each in self._tokenised.values()]).astype(bool)
        return sequence_lengths(lengths[~plain], int(lengths[plain].sum()), usual, longest)

    def write(self, file: IO[bytes], seq_len: int, longest: int, seed: int) -> None:
        """Write the prepared file. Its account has only the differences from that of `source`."""
        room = seq_len + 1
        pools = self._fitted(room, (longest or seq_len) + 1)
        self._check(pools, seq_len, longest)

        pages: dict[Pool, list[tuple[int, int]]] = {pool: [] for pool in Pool}
        sequences: Counter[Pool] = Counter()
        targets: Counter[Pool] = Counter()
        total = sum(map(len, pools.values()))
        done = 0
        for pool, examples in pools.items():
            rows = shuffled_rows(np.asarray(examples.lengths), room, seed)
            while page := list(islice(rows, max(1, _PAGE_TOKENS // seq_len))):
                words = _words([[examples[number] for number in row] for row in page], room, self.tokenizer.end_of_text)
                start = file.tell()
                file.write(words.astype(MARKED).tobytes())
                pages[pool].append((start, file.tell()))
                sequences[pool] += len(page)
                targets[pool] += Batch.from_marked(words.reshape(1, -1)).n_targets
                done += sum(map(len, page))
                self.progress(_TOKENISING + (1 - _TOKENISING) * done / total)

        trained = np.asarray(pools[Pool.ASSIGN].lengths)
        further_rows = int(((trained - 1) // room).sum())
        packing = Packing(
            seq_len=seq_len,
            loss=self.loss,
            sequences=sequences[Pool.ASSIGN],
            targets=targets[Pool.ASSIGN],
            padding=(sequences[Pool.ASSIGN] + further_rows) * room - int(trained.sum()),
            cut=self._cut,
            lost_targets=self._lost_targets,
            longest=self._longest,
            long_len=longest,
            long_sequences=int((trained > room).sum()),
            further_rows=further_rows,
        )
        account = Account(
            trained=-self._removed[Pool.ASSIGN],
            held_out=-self._removed[Pool.REPORT],
            left_out=self._left_out,
            packing=packing,
        )
        table, streams = append_table(file, pages)
        counts = {pool: len(spans) for pool, spans in pages.items()}
        append_header(file, Header(CONVERSATIONS, streams, counts, table, {}, account, self.source.reading))

    @cached_property
    def _holds_out(self) -> bool:
        """Whether the held-out examples are no copies of those for training."""
        return self.source.reading.split != NO_SPLIT

    @cached_property
    def _tokenised(self) -> dict[Pool, _ExampleFile]:
        """The examples that have something to learn. All held-out ones are in the report pool."""
        total = sum(self.source.pools.values())
        done = 0

        def pages(pool: Pool) -> Iterator[list[str]]:
            nonlocal done
            for page in range(self.source.pools[pool]):
                yield self.source.documents(pool, page)
                done += 1
                self.progress(_TOKENISING * done / total)

        pools = {pool: self._new_file() for pool in (Pool.ASSIGN, Pool.REPORT)}
        for pool, examples in pools.items():
            for example in examples_of(pages(pool), self.tokenizer, self.loss, self.begin):
                if example.learnt.any():
                    examples.append(example)
                else:
                    self._leave_out(pool, NO_ANSWER)
        return pools

    def _fitted(self, room: int, most: int) -> dict[Pool, _ExampleFile]:
        """Return the examples of each pool: plain text of at most `room` tokens, and conversations of `most`."""
        pools = {pool: self._new_file() for pool in Pool}
        held_out = set()
        for number, example in enumerate(self._within(Pool.REPORT, room, most)):
            pools[Pool.SCORE if number % 2 else Pool.REPORT].append(example)
            if self._holds_out:
                held_out.add(example.tokens.tobytes())
        for example in self._within(Pool.ASSIGN, room, most):
            if example.turns is not None and example.tokens.tobytes() in held_out:  # they differed after the cut
                self._leave_out(Pool.ASSIGN, COPIES)
            else:
                pools[Pool.ASSIGN].append(example)
        return pools

    def _within(self, pool: Pool, room: int, most: int) -> Iterator[Example]:
        examples = self._tokenised[pool]
        for number in range(len(examples)):
            example = examples[number]
            if len(example) <= (room if example.turns is None else most):
                yield example
            elif example.turns is None:
                yield from in_pieces(example, room, self.begin)
            else:
                kept = shortened(example, most)
                self._longest = max(self._longest, len(example))
                self._lost_targets += int(example.learnt[len(kept) :].sum())
                if kept.learnt.any():
                    self._cut[CUT_AT_TURN if len(kept) in example.turns else CUT_IN_TURN] += 1
                    yield kept
                else:
                    self._leave_out(pool, NO_ROOM)

    def _check(self, pools: dict[Pool, _ExampleFile], seq_len: int, longest: int) -> None:
        """Raise CorpusError if a pool that the source asks for is empty."""
        if pools[Pool.ASSIGN] and (pools[Pool.SCORE] or not self.source.pools[Pool.REPORT]):
            return
        lacking = "fewer than two held-out conversations are" if pools[Pool.ASSIGN] else "no conversation is"
        causes = " and ".join(f"{count:,} {reason}" for reason, count in self._left_out.items() if count)
        if not causes:
            raise TooSmallError(
                f"training needs more conversations than {len(pools[Pool.ASSIGN]):,}; add some, or if each row has "
                "one message, a column conversation_id that tells where they begin"
            )
        advice = "use more conversations"
        if self._longest:
            flag, limit = ("--data.longest", longest) if longest else ("--data.seq_len", seq_len)
            advice = f"they need up to {flag} {self._longest - 1}, not {limit}, and a model with that context"
        elif self._left_out[NO_ANSWER] and self.loss != "all":
            advice = "--data.loss all learns the other turns too"
        raise TooSmallError(f"{lacking} left beside {causes}; {advice}")

    def _leave_out(self, pool: Pool, reason: str) -> None:
        if pool is Pool.ASSIGN or self._holds_out:
            self._left_out[reason] += 1
            self._removed[pool] += 1

    def _new_file(self) -> _ExampleFile:
        return _ExampleFile(self.files.enter_context(self.source.store.writing(_PACKED, "examples")).file)


def _words(sequences: list[list[Example]], room: int, padding: int) -> NDArray[np.uint32]:
    """Put the examples of each sequence side by side, in as many marked rows of `room` tokens as they need.

    The token `padding` fills the rest, as a document of its own.
    """
    sizes = [-(-sum(map(len, examples)) // room) * room for examples in sequences]
    tokens = np.full(sum(sizes), padding, dtype=MARKED)
    learnt = np.zeros(tokens.shape, dtype=bool)
    starts = np.zeros(tokens.shape, dtype=bool)
    for examples, (first, end) in zip(sequences, pairwise(accumulate(sizes, initial=0)), strict=True):
        start = first
        for example in examples:
            stop = start + len(example)
            tokens[start:stop] = example.tokens
            learnt[start:stop] = example.learnt
            starts[start] = True
            start = stop
        starts[start:end][:1] = True
    return Batch(tokens.reshape(-1, room), learnt.reshape(-1, room), starts.reshape(-1, room)).marked()
