"""Generate text with a model: for one prompt as it is written, or for many in batches."""

import codecs
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import takewhile

import torch
from jaxtyping import Float, Int
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import UsageError
from fedgpt2.model.chat.stops import until
from fedgpt2.model.hardware import gradient_precision, out_of_memory
from fedgpt2.model.loss import arithmetic
from fedgpt2.model.network import BatchReader, Network
from fedgpt2.model.pass_size import decoding_tokens
from fedgpt2.model.precision import UNCHECKED, measure_precision
from fedgpt2.model.tokenizer.base import Tokenizer

# --- Continue several texts together, one token at a time, and divide many prompts into such batches.
# Letters in shapes: b texts, t tokens, v vocabulary.

_MIN_COMMON = 8  # tokens at the beginning of all texts; fewer do not repay a further pass
_TOKENS = 8192  # of all texts of a batch at their full length, which bounds the keys and values; more on CUDA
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


def batches_of(lengths: Sequence[int], new_tokens: int, *, can_pad: bool, tokens: int = _TOKENS) -> Iterator[list[int]]:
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


# --- sample ---


@dataclass(frozen=True, kw_only=True)
class Sampling:
    """How many tokens are drawn at most, and how; see `generate`."""

    tokens: int
    temperature: float
    top_k: int
    generator: torch.Generator
    top_p: float = 1.0
    min_p: float = 0.0
    repetition_penalty: float = 1.0
    ends: Sequence[int] = ()  # tokens that end the text, beside the tokeniser's end of text


@dataclass(frozen=True)
class Written:
    """What a model has written after a prompt."""

    text: str
    is_cut: bool  # whether the limit of tokens has ended it


def write(model: Network, tokenizer: Tokenizer, prompt: Sequence[int], sampling: Sampling) -> Iterator[str]:
    """Yield the text that continues `prompt`, in pieces, up to a token that ends it. Raises as `generate` does."""
    drawn = generate(
        model,
        torch.tensor(prompt),
        sampling.tokens,
        temperature=sampling.temperature,
        top_k=sampling.top_k,
        top_p=sampling.top_p,
        min_p=sampling.min_p,
        repetition_penalty=sampling.repetition_penalty,
        generator=sampling.generator,
    )
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a character may be split into several tokens
    ends = {tokenizer.end_of_text, *sampling.ends}
    for token in takewhile(lambda token: token not in ends, drawn):
        yield decoder.decode(tokenizer.decode([token]))
    yield decoder.decode(b"", final=True)


def write_each(
    model: Network,
    tokenizer: Tokenizer,
    prompts: Sequence[Sequence[int]],
    sampling: Sampling,
    stops: Sequence[str] = (),
    progress: Callable[[float], None] = lambda _: None,
) -> list[Written]:
    """Continue the prompts in batches, each up to a token that ends it or one of the `stops`.

    Up to rounding, each gets the text that `write` gives it alone from the seed of `sampling.generator`. A prompt that
    is repeated gets the following seeds. `progress` gets the share of the prompts that is done.
    Raises as `generate` does.
    """
    _check(prompts, sampling)
    seen: Counter[tuple[int, ...]] = Counter()
    texts = []
    for prompt in map(tuple, prompts):
        texts.append(_Text(prompt, sampling.generator.initial_seed() + seen[prompt]))
        seen[prompt] += 1

    lengths = [len(prompt) for prompt in prompts]
    tokens = decoding_tokens(model, min(max(lengths, default=0) + sampling.tokens, model.shape.block_size), _TOKENS)
    batches = batches_of(lengths, sampling.tokens, can_pad=model.can_pad, tokens=tokens)
    waiting = [[texts[number] for number in batch] for batch in batches]
    while waiting:
        batch = waiting.pop(0)
        later = sum(map(len, waiting))
        try:
            for left in _write_batch(model, tokenizer, batch, sampling, stops):
                progress(1 - (later + left) / len(texts))
        except RuntimeError as error:
            if len(batch) == 1 or not out_of_memory(error):
                raise
            waiting[:0] = [batch[: len(batch) // 2], batch[len(batch) // 2 :]]
    return [text.written for text in texts]


@dataclass
class _Text:
    prompt: Sequence[int]
    seed: int
    written: Written = Written("", is_cut=True)


def _write_batch(
    model: Network, tokenizer: Tokenizer, texts: Sequence[_Text], sampling: Sampling, stops: Sequence[str]
) -> Iterator[float]:
    """Set what is `written` of each text. Yield the work that is left after each step, in whole texts."""
    # Rounding to 16 bits changes the answers where two tokens are almost equally likely. A GPU needs it for its speed.
    precision = "fp32" if model.device.type == "cpu" else _precision(model, texts[0].prompt)
    decoding = Decoding(model, [text.prompt for text in texts], precision)
    generators = [torch.Generator().manual_seed(text.seed) for text in texts]
    ends = {tokenizer.end_of_text, *sampling.ends}
    encoded_stops = [stop.encode(errors="replace") for stop in stops if stop]
    contents = [b""] * len(texts)
    going = list(range(len(texts)))  # the number of the text in each row
    for step in range(1, sampling.tokens + 1):
        rows = []
        for row, token in enumerate(_step(decoding, sampling, [generators[number] for number in going])):
            if token not in ends:
                contents[going[row]] += tokenizer.decode([token])
                if not any(stop in contents[going[row]] for stop in encoded_stops):
                    rows.append(row)
        if 0 < len(rows) < len(going):
            decoding.keep(rows)
        going = [going[row] for row in rows]
        yield len(going) * (1 - step / sampling.tokens)
        if not going:
            break
    for number, (text, content) in enumerate(zip(texts, contents, strict=True)):
        text.written = Written("".join(until([content.decode(errors="replace")], stops)), is_cut=number in going)


def generate(
    model: Network,
    prompt: Int[Tensor, " t"],
    n: int,
    *,
    temperature: float = 1.0,
    top_k: int = 0,
    top_p: float = 1.0,
    min_p: float = 0.0,
    repetition_penalty: float = 1.0,
    generator: torch.Generator,
) -> Iterator[int]:
    """Yield `n` sampled tokens that continue `prompt`, each as soon as it is drawn.

    `temperature` 0 takes the most likely token; `top_k` 0 allows all tokens. Of these, only the fewest that have the
    probability `top_p` together are drawn, and none with less than `min_p` times the highest probability. As in
    transformers, `repetition_penalty` lowers the logits of all tokens so far, those of the prompt too.

    The model has a context of at most `block_size` tokens; when it is full, only the last `block_size` / 2 tokens are
    kept. `generator` must be on the CPU. Raises UsageError for an empty prompt, and for a setting out of its range.
    """
    sampling = Sampling(
        tokens=n,
        temperature=temperature,
        top_k=top_k,
        top_p=top_p,
        min_p=min_p,
        repetition_penalty=repetition_penalty,
        generator=generator,
    )
    tokens = prompt.tolist()
    _check([tokens], sampling)

    def draws() -> Iterator[int]:
        decoding = Decoding(model, [tokens], _precision(model, tokens))
        for _ in range(n):
            yield from _step(decoding, sampling, [generator])

    return draws()


def _check(prompts: Sequence[Sequence[int]], sampling: Sampling) -> None:
    if not all(prompts) or sampling.tokens < 0 or sampling.top_k < 0 or not 0 <= sampling.temperature < math.inf:
        raise UsageError("sampling needs a prompt; length, temperature and top_k must be finite and not negative")
    if not (0 <= sampling.top_p <= 1 and 0 <= sampling.min_p <= 1 and 0 < sampling.repetition_penalty < math.inf):
        raise UsageError("top_p and min_p must be from 0 to 1, and repetition_penalty must be above 0")


def _precision(model: Network, prompt: Sequence[int]) -> str:
    """Prefer the type in which the matrices are held: in any other, each token would convert them all."""
    precision = gradient_precision(model.device) if model.shape.lora else "fp32"
    if precision == "bf16" and model.device.type == "cuda" and model.head.dtype == torch.float16:
        precision = "fp16"
    context = prompt[-model.shape.block_size :]
    window = torch.tensor([[*context, context[0]]])  # so that even a single token has a target
    return measure_precision(model, Batch(window.numpy()), precision, UNCHECKED).precision


def _step(decoding: Decoding, sampling: Sampling, generators: Sequence[torch.Generator]) -> list[int]:
    """Add a token to each text, drawn by its generator, and return these tokens."""
    scores = decoding.next_logits()
    if (penalty := sampling.repetition_penalty) != 1:
        seen = scores.gather(1, decoding.tokens)
        scores.scatter_(1, decoding.tokens, torch.where(seen < 0, seen * penalty, seen / penalty))
    if sampling.temperature == 0:
        tokens = scores.argmax(1)
    else:
        pairs = zip(scores.cpu(), generators, strict=True)
        tokens = torch.cat([_draw(row, sampling, generator) for row, generator in pairs])
    decoding.append(tokens)
    drawn: list[int] = tokens.tolist()
    return drawn


def _draw(scores: Float[Tensor, " v"], sampling: Sampling, generator: torch.Generator) -> Int[Tensor, "1"]:
    tokens = scores.topk(sampling.top_k).indices if 0 < sampling.top_k < len(scores) else torch.arange(len(scores))
    # subtract the best score, in float64, so that no temperature leads to NaN
    ratios = (scores[tokens] - scores.max()).double() / sampling.temperature
    chances = torch.softmax(ratios, -1).float()
    if sampling.top_p < 1:
        ordered, order = chances.sort(descending=True)
        chances[order[1:][ordered.cumsum(0)[:-1] >= sampling.top_p]] = 0
    chances[chances < sampling.min_p * chances.max()] = 0
    return tokens[torch.multinomial(chances, 1, generator=generator)]
