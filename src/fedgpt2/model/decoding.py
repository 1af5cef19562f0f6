"""Continue several texts together, one token at a time, and divide many prompts into such batches.

Letters in shapes: b texts, t tokens, v vocabulary.
"""

from collections.abc import Iterator, Sequence

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.model.loss import arithmetic
from fedgpt2.model.network import BatchReader, Network

__all__ = ["Decoding", "batches_of"]

_MAX_TEXTS = 64  # in a batch; beyond that, a step gets little cheaper per text
_MAX_TOKENS = 8192  # of all texts of a batch at their full length, which bounds the keys and values in memory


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
        if self._width > block_size:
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
        model = self._model
        unread = self.tokens[:, -1:]
        if self._reader is None:
            self._width = int(self._contexts.max())
            padding = self._width - self._contexts
            self._reader = model.batch_reader(padding.to(model.device) if padding.any() else None)
            unread = self.tokens[:, -self._width :]
        with arithmetic(model.device, self._precision):
            return model.logits(self._reader.read(unread)).float()


def batches_of(lengths: Sequence[int], new_tokens: int, *, can_pad: bool) -> Iterator[list[int]]:
    """Yield the numbers of prompts with these `lengths` in batches, each with similar lengths or else equal ones.

    The longest come first, so that a lack of memory shows at once.

    >>> list(batches_of([5, 9, 5], new_tokens=10, can_pad=False))
    [[1], [0, 2]]
    """
    batch: list[int] = []
    for number in sorted(range(len(lengths)), key=lambda number: -lengths[number]):
        if batch:
            longest = lengths[batch[0]]
            is_full = len(batch) == _MAX_TEXTS or (len(batch) + 1) * (longest + new_tokens) > _MAX_TOKENS
            if is_full or (lengths[number] != longest and not can_pad):
                yield batch
                batch = []
        batch.append(number)
    if batch:
        yield batch
