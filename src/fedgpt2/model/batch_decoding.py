"""Continue several texts together, one token at a time, and divide many prompts into such batches.

Letters in shapes: b texts, t tokens, v vocabulary.
"""

from collections.abc import Iterator, Sequence

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.model.device.precision import arithmetic
from fedgpt2.model.network import BatchReader, Network

_MIN_COMMON = 8  # tokens at the beginning of all texts; fewer do not repay a further pass
BATCH_TOKENS = 8192  # of all texts of a batch at their full length, which bounds the keys and values; more on CUDA
_TOKENS_PER_TEXT = 128  # the least for which a text counts; a CPU's step gets little cheaper per text beyond 64 of them
_MAX_TEXTS = 1024  # each has its logits in memory


class Decoding:
    """A batch of texts that a model continues. They must have one length, unless the model `can_pad`.

    When a text has filled the model's context, the model reads only the last half of that again.
    """

    def __init__(self, model: Network, prompts: Sequence[Sequence[int]], precision: str) -> None:
        self._model = model
        self._precision = precision
        longest = max(map(len, prompts))
        # Each text is padded with its own first token, so that its row has no token that the text lacks.
        rows = [[prompt[0]] * (longest - len(prompt)) + list(prompt) for prompt in prompts]
        self.tokens: Int[Tensor, "b t"] = torch.tensor(rows, device=model.device)
        self._contexts = torch.tensor([min(len(prompt), model.shape.block_size) for prompt in prompts])  # in tokens
        self._reader: BatchReader | None = None
        self._width = 0  # the tokens of each row that the reader has, with the padding
        self._is_forked = False  # whether the reader has read the texts' common beginning once for all

    @torch.no_grad()
    def next_logits(self) -> Float[Tensor, "b v"]:
        """Return the logits of each text's next token, in fp32. Call it once before each `append`."""
        logits = self._read()
        if self._precision == "fp16" and not logits.isfinite().all():
            self._precision = "fp32"
            self._reader = None
            logits = self._read()
        return logits

    def append(self, tokens: Int[Tensor, " b"]) -> None:
        """Add a token to each text."""
        self.tokens = torch.cat([self.tokens, tokens.to(self.tokens.device)[:, None]], 1)
        self._contexts += 1
        self._width += 1
        block_size = self._model.shape.block_size
        if self._width > block_size or (self._is_forked and self._width > self._model.max_shared):
            self._contexts[self._contexts > block_size] = max(1, block_size // 2)
            self._reader = None

    def keep(self, rows: Sequence[int]) -> None:
        """Go on with only these texts, so that finished ones cost no time."""
        kept = torch.tensor(rows, device=self.tokens.device)
        self.tokens = self.tokens[kept]
        self._contexts = self._contexts[list(rows)]
        if self._reader:
            self._reader.keep(kept)

    def _read(self) -> Float[Tensor, "b v"]:
        with arithmetic(self._model.device, self._precision):
            unread = self.tokens[:, -1:]
            if self._reader is None:
                self._reader, unread = self._begin()
            return self._model.logits(self._reader.read(unread)).float()

    def _begin(self) -> tuple[BatchReader, Int[Tensor, "b t"]]:
        """Return a new reader, and what it must read. It has read the common beginning, if the model allows that."""
        model = self._model
        self._width = int(self._contexts.max())
        padding = (self._width - self._contexts).to(model.device)
        padded = self.tokens[:, -self._width :]
        shortest = int(self._contexts.min())
        beginnings = padded.gather(1, padding[:, None] + torch.arange(shortest - 1, device=model.device))
        common = int((beginnings == beginnings[0]).all(0).cumprod(0).sum())
        self._is_forked = len(padded) > 1 and common >= _MIN_COMMON and self._width < model.max_shared
        if not self._is_forked:
            return model.batch_reader(padding if padding.any() else None), padded
        reader = model.batch_reader()
        reader.read(beginnings[:1, :common])
        reader.fork(padding)
        return reader, padded[:, common:]  # what is left of a shorter text's beginning serves as its padding


def batches_of(
    lengths: Sequence[int], new_tokens: int, *, can_pad: bool, tokens: int = BATCH_TOKENS
) -> Iterator[list[int]]:
    """Yield the numbers of prompts with these `lengths` in batches, each with similar lengths or else equal ones.

    A batch grows to at most `tokens` tokens. The longest come first, so that a lack of memory shows at once.

    >>> list(batches_of([5, 9, 5], new_tokens=10, can_pad=False))
    [[1], [0, 2]]
    """
    batch: list[int] = []
    for number in sorted(range(len(lengths)), key=lambda number: -lengths[number]):
        if batch:
            longest = lengths[batch[0]]
            is_full = (
                len(batch) == _MAX_TEXTS or (len(batch) + 1) * max(_TOKENS_PER_TEXT, longest + new_tokens) > tokens
            )
            if is_full or (lengths[number] != longest and not can_pad):
                yield batch
                batch = []
        batch.append(number)
    if batch:
        yield batch
